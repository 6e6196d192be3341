"""The open waits of one attempt: for signals, for times and for other jobs.

Several may be able to end at once, above all after a restart. They then end one at a time, in the order in which their
causes occurred, so that the job decides as it would have if it had been running.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from msgspec import Struct

from zmqagents._tasks import create_task
from zmqagents.errors import StoreError
from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.core.message import DurableMessage, Wait
from zmqagents.runtime.durable.execution.journal import Journal
from zmqagents.runtime.durable.execution.replay import Order

POLL_S = 5.0  # while the job can't suspend, for a notification that was lost


class WaitEnd(NamedTuple):
    """Why a wait has ended."""

    at_ms: int
    is_timeout: bool = False
    signal: int | None = None
    """The position in the mailbox of the signal that has come."""
    job: DurableMessage | None = None
    """The job that has finished; None if this store doesn't have it."""


class _OpenWait(Struct, eq=False):
    wait: Wait
    entry: Entry | None
    end: asyncio.Future[WaitEnd]
    is_checked: bool = False
    """Whether it was found unable to end yet."""
    job_end: WaitEnd | None = None


class Waits:
    """Ends the waits outside all steps.

    Args:
        on_change: Called when ``open`` or ``are_idle`` may have changed.
        on_lost: Called if this process has lost the store, and leaves the job to another.
    """

    def __init__(
        self, journal: Journal, order: Order, on_change: Callable[[], None], on_lost: Callable[[], None]
    ) -> None:
        self._journal = journal
        self._order = order
        self._now_ms = journal.now_ms
        self._on_change = on_change
        self._on_lost = on_lost
        self._open: dict[_OpenWait, None] = {}
        self._changed = asyncio.Event()
        self._is_stale = False
        self._known_until_ms = 0
        """The time up to which all signals and finished jobs are known."""
        self._task: asyncio.Task[None] | None = None

    @property
    def open(self) -> list[Wait]:
        """What the job waits for."""
        return [one.wait for one in self._open]

    def __bool__(self) -> bool:
        return bool(self._open)

    @property
    def are_idle(self) -> bool:
        """Whether none of them could end when it was last checked."""
        return all(one.is_checked for one in reversed(self._open))

    async def until_end(self, wait: Wait, entry: Entry | None = None) -> WaitEnd:
        """The caller must record the outcome before it yields, or another wait could take the same signal."""
        one = _OpenWait(wait, entry, asyncio.get_running_loop().create_future())
        self._open[one] = None
        self._changed.set()
        if self._task is None:
            self._task = create_task(self._run())
        self._on_change()
        try:
            return await one.end
        finally:
            del self._open[one]
            self._changed.set()
            self._on_change()

    def notify(self) -> None:
        """A signal has been stored, or a job has finished."""
        self._is_stale = True
        self._changed.set()

    def close(self) -> None:
        """Cancel the waits in tasks that the handler has left behind."""
        if self._task is not None:
            self._task.cancel()
        for one in self._open:
            one.end.cancel()

    def detach(self) -> None:
        """As ``Order.detach``."""
        self._on_change = self._on_lost = lambda: None

    async def _run(self) -> None:
        try:
            while self._open:
                # A replay first has to get to where it cancels the losers of its races.
                await self._order.barrier(next(iter(self._open)).entry)
                self._changed.clear()
                waits = list(self._open)
                await self._refresh(waits)
                if self._end_first(waits):
                    await asyncio.sleep(0)  # for its outcome to take its place in the order, ahead of the next barrier
                else:
                    await self._sleep(waits)
        except StoreError:
            self._on_lost()
        finally:
            self._task = None

    async def _refresh(self, waits: list[_OpenWait]) -> None:
        """Read the signals and the jobs, unless what is known of them is recent enough to decide."""
        journal, now_ms = self._journal, self._now_ms()
        is_stale = self._is_stale
        self._is_stale = False
        if is_stale:
            journal.mailbox_read_ms = -1
        # Whatever came before a deadline wins against it.
        passed_ms = max((one.wait.deadline_ms for one in waits if one.wait.deadline_ms <= now_ms), default=-1)
        for_signals = [one.wait for one in waits if one.wait.kind == "signal"]
        is_outdated = journal.mailbox is None or journal.mailbox_read_ms <= passed_ms
        # A signal that is known precedes all that are not.
        if for_signals and is_outdated and not any(map(journal.next_signal, for_signals)):
            await journal.read_mailbox()
        unknown = [one for one in waits if one.wait.kind == "job" and one.job_end is None]
        unknown = [one for one in unknown if is_stale or passed_ms >= 0 or not one.is_checked]
        for one, job in zip(unknown, await journal.read_jobs([one.wait.name for one in unknown]), strict=True):
            if job is None or job.has_outcome:
                one.job_end = WaitEnd(0 if job is None else job.changed_ms, job=job)
        self._known_until_ms = now_ms

    def _end_first(self, waits: list[_OpenWait]) -> bool:
        """End the wait whose cause came first. Returns False if none can end."""
        ends = [(end, one) for one in waits if not one.end.done() and (end := self._end_of(one)) is not None]
        if ends:
            end, one = min(ends, key=lambda pair: (pair[0].at_ms, pair[0].is_timeout))
            one.end.set_result(end)
            one.is_checked = False
        return bool(ends)

    def _end_of(self, one: _OpenWait) -> WaitEnd | None:
        wait = one.wait
        if wait.kind == "signal" and (found := self._journal.next_signal(wait)) is not None:
            return WaitEnd(found[1].sent_ms, signal=found[0])
        if one.job_end is not None and one.job_end.at_ms <= wait.deadline_ms:
            return one.job_end
        return WaitEnd(wait.deadline_ms, is_timeout=True) if wait.deadline_ms <= self._known_until_ms else None

    async def _sleep(self, waits: list[_OpenWait]) -> None:
        if not all(one.is_checked for one in waits):
            for one in waits:
                one.is_checked = True
            self._on_change()
        remaining_s = min((one.wait.deadline_ms - self._now_ms() for one in waits), default=0) / 1_000
        timer = asyncio.get_running_loop().call_later(min(remaining_s, POLL_S), self.notify)
        try:
            await self._changed.wait()
        finally:
            timer.cancel()
