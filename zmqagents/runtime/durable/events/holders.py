"""Frees a stored event whose record names a live process that isn't delivering it (SPEC.md section 8.4.4).

Nobody else takes an event while its holder lives. But a holder's writes can be applied without its knowledge: a claim
whose response was lost, or a write that lands after the deletion of its record. Only the holder knows what it is
delivering. So whoever reads a held event that is no longer new asks its holder, and releases the record if the holder
denies it. That covers every cause, at worst with a duplicate delivery, which receipts absorb.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Container, Iterator
from contextlib import contextmanager, suppress
from itertools import islice

from msgspec.structs import replace

from zmqagents.errors import StoreError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.core.message import DurableMessage
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.operations.requests import Handler, NoResponse, Operations, OperationSpec
from zmqagents.runtime.tasks import Tasks

logger = logging.getLogger("zmqagents")

MIN_AGE_MS = 5_000  # most events are finished by then; asking earlier would be just as safe
MAX_KEYS = 256  # in one request
TIMEOUT_S = 5.0
WARN_EVERY_S = 10.0

HELD_EVENTS = OperationSpec[list[str], dict[str, bool]](
    Operation.HELD_EVENTS, list[str], dict[str, bool], background=True, detached=True
)
"""Responds with those of the keys that the receiver holds, and whether it has sent each event."""


class Holdings:
    """The records of the events that this process is delivering. ``held`` has the keys of those in its outbox."""

    def __init__(self, held: Container[str]) -> None:
        self._held = held
        self._claimed: set[str] = set()

    def handlers(self) -> list[Handler]:
        """The operations that it serves, also without a store."""
        return [HELD_EVENTS.served_by(self._among)]

    @contextmanager
    def claiming(self, key: str) -> Iterator[None]:
        """In the block, the record may name this process before the event is in the outbox."""
        self._claimed.add(key)
        try:
            yield
        finally:
            self._claimed.discard(key)

    async def _among(self, keys: list[str]) -> dict[str, bool]:
        return {key: key in self._held for key in keys if key in self._held or key in self._claimed}


class HolderAudit:
    """Checks held events with their holders. ``announce`` schedules one that was released."""

    def __init__(
        self,
        view: ClusterView,
        operations: Operations,
        store: MessageStore,
        announce: Callable[[DurableMessage], Awaitable[None]],
        tasks: Tasks,
    ) -> None:
        self._view = view
        self._operations = operations
        self._store = store
        self._announce = announce
        self._tasks = tasks
        self._unchecked: dict[NodeId, dict[str, DurableMessage]] = {}
        """By holder and key. A holder is listed while a task asks it."""
        self._warned_s = -math.inf

    def check(self, event: DurableMessage) -> None:
        """The store has this version of an event. A check that fails is repeated when the event is read again."""
        holder = event.runner
        is_live = holder == self._view.own or self._view.is_member(holder)
        if not is_live or event.due_ms > self._store.clock.now_ms() - MIN_AGE_MS:
            return
        if holder not in self._unchecked:
            self._unchecked[holder] = {}
            self._tasks.spawn(self._check_all(holder), self._tasks.context)
        self._unchecked[holder][event.key] = event.header()

    async def is_sent(self, event: DurableMessage) -> bool:
        """Whether its holder responds that it has sent it."""
        held = await self._operations.try_ask(event.runner, HELD_EVENTS, [event.key], timeout_s=TIMEOUT_S)
        return not isinstance(held, NoResponse) and held.get(event.key, False)

    async def _check_all(self, holder: NodeId) -> None:
        unchecked = self._unchecked[holder]
        try:
            while events := [unchecked.pop(key) for key in list(islice(unchecked, MAX_KEYS))]:
                keys = [event.key for event in events]
                held = await self._operations.try_ask(holder, HELD_EVENTS, keys, timeout_s=TIMEOUT_S)
                if isinstance(held, NoResponse):  # it is busy or lost, or of a release before 0.5.0
                    return
                with suppress(StoreError):
                    await asyncio.gather(*(self._release(event) for event in events if event.key not in held))
        finally:
            del self._unchecked[holder]

    async def _release(self, event: DurableMessage) -> None:
        """The condition on its version fails if the holder has finished or taken it since it was read."""
        is_applied, released = await self._store.swap(event, replace(event, runner=b""))
        if is_applied and released is not None:
            self.report(event)
            await self._announce(released)

    def report(self, event: DurableMessage) -> None:
        """Log that the event's holder wasn't delivering it. One outage can leave many such events."""
        now_s = asyncio.get_running_loop().time()
        level = logging.WARNING if now_s - self._warned_s >= WARN_EVERY_S else logging.DEBUG
        if level == logging.WARNING:
            self._warned_s = now_s
        holder = self._view.node.label(event.runner)
        logger.log(level, "the %s was held by %s, which wasn't delivering it; it is queued again", event.label, holder)
