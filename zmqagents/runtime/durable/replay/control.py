"""Decides when a job's handler may continue, and when it is suspended, handed over or cancelled.

A job that is only waiting is suspended by cancelling its handler's asyncio task. Raising a special exception from the
wait would not work: agent frameworks swallow an ``Exception`` from a tool, and hang on any other ``BaseException``. If
a replay would be costly, the handler stays in memory for a while in case the wait ends soon (``dormancy.py``).

When the application cancels a job, the cancellation is stored in the journal like a step's outcome. The handler
receives all earlier outcomes first, so it knows exactly which steps to clean up, also in a replay.

A handler that is running when its job is cancelled cleans up in the same attempt, since a replay would repeat the calls
that the handler made outside steps.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cached_property
from typing import Any, NoReturn, Protocol

from zmqagents._tasks import create_task
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.core.endings import Interruption
from zmqagents.runtime.durable.core.entries import Entry, Path, label_of
from zmqagents.runtime.durable.core.handler_life import (
    CANCEL_DELIVERED,
    CANCEL_PENDING,
    CANCELLED,
    CLOSED,
    WINDING_DOWN,
    HandlerEvent,
    HandlerPhase,
)
from zmqagents.runtime.durable.core.message import MAX_LISTED_WAITS, DurableMessage, Wait
from zmqagents.runtime.durable.core.warnings import Doubt
from zmqagents.runtime.durable.introspection import Site, TimedWait, Timer, suspended_frames
from zmqagents.runtime.durable.replay.agent_state import AgentState
from zmqagents.runtime.durable.replay.identities import Identities
from zmqagents.runtime.durable.replay.journal import Journal
from zmqagents.runtime.durable.replay.open_waits import OpenWaits
from zmqagents.runtime.durable.replay.order import MAX_PAUSE_S, PAUSE_S, SETTLE_TICKS, Order
from zmqagents.runtime.durable.store.journal_records import MAX_CLOSING_S

SUSPEND_AFTER_S = 0.1  # bridges the gap between two steps of a task that runs beside a wait
IDLE_AFTER_S = 1.0  # then the header says that the job only waits, although it is not suspended
_CANCELLATION: Path = (("cancel", 0),)


class DormancyView(Protocol):
    """The interface for suspending a job while its handler stays in memory, implemented by ``Dormancy``."""

    def is_possible(self) -> bool:
        """Return whether keeping the handler in memory is safe, saves a costly replay and delays no other work."""

    def begin(self) -> None:
        """Suspend the job but keep its handler, which is later cancelled or continued by ``Control.resume``."""

    async def end(self) -> DurableMessage | None:
        """Finish storing a suspended job after its in-memory handler was cancelled, and return the job's record."""


class AttemptView(Protocol):
    """The interface through which steps and waits use their attempt, implemented by ``AttemptHandler``."""

    state: AgentState | None
    """The tracker of changes to the agent's state; None unless the agent is persisted."""
    is_turn: bool
    replays_always: bool
    view: ClusterView
    dormancy: DormancyView | None
    """The object that can keep the handler in memory while its job is suspended, to save a replay.

    None unless the job's previous attempt ended in a suspension.
    """
    phase: HandlerPhase

    def advance(self, event: HandlerEvent) -> None:
        """Move the handler to the phase that follows ``event``."""

    def evict_if_dormant(self) -> None:
        """Cancel the handler if it is dormant, that is, still in memory while its job is suspended."""

    def is_interrupted(self) -> bool:
        """Return whether the attempt has been asked to end at once."""

    def suspend(self) -> bool:
        """Cancel the handler so that the job waits in the store.

        Returns False, and does nothing, if the rollback would lose another handler's state changes.
        """

    def should_hand_over(self) -> bool:
        """Return whether this process is stopping, and another host can continue the job."""

    def reason_to_halt(self) -> str | None:
        """Return why a replay warning must make the job a dead letter, or None if the job may continue."""

    def can_roll_back_alone(self) -> bool:
        """Return whether the job's state changes can be undone without undoing those of other handlers."""

    def interrupt(self, reason: Interruption) -> None:
        """Cancel the handler. After ``HAND_OVER``, a new attempt, usually on another host, continues the job.

        If a replay warning forbids continuing, the job becomes a dead letter instead.
        """

    def abandon(self) -> None:
        """Stop the handler and give up this attempt, unless the attempt is already interrupted.

        Called when the attempt can no longer write the job's record, or when the job would block this process's
        shutdown.
        """

    def cancel_handler(self) -> None:
        """Cancel the handler's task and cancellation token. The handler may keep running to clean up."""

    def report_idle(self) -> None:
        """Notify the job's scheduler that the running job is only waiting, as its stored record now shows."""

    def warn(self, doubt: Doubt, name: str, site: Site | None = None) -> None:
        """Add a replay warning about ``name`` to the job. ``site`` defaults to the application's calling line."""

    def site(self) -> Site | None:
        """Return the file and line of the application code that led to this call, for use in warnings.

        Falls back to the line at which the handler is waiting, and then to None.
        """

    def timers(self) -> list[Timer]:
        """Return the pending asyncio timers that the handler has set outside steps."""

    def span(self, step: str) -> AbstractContextManager[object]:
        """Return a context manager that traces one run of the named step."""


