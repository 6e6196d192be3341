"""A dry run of one job: the real attempt on a private copy, with all new work held back.

The replay applies its own rule, so the check finds the difference that would stop the job on a worker. If there is
none, the run ends where the job would begin something new: a step, a call, or the code after a wait. The outcome that
the journal ends with is withheld too once the replay has caught up, since the code after it may be meant to run once.

Some work may begin before the replay has caught up, such as a step with ``added=True``. Its result is unknown, so a
later difference may be the check's own doing. The job then counts as not checked.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from traceback import walk_tb
from typing import Any, Literal, NamedTuple, NoReturn, TypeAlias, override

from zmqagents._tasks import create_task
from zmqagents.errors import JobError, SerializationError
from zmqagents.runtime.context import RunningHandler
from zmqagents.runtime.dispatch.delivery import Delivery, Outcome, Status
from zmqagents.runtime.durable.attempt.attempt import Attempt
from zmqagents.runtime.durable.attempt.handler import AttemptHandler, current_job_handler
from zmqagents.runtime.durable.attempt.record import AttemptServices
from zmqagents.runtime.durable.core.differences import DifferenceKind
from zmqagents.runtime.durable.core.endings import Interruption
from zmqagents.runtime.durable.core.entries import Entry, EntryKind, label_of, seen_by
from zmqagents.runtime.durable.core.message import Difference, DurableMessage, Wait
from zmqagents.runtime.durable.introspection import Site, is_application
from zmqagents.runtime.durable.replay.journal import Journal
from zmqagents.runtime.durable.replay.open_waits import OpenWaits, WaitEnd
from zmqagents.runtime.durable.replay.order import PAUSE_S
from zmqagents.runtime.durable.replay.outcomes import NO_POLICY, StepPolicy
from zmqagents.runtime.durable.replay.scopes import Scope
from zmqagents.runtime.durable.replay.steps import StepRunner
from zmqagents.runtime.durable.store.storage import MessageStore

TICK_S = 0.05  # time is counted in ticks, so a handler that blocks the event loop costs the others only one
MAX_ADDED_STEPS = 1_000  # a loop that polls with an added step would get None for ever
_AFTER_LAST_OUTCOME = (DifferenceKind.COMPENSATION, DifferenceKind.TIMEOUT)
"""The differences that a job can meet in the code after its last outcome."""

Level: TypeAlias = Literal["error", "note", "unchecked"]


class JobFinding(NamedTuple):
    """One thing that the check has found in a job, or could not check."""

    level: Level
    kind: str
    text: str
    site: Site | None = None
    is_rollback: bool = False
    """Whether the job has taken the new branch of a patch that the checked code lacks."""


def has_something_to_replay(entries: Iterable[Entry]) -> bool:
    """Return whether any code could differ from a journal with these entries."""
    return any(entry.kind != "note" or entry.is_operation or entry.effect or entry.replaced_steps for entry in entries)


class DryRun(AttemptHandler):
    """The handler of an attempt that only replays."""

    def __init__(
        self, services: AttemptServices, storage: MessageStore, job: DurableMessage, *, timeout_s: float
    ) -> None:
        self._attempt = Attempt(services, storage, job, self._dispatch)
        super().__init__(services, self._attempt.record)
        self._attempt.handler = self
        self.runner_class = _DrySteps
        self._job = job
        self._timeout_s = timeout_s
        self._blocking_s = 0.0
        self._verdict: JobFinding | None = None
        """The first reason why the job would not go on, or why the check can't tell."""
        self._unknown: JobFinding | None = None
        """The first work that the replay has needed before it had caught up, and whose result it lacks."""
        self._added_steps = 0
        self._has_caught_up = False
        self._error_site: Site | None = None
        self.step_site: Site | None = None
        """The line of the latest step that would run."""
        self.unfinished: JobFinding | None = None
        """An unfinished step whose function has to run to show whether it differs."""

    async def run(self) -> JobFinding | None:
        """Replay the job until it stops, would begin new work or runs out of time. Returns None if it passes."""
        task, elapsed_s = create_task(self._attempt.run(self._job)), 0.0
        while not (await asyncio.wait([task], timeout=TICK_S))[0]:
            elapsed_s += TICK_S
            if elapsed_s > self._timeout_s + PAUSE_S:  # the handler suppresses its cancellation
                return self._finding()
            if elapsed_s > self._timeout_s:
                self._time_out()
        if not task.cancelled() and task.exception() is not None:
            raise JobError(f"{self._job.label} could not be replayed") from task.exception()
        return self._finding()

    def _finding(self) -> JobFinding | None:
        if self._verdict is not None:
            return self._verdict
        if self._unknown is not None and not self._has_caught_up:
            return self._unknown._replace(text=f"{self._unknown.text}, and the replay can't catch up without it")
        if self.unfinished is not None:
            return self.unfinished
        if self._unknown is not None and self._added_steps:
            return self._unknown._replace(level="note", text=f"{self._unknown.text}. With None, the replay catches up")
        if self._job.difference is not None and not self._job.changed:
            return JobFinding("note", "freed", "the job is blocked now, and this code would let it continue")
        return None

    # -- what would stop the job -------------------------------------------------------------------------------

    @override
    def describe(self, kind: DifferenceKind, subject: str, site: Site | None = None) -> Difference:
        site = site or self._error_site or self.site()
        difference = kind.about(subject)
        finding = JobFinding("error", difference.kind, difference.text, site, self._lacks_patch())
        # A waiting job is replayed only once a wait has ended, so it is not suspended there again.
        if kind is DifferenceKind.TIMEOUT and self._job.was_suspended and self._job.difference is None:
            is_only_wait = self.steps is not None and len(self.steps.control.suspended_on) == 1
            fate = "continues when that wait ends" if is_only_wait else "is blocked if it has to wait there again"
            level: Level = "note" if is_only_wait else "unchecked"
            finding = finding._replace(level=level, text=f"{finding.text}. A job that already waits {fate}")
        self._conclude(finding)
        return difference

    def _lacks_patch(self) -> bool:
        """Return whether the replay misses an entry that follows a patch which this code has not asked for."""
        steps = self.steps
        if steps is None or steps.root.unreached is None or (missed := steps.root.unreached.first) is None:
            return False
        return any(patch.index < missed.index for patch in steps.control.unasked_patches.values())

    def _conclude(self, finding: JobFinding) -> None:
        """Record why the job would not go on, unless there is an earlier reason."""
        if self._verdict is not None:
            return
        if finding.level == "error" and self._unknown is not None and not self._has_caught_up:
            text = f"{self._unknown.text}. Without its result, {finding.text}"
            finding = self._unknown._replace(text=text)
        elif finding.level == "error" and self._job.is_stopped:
            finding = finding._replace(text=f"the job is blocked already, and would stay so: {finding.text}")
        self._verdict = finding

    async def _dispatch(self, running: RunningHandler, delivery: Delivery) -> Outcome:
        """Run the handler, and record the endings that the replay itself doesn't describe as a difference."""
        outcome = await self._services.dispatcher.dispatch(running, delivery)
        if self.steps is not None and (replaced := self.steps.control.replaced_step):
            text = f"{replaced}, but this code would run that step"
            self._conclude(JobFinding("error", "patch", text, self.step_site, is_rollback=True))
        error = outcome.error
        if error is not None and not self.is_interrupted():
            self._error_site = _site_of(error)
            summary = f"{type(error).__name__}: {error}"
            if not delivery.started and outcome.status is not Status.INTERRUPTED:
                text = f"the agent can't be activated: {summary}"
                self._conclude(JobFinding("error", "unreadable", text, self._error_site))
            elif self.is_behind():  # a worker first uses up the job's retries
                text = f"the handler raises before its replay has caught up: {summary}"
                self._conclude(JobFinding("error", "raises", text, self._error_site))
        self._has_caught_up = not self.is_behind()
        return outcome

    def stop(self, finding: JobFinding) -> None:
        """End the run for a reason that is no difference."""
        self._conclude(finding)
        self.interrupt(Interruption.STOP)

    def charge_blocking(self, duration_s: float) -> None:
        """Count time for which the handler has blocked the event loop. Raises CancelledError beyond the limit."""
        self._blocking_s += duration_s
        if self._blocking_s > self._timeout_s:
            self._time_out()
            raise asyncio.CancelledError

    def _time_out(self) -> None:
        if not self.is_interrupted():
            self.stop(JobFinding("unchecked", "timeout", f"the replay takes over {self._timeout_s:g} s", self.site()))

    # -- new work ----------------------------------------------------------------------------------------------

    def is_behind(self) -> bool:
        """Return whether the replay has yet to reach something that it must."""
        return self.steps is not None and self.steps.comparison.is_catching_up(self.steps.root)

    def may_skip_added(self, step: Entry) -> bool:
        """Return whether the replay should go on with None as the result of an added step."""
        if not self.is_behind() or self._added_steps >= MAX_ADDED_STEPS:
            return False
        self._added_steps += 1
        text = f"{label_of(step)} is added, but the check runs no step"
        self._unknown = self._unknown or JobFinding("unchecked", "added_step", text, self.site())
        return True

    async def hold(self, work: str) -> NoReturn:
        """Keep the calling task from new ``work``, and end the run once the other tasks have caught up, or won't."""
        steps = self.steps
        if steps is not None and not self.is_interrupted():
            with steps.control.activity():
                if self.is_behind():
                    text = f"{work} is needed, but the check runs and sends nothing"
                    self._unknown = self._unknown or JobFinding("unchecked", "unreached", text, self.site())
                    await steps.comparison.until_caught_up(steps.root)
                if not steps.control.order.is_only_task:  # the others may yet find that an outcome doesn't stand
                    await asyncio.sleep(TICK_S)
        self.abandon()
        # The handler's own task has just cancelled itself, and must receive that here instead of in the next write.
        await asyncio.sleep(0)
        raise asyncio.CancelledError

    @override
    def report_idle(self) -> None:
        """End the run of a job that only waits, but can't be suspended."""
        self.abandon()


