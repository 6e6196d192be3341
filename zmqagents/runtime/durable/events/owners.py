"""Detects and requeues stored events that are stuck (SPEC.md section 8.4.4).

A stored event's record names the process that is delivering the event: the *owner*. No other process takes the event
while the owner is alive. But a process may not know that it is the owner. The response to its write may have been
lost, or a delayed write may have recreated a deleted record. Nobody would deliver such an event.

So if an event is still held after a few seconds, the scheduler asks the owner about it. The scheduler requeues the
event if the owner isn't delivering it. At worst the event is delivered twice. Persisted agents use their receipts to
discard the duplicate.

A stuck event is redelivered, with a warning, after about 20 seconds, or later if it is behind a long queue.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Container, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from operator import attrgetter

from msgspec.structs import replace

from zmqagents._logging import Log
from zmqagents.errors import StoreError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.operations.requests import Handler, NoResponse, Operations, OperationSpec
from zmqagents.runtime.schema import MESSAGE
from zmqagents.runtime.tasks import Tasks

MIN_AGE_MS = 5_000  # most events are finished by then; asking earlier would be just as safe
MAX_KEYS = 256  # in one request
TIMEOUT_S = 5.0
WARN_EVERY_S = 10.0

HELD_EVENTS = OperationSpec[list[str], dict[str, bool]](
    Operation.HELD_EVENTS, list[str], dict[str, bool], background=True, detached=True
)
"""The operation that asks which of these store keys a process holds, and whether it has sent each event."""


async def is_sent(operations: Operations, event: DurableMessage) -> bool:
    """Ask an event's owner whether it has sent the event. Return False if it doesn't respond."""
    held = await operations.try_ask(event.runner, HELD_EVENTS, [event.key], timeout_s=TIMEOUT_S)
    return not isinstance(held, NoResponse) and held.get(event.key, False)


class Holdings:
    """Answers requests about which stored events this process is delivering.

    ``held`` is a live view of the outbox's store keys.
    """

    def __init__(self, held: Container[str]) -> None:
        self._held = held
        self._claimed: set[str] = set()

    def handlers(self) -> list[Handler]:
        """Return the handler of HELD_EVENTS, which even a process without a store must serve."""
        return [HELD_EVENTS.served_by(self._among)]

    @contextmanager
    def claiming(self, key: str) -> Iterator[None]:
        """Count an event as held before it reaches the outbox, so that no other process requeues it."""
        self._claimed.add(key)
        try:
            yield
        finally:
            self._claimed.discard(key)

    async def _among(self, keys: list[str]) -> dict[str, bool]:
        return {key: key in self._held for key in keys if key in self._held or key in self._claimed}


class OwnerAudit:
    """Finds and requeues stored events that their owners aren't delivering."""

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
        """The events to ask about, by owner and store key. Each owner has one ``_check_all`` task."""
        self._log = Log()

    def check(self, event: DurableMessage) -> None:
        """Ask a live owner in the background about an event older than ``MIN_AGE_MS``, and requeue it if denied.

        An unanswered check is repeated when the scheduler next reads the event.
        """
        owner = event.runner
        if not self._view.is_member(owner) or event.due_ms > self._store.clock.now_ms() - MIN_AGE_MS:
            return
        if owner not in self._unchecked:
            self._unchecked[owner] = {}
            self._tasks.spawn(self._check_all(owner), self._tasks.context)
        self._unchecked[owner][event.key] = event.header()

    async def is_sent(self, event: DurableMessage) -> bool:
        """Ask an event's owner whether it has sent the event."""
        return await is_sent(self._operations, event)

    async def _check_all(self, owner: NodeId) -> None:
        """Ask ``owner`` about its unchecked events, and requeue those that it isn't delivering."""
        unchecked = self._unchecked[owner]
        try:
            while events := [unchecked.pop(key) for key in list(islice(unchecked, MAX_KEYS))]:
                keys = [event.key for event in events]
                held = await self._operations.try_ask(owner, HELD_EVENTS, keys, timeout_s=TIMEOUT_S)
                if isinstance(held, NoResponse):  # it is busy or lost
                    return
                denied: dict[AgentKey, list[DurableMessage]] = {}
                for event in events:
                    if event.key not in held:
                        denied.setdefault(event.agent, []).append(event)
                with suppress(StoreError):
                    await asyncio.gather(*map(self._requeue_in_order, denied.values()))
        finally:
            del self._unchecked[owner]

    async def _requeue_in_order(self, denied: list[DurableMessage]) -> None:
        """Requeue events of one recipient and one owner, oldest first.

        An event is skipped if it would overtake earlier ones that its publisher still holds.
        """
        first = denied[0]
        keys = {event.key for event in denied}
        held_since_us = math.inf
        async for page in self._store.with_prefix(MESSAGE.of(first.agent)):
            for other in page:
                has_same_owner = other.kind is Kind.EVENT and other.runner == first.runner
                if has_same_owner and other.key not in keys:
                    held_since_us = min(held_since_us, other.created_us)
        # An event that a scheduler has claimed is requeued at once: an earlier event's handler may await it.
        free = [event for event in denied if event.started_ms or event.created_us < held_since_us]
        await asyncio.gather(*map(self._requeue, sorted(free, key=attrgetter("rank"))))

    async def _requeue(self, event: DurableMessage) -> None:
        """Clear an event's owner and notify the scheduler, unless the record has changed."""
        is_applied, requeued = await self._store.swap(event, replace(event, runner=b""))
        if is_applied and requeued is not None:
            self.report(event)
            await self._announce(requeued)

    def report(self, event: DurableMessage) -> None:
        """Log a requeued event, with at most one warning per ``WARN_EVERY_S``, since an outage affects many."""
        now_s = asyncio.get_running_loop().time()
        is_due = self._log.is_due("event-requeued", every_s=WARN_EVERY_S, now_s=now_s)
        level = logging.WARNING if is_due else logging.DEBUG
        owner = self._view.node.label(event.runner)
        self._log.log(
            level,
            "event-requeued",
            "the %s was held by %s, which wasn't delivering it; it is queued again",
            event.label,
            owner,
        )
