"""Tracks the events that this process is delivering and that must survive its crash, with a record per recipient.

These events are sent like any others; the stored record is only a fallback. The record's ``runner`` field names this
process, the event's *owner*. The record is deleted once the recipient has handled the event. If the owner dies, or
*requeues* the event by clearing ``runner``, ``EventRelay`` delivers the event from the store.

Records are written without a version check, so that a conflict can't fail an agent's commit. A delayed write may
therefore recreate a deleted record. ``owners.py`` detects and requeues such a record, so its event is delivered again.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from operator import attrgetter

from msgspec.structs import replace

from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.dispatch.ordering import AgentQueues
from zmqagents.runtime.durable.core.message import DurableMessage
from zmqagents.runtime.durable.events.records import UNAVAILABLE, EventRecords, EventRequest
from zmqagents.runtime.durable.store.retries import retrying
from zmqagents.runtime.durable.store.storage import link_writes, record_of, versioned
from zmqagents.runtime.tasks import Tasks
from zmqagents.state.records import Write


@dataclass(slots=True, eq=False)
class HeldEvent:
    """The state of a durable event that this process is delivering to one recipient."""

    token: str
    message: DurableMessage
    publisher: AgentKey | None
    """The agent whose next successful state commit also stores the event; None if the event is stored separately."""
    is_written: bool
    """Whether the event's record may exist in the store."""
    crashes: int
    """The number of crashes while handling this event. ``message.crashes`` may count one more in advance."""
    is_finished: bool = False
    is_deferred: bool = False
    """Whether the event is unsent, and will be requeued once the recipient's earlier events leave the outbox."""
    writing: asyncio.Task[None] | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    is_first: asyncio.Event | None = None
    """A flag that is set when the event is next in its recipient's order of requeuing; None at other times."""
    position: ExitStack | None = None
    """The event's position in its recipient's order of requeuing, until it is closed."""

    @property
    def is_requeued(self) -> bool:
        """Whether this process has left the event's delivery to the recipient's scheduler."""
        return not self.is_finished and not self.message.runner

    @property
    def is_ending(self) -> bool:
        """Whether the event is handled or requeued, so that only its record remains to be updated."""
        return self.is_finished or self.is_requeued