class _DrySteps(StepRunner):
    """Lets a step or a wait continue only with a stored outcome."""

    attempt: DryRun

    def __init__(self, attempt: DryRun, journal: Journal, *arguments: Any) -> None:
        super().__init__(attempt, journal, *arguments)
        self.control.waits = _HeldWaits(attempt, self)
        self._horizon = max(map(seen_by, journal.entries.within(())), default=-1)
        """The index of the last outcome that a stored entry follows."""

    @override
    async def begin(
        self,
        scope: Scope,
        kind: EntryKind,
        name: str,
        function: Callable[[], Any] | None = None,
        policy: StepPolicy = NO_POLICY,
    ) -> tuple[Entry, Entry | None]:
        entry, stored = await super().begin(scope, kind, name, function, policy)
        try:
            self._load_values(stored or entry)
        except SerializationError as error:  # reported here, since the handler may not get to see it
            text = f"a value no longer loads: {error}"
            self.attempt.stop(JobFinding("error", "unreadable", text, self.attempt.site()))
            await self.attempt.hold(label_of(entry))
        return entry, stored

    def _load_values(self, entry: Entry) -> None:
        """Decode the entry's outcome, or all signals of its name."""
        name, count = entry.path[-1]
        if entry.has_output and not entry.reset_at:
            result, error, _ = self.outcomes.decode(entry, self.journal.body_of(entry))
            if entry.kind == "result" and error is None:
                self.codec.decode(result, response=True)
        elif entry.kind == "signal" and not count and self.journal.mailbox is not None:
            for signal in (sent for sent in self.journal.mailbox.signals if sent.name == name):
                self.codec.decode(signal.value, response=True)

    @override
    async def has_replayed(self, scope: Scope, stored: Entry) -> bool:
        if not await super().has_replayed(scope, stored):
            return False
        if self._ends_replay(stored):
            if stored.kind == "step":
                _, _, output = self.outcomes.decode(stored, self.journal.body_of(stored))
                await self.comparison.stands(stored, output.loss)
            await self.attempt.hold(label_of(stored))
        return True

    def _ends_replay(self, stored: Entry) -> bool:
        """Return whether the code after this outcome has nothing stored, and so may never have run."""
        job = self.journal.job
        has_run_on = job.was_suspended or any(kind.is_kind_of(job.difference) for kind in _AFTER_LAST_OUTCOME)
        # A record is stored only with a later write, so the job has run on from it.
        is_last = stored.index > self._horizon and not stored.effect
        return is_last and not has_run_on and not self.attempt.is_behind()

    @override
    async def _try_until_end(
        self,
        scope: Scope,
        entry: Entry,
        function: Callable[[], Any],
        policy: StepPolicy,
        retrying: Entry | None,
        *,
        is_alone: bool,
    ) -> Any:
        self.attempt.step_site = self.attempt.site()
        if entry.has_result and self.attempt.is_behind():  # the function only returns a result that is stored
            return function()
        if policy.is_added and not self.control.replaced_step and self.attempt.may_skip_added(entry):
            return None
        if self.journal.entries.names_in(entry.path) or any(call.sent_ms for call in (entry.calls or {}).values()):
            text = (
                f"{label_of(entry)} is unfinished, and its inner steps and calls can't be compared without running it"
            )
            self.attempt.unfinished = JobFinding("unchecked", "inner_steps", text, self.attempt.step_site)
        return await super()._try_until_end(scope, entry, function, policy, retrying, is_alone=is_alone)

    @override
    async def admit(self, scope: Scope, entry: Entry, task: asyncio.Task[Any] | None) -> None:
        """Never let a step's function run."""
        await self.control.admit()
        await self.attempt.hold(label_of(entry))


class _HeldWaits(OpenWaits):
    """Waits that never return. An awaited job counts as unfinished, since the private store lacks it."""

    def __init__(self, run: DryRun, steps: StepRunner) -> None:
        control = steps.control
        super().__init__(steps.journal, control.order, run.view, lambda: control.add_active(0), control.on_lost)
        self._dry_run = run

    @override
    async def until_end(self, wait: Wait, entry: Entry | None = None) -> WaitEnd:
        if self._dry_run.timers():  # only the suspension shows whether one of them is a timeout that blocks the job
            await super().until_end(wait, entry)
        await self._dry_run.hold(f"the end of the wait {wait.name!r}")

    @override
    async def _read_jobs(self) -> None:
        """Read nothing."""


def _site_of(error: BaseException) -> Site | None:
    """Return the application's innermost line in the exception's traceback."""
    lines = [
        Site(frame.f_code.co_filename, line) for frame, line in walk_tb(error.__traceback__) if is_application(frame)
    ]
    return lines[-1] if lines else None


def charge_running_replay(duration_s: float) -> None:
    """Count this time against the replay that holds the event loop, if any. Raises CancelledError beyond its limit."""
    if isinstance(run := current_job_handler(), DryRun):
        run.charge_blocking(duration_s)
