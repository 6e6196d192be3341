"""The events that this process is delivering and that must outlive it, each with a record for each recipient.

They travel as any event does. The record is a fallback: it names this process as its ``runner``, which *holds* it, and
is deleted when the recipient has finished. If the holder is lost, or *releases* the record, ``EventRelay`` takes over.

Writes have no conditions, so they can't fail an agent's commit. The worst that a late one does is to deliver a copy.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.durable.events.records import UNAVAILABLE, EventRecords, EventRequest
from zmqagents.runtime.durable.message import DurableMessage
from zmqagents.runtime.durable.storage import record_of, versioned
from zmqagents.runtime.tasks import Tasks
from zmqagents.state.records import Write

RETRY_S = 0.5


@dataclass(slots=True, eq=False)
class HeldEvent:
    """One event for one recipient."""

    token: str
    message: DurableMessage
    publisher: AgentKey | None
    """The agent whose commits include it, until one has succeeded."""
    is_written: bool
    """Whether the store may have it."""
    crashes: int
    """Unlike that of ``message``, it leaves out the attempt under way."""
    is_finished: bool = False
    writing: asyncio.Task[None] | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Outbox:
    """The held events of one started runtime."""

    def __init__(self, node_id: NodeId, records: EventRecords, states: StateManager, tasks: Tasks) -> None:
        self._states = states
        self._node_id = node_id
        self._records = records
        self._tasks = tasks
        self._held: dict[tuple[str, AgentKey], HeldEvent] = {}
        self.get = self._held.get
        """By token and recipient."""
        self.keys: set[str] = set()
        """Those of their records."""
        self.left_behind: set[tuple[str, AgentKey]] = set()
        """What ``release_all`` has released, by token and recipient."""

    def hold(self, token: str, message: DurableMessage, publisher: AgentKey | None) -> HeldEvent:
        """Without a ``publisher``, the caller writes the record. Holding an event twice changes nothing."""
        held = self._held.get((token, message.agent))
        if held is None:
            message = replace(message, runner=self._node_id, starts=max(message.starts, 1))
            held = HeldEvent(token, message, publisher, publisher is None, message.crashes)
            self._held[token, message.agent] = held
            self.keys.add(message.key)
            if publisher is not None:
                self._states.attach(publisher, message.key, partial(_write_with_state, held))
        return held

    def finish(self, held: HeldEvent) -> None:
        """It needs no record any more."""
        held.is_finished = True
        self._states.detach(held.publisher or "", held.message.key)
        if held.is_written:
            self._write_soon(held)
        else:
            self._forget(held)

    def withdraw(self, held: HeldEvent) -> None:
        """Publishing has failed. A record stays, since an earlier publication with the same token may rely on it."""
        if held.is_written:
            self.release(held)
        else:
            self._forget(held)

    def count_attempt(self, held: HeldEvent, crashes: int) -> asyncio.Task[None]:
        """Count the crash in advance: it may be this process that ends."""
        held.crashes, held.message = crashes, replace(held.message, crashes=crashes + 1)
        return self._write_soon(held)

    def release(self, held: HeldEvent, crashes: int | None = None) -> asyncio.Task[None]:
        """Leave it to the recipient's scheduler."""
        held.message = replace(held.message, runner=b"", crashes=crashes or held.crashes)
        return self._write_soon(held)

    def release_all(self) -> Sequence[asyncio.Task[None]]:
        """This process stops, which is no event's fault."""
        self.left_behind.update(self._held)
        return [self.release(held) for held in self._held.values()]

    def _write_soon(self, held: HeldEvent) -> asyncio.Task[None]:
        held.is_written = True
        if held.writing is None or held.writing.done():
            held.writing = self._tasks.spawn(self._write(held), self._tasks.context)
        return held.writing

    async def _write(self, held: HeldEvent) -> None:
        """Bring the record up to date, also with what changes meanwhile."""
        written = None
        while written != (request := _request_for(held)):
            try:
                await self._records.ask(held.message.agent, request)
                written = request
            except UNAVAILABLE:
                await asyncio.sleep(RETRY_S)
        if held.is_finished or not held.message.runner:
            self._forget(held)

    def _forget(self, held: HeldEvent) -> None:
        if not held.ended.is_set():
            del self._held[held.token, held.message.agent]
            self.keys.discard(held.message.key)
            self._states.detach(held.publisher or "", held.message.key)
            held.ended.set()


def _write_with_state(held: HeldEvent) -> Write:
    held.is_written = True
    return Write(held.message.key, None, record_of(versioned(held.message)))


def _request_for(held: HeldEvent) -> EventRequest:
    return EventRequest(delete=held.message.key) if held.is_finished else EventRequest(put=held.message)