class Outbox:
    """Tracks the durable events that this process is delivering, and keeps their stored records up to date."""

    def __init__(self, node_id: NodeId, records: EventRecords, states: StateManager, tasks: Tasks) -> None:
        self._states = states
        self._node_id = node_id
        self._records = records
        self._tasks = tasks
        self._held: dict[tuple[str, AgentKey], HeldEvent] = {}
        self.get = self._held.get
        """A function that looks up a held event by (token, recipient)."""
        self.keys: set[str] = set()
        """The store keys of all events in the outbox."""
        self._by_recipient: dict[AgentKey, OrderedDict[HeldEvent, None]] = {}
        self._requeue_order = AgentQueues()
        self._failing: dict[AgentKey, set[HeldEvent]] = {}
        """The events whose writes to the store are being retried, by recipient."""
        self.left_behind: set[tuple[str, AgentKey]] = set()
        """The (token, recipient) pairs whose records were left to other processes at shutdown."""

    def is_delivering(self, token: str, recipient: AgentKey) -> bool:
        """Return whether the event is in the outbox and on its way to the recipient."""
        held = self._held.get((token, recipient))
        return held is not None and not (held.is_ending or held.is_deferred)

    def would_be_overtaken(self, recipient: AgentKey) -> bool:
        """Return whether a newly stored event could overtake the recipient's delayed events in the outbox."""
        last = next(reversed(self._by_recipient.get(recipient, ())), None)
        if last is None:
            return False
        is_requeue_late = recipient in self._failing and recipient in self._requeue_order.busy
        is_waiting = not self._records.has_host(recipient) or self._records.is_cut_off(recipient)
        return last.is_deferred or is_requeue_late or is_waiting

    def hold(self, token: str, message: DurableMessage, publisher: AgentKey | None) -> HeldEvent:
        """Add an event to the outbox, unless it is already being delivered.

        The next commit of ``publisher`` stores the record. If that is None, the caller must store it.
        """
        held = self._held.get((token, message.agent))
        if held is None:
            message = self._as_ours(message)
            held = HeldEvent(token, message, publisher, publisher is None, message.crashes)
            self._held[token, message.agent] = held
            self._by_recipient.setdefault(message.agent, OrderedDict())[held] = None
            self.keys.add(message.key)
        elif held.is_ending or held.is_deferred:  # it is published again; ``_write`` goes on with this state
            self._states.detach(held.publisher or "", held.message.key)
            held.message = replace(held.message, runner=self._node_id)
            held.publisher = publisher
            held.is_finished = held.is_deferred = False
        else:
            return held
        if publisher is not None:
            self._states.attach(publisher, held.message.key, partial(_write_with_state, held))
        return held

    def _as_ours(self, message: DurableMessage) -> DurableMessage:
        return replace(message, runner=self._node_id, starts=max(message.starts, 1))

    def include(self, messages: Sequence[DurableMessage], publisher: AgentKey) -> asyncio.Future[None] | None:
        """Commit or discard records with the changes of the publisher's handler, and return that commit, if any.

        The records name this process as their owner, so call ``hold`` after the commit.
        """
        writes = [write for message in messages for write in _writes_of(self._as_ours(message))]
        request = self._states.include(publisher, writes)
        return None if request is None else request.committed()

    @contextmanager
    def reserving(self, token: str, message: DurableMessage) -> Iterator[None]:
        """Count an event as held before it is, so that no scheduler takes its record for a forgotten one."""
        self.keys.add(message.key)
        try:
            yield
        finally:
            if (token, message.agent) not in self._held:
                self.keys.discard(message.key)

    def finish(self, held: HeldEvent) -> None:
        """Mark an event as done, and delete its stored record, if any, in the background."""
        held.is_finished = True
        held.is_deferred = False
        self._states.detach(held.publisher or "", held.message.key)
        if held.is_written:
            self._write_soon(held)
        else:
            self._forget(held)

    def withdraw(self, events: Sequence[HeldEvent]) -> None:
        """Remove the events of a failed publish call. Those that may have been written are still delivered."""
        for held in events:
            if held.is_written:
                # Deleting the record could lose an earlier, successful publication of the same event, which has the
                # same key.
                self.requeue_in_order(held)
            else:
                self._forget(held)

    def count_attempt(self, held: HeldEvent, crashes: int) -> asyncio.Task[None]:
        """Store one more crash in advance, since the handler may kill this process. Return the writing task."""
        held.crashes = crashes
        held.message = replace(held.message, crashes=crashes + 1)
        return self._write_soon(held)

    def requeue(self, held: HeldEvent, crashes: int | None = None) -> asyncio.Task[None]:
        """Leave an event to its recipient's scheduler, and return the writing task."""
        held.is_deferred = False
        held.message = replace(held.message, runner=b"", crashes=crashes or held.crashes)
        if held.position is None:  # now, because its write may be asleep between two retries
            held.position = ExitStack()
            held.is_first = held.position.enter_context(self._requeue_order.enter(held.message.agent))
        return self._write_soon(held)

    def requeue_in_order(self, held: HeldEvent) -> None:
        """Arrange to requeue an unsent event once the outbox has no earlier one for its recipient."""
        held.is_deferred = True
        self._requeue_deferred(held.message.agent)

    def _requeue_deferred(self, agent: AgentKey) -> None:
        for held in takewhile(attrgetter("is_deferred"), self._by_recipient.get(agent, ())):
            self.requeue(held)

    def requeue_all(self) -> Sequence[asyncio.Task[None]]:
        """Requeue all events at shutdown, without counting crashes, and return the writing tasks."""
        self.left_behind.update(self._held)
        return [self.requeue(held) for held in self._held.values()]

    def orphan_all(self) -> Sequence[asyncio.Task[None]]:
        """Store all events after a crash, with this process still as their owner, and return the writing tasks."""
        self.left_behind.update(self._held)
        return [self._write_soon(held) for held in self._held.values()]

    def _write_soon(self, held: HeldEvent) -> asyncio.Task[None]:
        held.is_written = True
        if held.writing is None or held.writing.done():
            held.writing = self._tasks.spawn(self._write(held), self._tasks.context)
        return held.writing

    async def _write(self, held: HeldEvent) -> None:
        """Write or delete the event's record, repeating after a failure or a further change."""
        written = None

        def note_failure(_error: Exception) -> bool:
            self._failing.setdefault(held.message.agent, set()).add(held)
            return True

        try:
            while written != _request_for(held):
                write = partial(self._try_write, held, written)
                written = await retrying(write, note_failure, errors=UNAVAILABLE, essential_for=held.message.label)
        finally:
            self._end_write(held)
        if held.is_ending:
            self._forget(held)

    def _end_write(self, held: HeldEvent) -> None:
        agent = held.message.agent
        if held in (failing := self._failing.get(agent, ())):
            self._failing[agent].remove(held)
            if not failing:
                del self._failing[agent]
        if held.position is not None:
            held.position.close()
            held.position = held.is_first = None

    async def _try_write(self, held: HeldEvent, written: EventRequest | None) -> EventRequest:
        """Try once to update the event's record, and return the request that the store now reflects."""
        agent = held.message.agent
        if written is not None and written == _request_for(held):  # it has changed back while a write was failing
            return written
        # Retried writes can land in any order, and a requeued event is delivered at once. So wait for earlier ones.
        if held.is_requeued and held.is_first is not None and agent in self._failing:
            await held.is_first.wait()
        request = _request_for(held)
        # Through a peer, as after an outage here, it could overtake the commit that creates the record.
        follows_commit = self._states.is_committing(held.publisher or "", held.message.key)
        await self._records.ask(agent, request, self._node_id if follows_commit else None)
        return request

    def _forget(self, held: HeldEvent) -> None:
        if not held.ended.is_set():
            agent = held.message.agent
            del self._held[held.token, agent], self._by_recipient[agent][held]
            if not self._by_recipient[agent]:
                del self._by_recipient[agent]
            self.keys.discard(held.message.key)
            self._states.detach(held.publisher or "", held.message.key)
            held.ended.set()
            self._requeue_deferred(agent)


def _write_with_state(held: HeldEvent) -> list[Write]:
    """Build the writes that store an event with its publisher's state, and mark the event as possibly written."""
    held.is_written = True
    return _writes_of(held.message)


def _writes_of(message: DurableMessage) -> list[Write]:
    return [Write(message.key, None, record_of(versioned(message))), *link_writes(message)]


def _request_for(held: HeldEvent) -> EventRequest:
    return EventRequest(delete=held.message.key) if held.is_finished else EventRequest(put=held.message)
