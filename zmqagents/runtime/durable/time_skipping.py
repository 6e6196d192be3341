"""Fast-forwards through durable waits, retry delays and reminders, for ``zmqagents.testing``.

These are all timed by the store's clock. This module moves that clock to each due time in turn, and only while no
durable work is in progress. The work therefore runs in the same order, and sees the same times, as it would in real
time. The event loop's clock is not changed, so connections and calls don't time out.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.durable.attempt.executor import CHECK_SIGNALS
from zmqagents.runtime.durable.core.message import DurableMessage
from zmqagents.runtime.durable.core.transitions import (
    Retained,
)
from zmqagents.runtime.durable.service import DurableService
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.schema import MESSAGE
from zmqagents.state.clock import SkippedTime

POLL_S = 0.002
MIN_RETENTION_MS = 3_600_000  # of an outcome, after a jump


class _Snapshot(NamedTuple):
    messages: dict[str, DurableMessage]
    next_ms: float
    """The earliest time at which a message falls due or a wait ends; infinite if nothing is pending."""
    busy: list[DurableMessage]


class TimeSkipper:
    """Fast-forwards the store's clock in a test, running durable work as it falls due."""

    def __init__(
        self, skipped: SkippedTime, records: MessageStore, services: Callable[[], Sequence[DurableService]]
    ) -> None:
        self._skipped = skipped
        self._records = records
        self._services = services
        self._now_ms = records.clock.now_ms

    async def advance(self, duration_ms: int, timeout_s: float) -> None:
        """Move the store's clock forward by ``duration_ms``, running all work that falls due on the way.

        Raises TimeoutError if the work at one due time takes more than ``timeout_s`` of real time.
        """
        snapshot = await self._settled(timeout_s)  # a wait that is about to begin must not begin after the jump
        # The time that the work takes comes on top, or two sleeps of a day would not end within two days.
        remaining_ms = duration_ms
        while remaining_ms:
            await self._retain_outcomes(snapshot, self._now_ms() + remaining_ms)
            jump_ms = int(min(max(snapshot.next_ms - self._now_ms(), 0), remaining_ms))
            remaining_ms -= jump_ms
            self._skipped.skip_ms(jump_ms)
            await self._wake(snapshot)
            snapshot = await self._settled(timeout_s)

    async def _settled(self, timeout_s: float) -> _Snapshot:
        """Wait until no durable work is due or in progress, and return a snapshot of the stored messages."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + timeout_s
        earlier = None
        while True:
            snapshot = await self._snapshot()
            # Pages are read one by one, and a signal may be on its way to a running job: look twice.
            if not snapshot.busy and earlier == snapshot:
                return snapshot
            if snapshot.busy and loop.time() >= until_s:
                raise TimeoutError(
                    f"time can't be skipped while {snapshot.busy[0].label} is in progress, and it still is after"
                    f" timeout_s={timeout_s:g}. Use durable_sleep rather than asyncio.sleep for a pause to be skipped"
                )
            earlier = snapshot
            await asyncio.sleep(POLL_S)

    async def _snapshot(self) -> _Snapshot:
        messages = {
            message.key: message async for page in self._records.with_prefix(MESSAGE.prefix) for message in page
        }
        # A message whose agent type has no host stays due for ever, and must not hold up the clock.
        hosted = {name for service in self._services() for name in service.view.hosted_types()}
        times = [
            (self._next_ms(message, messages), message)
            for message in messages.values()
            if message.is_pending and agent_type_of(message.agent) in hosted
        ]
        now_ms = self._now_ms()
        busy = [message for at_ms, message in times if at_ms <= now_ms]
        return _Snapshot(messages, min((at_ms for at_ms, _ in times), default=math.inf), busy)

    def _next_ms(self, message: DurableMessage, messages: Mapping[str, DurableMessage]) -> int:
        """Return when a pending message next needs to run; not in the future if it is due or busy."""
        pause_ends_ms = self._skipped.pause_ends_ms(message.key)
        if not message.waits:
            return min(pause_ends_ms, default=0) if message.is_running else message.due_ms
        for wait in message.waits:
            other = messages.get(wait.name)
            if wait.kind == "job" and (other is None or other.has_outcome):
                # A parent is about to be woken. Any other job finds out when it is next due.
                is_parent = other is not None and message.reference.matches(other.parent)
                return 0 if is_parent or message.is_running else message.due_ms
        if message.is_idle and message.due_ms <= self._now_ms():
            return 0
        # Its due time may be earlier, but only to check on other jobs.
        return min([*pause_ends_ms, *(wait.deadline_ms for wait in message.waits)])

    async def _retain_outcomes(self, snapshot: _Snapshot, target_ms: int) -> None:
        """Keep finished messages from expiring by ``target_ms``, so that the test can read their outcomes."""
        for message in snapshot.messages.values():
            if not message.is_pending and message.due_ms < target_ms + MIN_RETENTION_MS:
                await self._records.apply(message, Retained(target_ms + 2 * MIN_RETENTION_MS))

    async def _wake(self, snapshot: _Snapshot) -> None:
        """Make schedulers, running jobs and callers recheck their deadlines, since event loop timers don't jump."""
        for service in self._services():
            if service.records is None:
                continue
            for queue in service.records.scheduler.queues():
                queue.rescan()
            for message in snapshot.messages.values():
                if message.is_running and message.runner == service.view.own:
                    await service.operations.ask(message.runner, CHECK_SIGNALS, message.key)
                elif message.is_stopped:  # its callers are told after a minute
                    service.records.scheduler.watchers.notify(message.key, None)