class Control:
    """Tracks a handler's steps and waits, and decides when to suspend, hand over or cancel the handler."""

    def __init__(self, attempt: AttemptView, journal: Journal, handler_task: asyncio.Task[Any] | None) -> None:
        self._attempt = attempt
        self._journal = journal
        self._handler_task = handler_task
        self.order = Order(journal, (), handler_task, self.on_lost)
        self.identities = Identities(journal, (), handler_task, attempt.warn)
        """The object that matches the handler's top-level steps and waits to their journal entries."""
        self.waits = OpenWaits(journal, self.order, attempt.view, self._on_change, self.on_lost)
        self.running_steps = self.submitting = 0
        self.asking: dict[object, asyncio.Task[Any] | None] = {}
        """The top-level steps and waits in progress, each mapped to the task that awaits it."""
        self.suspended_on: list[Wait] = []
        self._active = 0
        """The number of steps and store requests in progress. The job can be suspended only while this is 0."""
        self._children: list[Wait] = []
        """The jobs that the handler awaits without suspending."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_handing_over = False
        self._parked: set[asyncio.Future[None]] = set()
        self._cancelling: asyncio.Task[None] | None = None
        self._cancellation: Entry | None = None
        self._bystanders: Collection[asyncio.Task[Any]] = ()
        """The handler's spawned asyncio tasks that were outside any step or wait when the job was cancelled.

        Such a task may be unaware of the job's cancellation, so it may begin new steps only once it is cancelled
        itself.
        """
        if journal.job.is_closing:  # senders must not wait for a slow replay
            asyncio.get_running_loop().call_later(MAX_CLOSING_S / 2, self._reopen_mailbox)

    # Few attempts need these events, so they are created at their first use.

    @cached_property
    def has_begun_cleanup(self) -> asyncio.Event:
        """An event that is set when a job first runs a step, submits a job or sends a signal after being cancelled."""
        return asyncio.Event()

    @cached_property
    def _is_drained(self) -> asyncio.Event:
        return asyncio.Event()

    @cached_property
    def _has_parked(self) -> asyncio.Event:
        return asyncio.Event()

    def _reopen_mailbox(self) -> None:
        if self.is_recording:
            self._journal.reopen_mailbox()

    # -- what may begin ----------------------------------------------------------------------------------------

    @property
    def phase(self) -> HandlerPhase:
        """The handler's current phase."""
        return self._attempt.phase

    @property
    def is_recording(self) -> bool:
        """Whether the handler's actions still go into the journal: it has neither ended nor been interrupted."""
        return self._attempt.phase not in CLOSED and not self._attempt.is_interrupted()

    def check_running(self) -> None:
        """Raise CancelledError if the attempt has ended, was interrupted or can no longer write its journal.

        This stops code that is still running by then: a handler that caught CancelledError, or a background task.
        """
        if self._journal.is_lost:
            self.on_lost()
        if not self.is_recording:
            raise asyncio.CancelledError

    def on_lost(self) -> None:
        """Abandon the attempt after a read or write of the journal has failed for good."""
        self._journal.is_lost = True
        if self.phase not in CLOSED:
            self._attempt.abandon()

    def check_may_begin(self, task: asyncio.Task[Any] | None) -> None:
        """Raise CancelledError unless this task may begin a top-level step or wait."""
        if self.phase not in CANCEL_DELIVERED:
            may_begin = self.phase not in WINDING_DOWN
        else:  # a task that nobody has cancelled would carry on with the job's work
            may_begin = task not in self._bystanders or _is_cancelling(task, default=True)
        if not may_begin:
            raise asyncio.CancelledError

    async def admit(self, *, is_between_steps: bool = False) -> None:
        """Return at once if the job may begin new work; otherwise block until the calling task is cancelled.

        It blocks if the job is being cancelled, or a replay warning stops it. With ``is_between_steps``, it also blocks
        if this process is stopping and another host can continue the job.
        """
        # The job's cancellation is queued behind earlier outcomes. No new effect may slip in before it arrives.
        if self.phase in CANCEL_PENDING:
            await self._park()
        must_halt = self._journal.warnings and self.phase not in CANCELLED and self._attempt.reason_to_halt()
        must_leave = self.phase not in WINDING_DOWN and (
            must_halt or (is_between_steps and self._attempt.should_hand_over())
        )
        if must_leave:
            # Other tasks may be in the middle of steps. ``_on_idle`` ends the attempt once those have finished.
            self._is_handing_over = True
            await self._park()

    async def force_replay(self) -> None:
        """End the attempt so that the job is replayed. The ``always_replay`` test mode calls this after each step.

        Does nothing if ending the attempt would interrupt other steps or a cancelled job's clean-up, or roll back
        another handler's state changes.
        """
        is_busy = self.running_steps or self.submitting or self.phase in WINDING_DOWN
        if self.phase not in CANCELLED and not is_busy and self._attempt.can_roll_back_alone():
            self._attempt.interrupt(Interruption.HAND_OVER)
            await self._park()

    def begin_effect(self) -> None:
        """Record that the job is starting a step, submitting a job or sending a signal.

        If the job was refusing signals because it was about to finish, it accepts signals again. If the job is
        cancelled, ``has_begun_cleanup`` is set.
        """
        self._journal.reopen_mailbox()
        if self.phase in CANCEL_DELIVERED:
            self._journal.has_cleaned_up = True
            self.has_begun_cleanup.set()

    async def check_not_cut_off(self, ended: Entry) -> None:
        """Raise CancelledError if this step or wait was still in progress when the job was cancelled.

        The handler must not see such an outcome, in the first attempt or in a replay.
        """
        cancellation = self._cancellation
        if cancellation is not None and ended.seen and ended.seen[0] < cancellation.index < ended.index:
            await self.admit()
            raise asyncio.CancelledError

    async def _park(self) -> NoReturn:
        """Block the calling task until it is cancelled. Meanwhile, the task doesn't keep the job from being idle."""
        never: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._parked.add(never)
        self._has_parked.set()
        try:
            with self.activity(-1):
                await never
        finally:
            self._parked.discard(never)
        raise asyncio.CancelledError

    # -- cancellation ------------------------------------------------------------------------------------------

    def cancel(self, *, is_replay: bool) -> None:
        """Start delivering the job's cancellation to the handler, after the outcomes that precede it in the journal."""
        self._attempt.advance(HandlerEvent.CANCEL)
        is_replay = is_replay or self.is_behind()
        self._journal.is_cancelled = True
        self._cancellation = self._journal.entries.find("cancel", _CANCELLATION)
        self._cancelling = create_task(self._deliver_cancellation(is_replay=is_replay))

    async def _deliver_cancellation(self, *, is_replay: bool) -> None:
        """Store or replay the job's cancellation in journal order, then cancel the handler and its steps."""
        if is_replay:
            # The handler must first re-enter the ``try`` blocks whose clean-up is due.
            await self._until_first_unfinished()
        if self._cancellation is None:
            now_ms = self._journal.now_ms()
            self._cancellation = Entry("cancel", _CANCELLATION, now_ms, now_ms, "done")
            await self.order.record(self._cancellation)
        else:
            await self.order.replay(self._cancellation)
        while self.submitting:  # noqa: ASYNC110 - rare, and brief: a child must be stored before it can be cancelled
            await asyncio.sleep(SUSPEND_AFTER_S / 10)
        unfinished = dict(self.asking)
        self._bystanders = set(self.identities.tasks()) - {self._handler_task, *unfinished.values()}
        self._attempt.advance(HandlerEvent.DELIVER_CANCEL)
        self._attempt.cancel_handler()
        # The handler passes its cancellation on to the tasks that it awaits. Give it time, and cancel only the rest: a
        # second cancellation would interrupt a task's clean-up.
        for _ in range(SETTLE_TICKS):
            await asyncio.sleep(0)
        for ask, task in unfinished.items():
            if ask in self.asking and task is not None and not _is_cancelling(task, default=False):
                task.cancel()

    async def _until_first_unfinished(self) -> None:
        """Wait until the replay of a cancelled job reaches the first step or wait that has no stored outcome.

        The handler may never reach such a step or wait, so also return about ``PAUSE_S`` after the last stored outcome
        is replayed.
        """
        is_behind = True
        while is_behind and not self._has_parked.is_set():
            is_behind = self.is_behind()
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._has_parked.wait(), PAUSE_S)

    def is_behind(self) -> bool:
        """Return whether the replay still has stored outcomes to deliver, or an earlier attempt's open wait to reach.

        For a cancelled job, outcomes that were stored after the cancellation don't count.
        """
        return self.order.is_before(self._cancellation) or self.unreached_wait() is not None

    def unreached_wait(self) -> Entry | None:
        """Return a wait that an earlier attempt left open and this attempt has not reached, or None."""
        begun = (entry for entry in self._journal.entries.directly_in(()) if not entry.outcome)
        waits = (one for one in begun if one.kind not in ("step", "job", "note"))
        return next((one for one in waits if not self.identities.is_claimed(one)), None)

    def missed_entry(self) -> Entry | None:
        """Return a successful step or open wait of an earlier attempt that this attempt has not reached, or None."""
        # A step that was requested, but whose result the job's cancellation withholds, counts as reached.
        unreached = (step for step in self.order.undelivered_steps() if not self.identities.is_claimed(step))
        return next(unreached, None) or self.unreached_wait()

    # -- idleness ----------------------------------------------------------------------------------------------

    @contextmanager
    def activity(self, count: int = 1) -> Iterator[None]:
        """Count the job as busy during the ``with`` block, so that the job is not suspended.

        A nested ``activity(-1)`` block cancels out the enclosing block, for code that only waits.
        """
        self.add_active(count)
        try:
            yield
        finally:
            self.add_active(-count)

    def add_active(self, count: int) -> None:
        """Add ``count`` to the number of activities that keep the job from suspending."""
        self._active += count
        self._on_change()

    @contextmanager
    def awaiting_child(self, key: str) -> Iterator[None]:
        """Record that the handler awaits the job ``key`` during the block, without being suspended."""
        wait = Wait("job", key, self._journal.now_ms())
        self._children.append(wait)
        self._on_change()
        try:
            yield
        finally:
            self._children.remove(wait)
            self._on_change()

    def position(self) -> int | None:
        """Return a marker of the handler's progress: the journal index of the latest outcome that it has received.

        Returns -1 before the first outcome. Returns None if no step or wait is in progress, since the handler can then
        advance without receiving an outcome.
        """
        return self.order.seen if self.asking else None

    def awaited_children(self) -> list[str]:
        """Return the keys of the jobs that the handler awaits, or an empty list if it also has other work."""
        return [] if self._active else [wait.name for wait in self._children]

    def _on_change(self) -> None:
        """Restart the idle timer after a step, wait or store request has begun or ended."""
        self._attempt.evict_if_dormant()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        # ``_record_idleness`` has listed the job's waits in its header, and that list is now out of date.
        if self._journal.waits and self.is_recording:
            self._journal.waits = ()
            self._journal.write_soon()
        if self._active:
            return
        is_waiting = self.phase in WINDING_DOWN or self._is_handing_over or self._children or self.waits
        if is_waiting and self.waits.are_idle and self.is_recording:
            self._timer = asyncio.get_running_loop().call_later(SUSPEND_AFTER_S, self._on_idle)

    def _on_idle(self) -> None:
        """Act on a job that has been idle for ``SUSPEND_AFTER_S``, normally by suspending it.

        If the handler has already ended, stop waiting for its remaining steps instead. If the job is due to move to
        another host, hand it over.
        """
        if not self.is_recording:
            return
        if self.phase in WINDING_DOWN:
            # A step that awaits a child job counts as idle, but the drain must still let it finish.
            if not self.running_steps:
                self._is_drained.set()
        elif self._is_handing_over:
            self._attempt.interrupt(Interruption.HAND_OVER)
        elif self.phase not in CANCELLED:
            self.suspended_on = self.waits.open
            if self._children or not self._try_suspending():
                pause_s = IDLE_AFTER_S - SUSPEND_AFTER_S
                self._timer = asyncio.get_running_loop().call_later(pause_s, self._record_idleness)

    def _try_suspending(self) -> bool:
        """Suspend the job, keeping its handler in memory if possible. Returns False if the job must keep running."""
        tasks = [self._handler_task, *self.asking.values()]
        timers = [Timer(wait.timeout_s, is_timeout=True) for task in tasks if (wait := TimedWait.of(task)) is not None]
        timers += self._attempt.timers()
        dormancy = self._attempt.dormancy
        # A timer or a running step would wake a dormant handler while the store says that its job is suspended.
        if dormancy is not None and not timers and not self.running_steps and dormancy.is_possible():
            if self.waits.try_pausing():
                dormancy.begin()
            else:  # the waits are being checked, and one may be about to end: try again later
                self._on_change()
            return True
        # An asyncio timeout can't expire while the job is suspended, so wait a short one out instead.
        if any(one.is_timeout and one.remaining_s <= MAX_PAUSE_S for one in timers) or not self._attempt.suspend():
            return False
        if timers and self.suspended_on:
            frames = (frame for task in reversed(tasks) for frame in suspended_frames(task))
            first = self.suspended_on[0]
            label = label_of(Entry("result" if first.kind == "job" else "sleep", ((first.name, 0),), 0))
            self._attempt.warn(Doubt.TIMER, label, Site.of(frames))
        return True

    def resume(self) -> None:
        """Restart the waits and the idle timer when a suspended job continues with the handler kept in memory."""
        self.waits.resume()
        self._on_change()

    def _record_idleness(self) -> None:
        """Store what an idle job that could not be suspended is waiting for, and try again to suspend it."""
        if not self._journal.waits:
            self._journal.waits = (*self._children, *self.waits.open)[:MAX_LISTED_WAITS]
            self._journal.write_soon(self._attempt.report_idle)
        if not self._children:  # the obstacle to suspending may have passed
            self._on_idle()

    # -- the end of the attempt --------------------------------------------------------------------------------

    async def drain(self) -> None:
        """Wait for the steps that are still running after the handler has raised or been cancelled.

        This lets their outcomes be stored, so that a retry doesn't run those steps again.
        """
        self._attempt.advance(HandlerEvent.DRAIN)
        self.waits.close()
        if self.phase not in CANCEL_DELIVERED:  # nothing new will begin, so the order no longer matters
            self.order.close()
        has_unfinished_work = self.running_steps or (self.asking and self.phase in CANCEL_DELIVERED)
        if has_unfinished_work:
            self._on_change()
            await self._is_drained.wait()

    def abort_drain(self) -> None:
        """Cancel the steps that ``drain`` is waiting for, because the attempt was interrupted."""
        if self.phase in WINDING_DOWN and not self._is_drained.is_set():
            self._is_drained.set()
            for task in filter(None, self.asking.values()):
                task.cancel()

    def close(self) -> None:
        """Cancel the waits and blocked tasks that the ended handler has left behind, and break reference cycles."""
        self.waits.close()
        self.waits.detach()
        self.order.close()
        self.order.detach()
        self.identities.clear()
        for unfinished in filter(None, (*self._parked, self._cancelling)):
            unfinished.cancel()
        self._on_change()


def _is_cancelling(task: asyncio.Task[Any] | None, *, default: bool) -> bool:
    """Return whether the task has been asked to cancel, or ``default`` on Python 3.10, which can't tell."""
    return bool(getattr(task, "cancelling", lambda: default)())
