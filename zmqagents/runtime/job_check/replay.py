"""A dry run of one job: the real attempt, replay and audit, with everything new held back.

A task that asks for anything without a stored outcome is *parked*, so no step runs and no wait ends. The handler is
cancelled, as at a suspension, once it has asked for all that the journal holds. An outcome is delivered only if a
stored entry follows it, because the code after the last one may never have run.

A step that the journal lacks was added or renamed, and only the code after it can show which. So, while stored steps
lie ahead, it gets a *stand-in* result (``stand_ins.py``). It was added if the replay then reaches every stored step.
Where that can't be shown, the finding is an error, since a renamed step would repeat its effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from traceback import walk_tb
from typing import Any, Literal, NamedTuple, NoReturn, TypeAlias, override

from msgspec.structs import replace

from zmqagents._tasks import create_task
from zmqagents.errors import JobError, SerializationError
from zmqagents.runtime.context import RunningHandler
from zmqagents.runtime.dispatch.delivery import Delivery, Status
from zmqagents.runtime.durable.attempt.attempt import Attempt
from zmqagents.runtime.durable.attempt.handler import AttemptHandler, current_job_handler
from zmqagents.runtime.durable.attempt.record import AttemptServices
from zmqagents.runtime.durable.core.endings import Interruption
from zmqagents.runtime.durable.core.entries import Entry, EntryKind, label_of, seen_by
from zmqagents.runtime.durable.core.message import DurableMessage
from zmqagents.runtime.durable.core.warnings import FATAL, WarningKind
from zmqagents.runtime.durable.introspection import Site, is_application
from zmqagents.runtime.durable.replay.identities import Identities
from zmqagents.runtime.durable.replay.journal import Journal
from zmqagents.runtime.durable.replay.order import MAX_PAUSE_S, PAUSE_S
from zmqagents.runtime.durable.replay.scopes import Scope
from zmqagents.runtime.durable.replay.steps import StepRunner
from zmqagents.runtime.durable.store.storage import MessageStore

TICK_S = 0.05  # time is counted in ticks, so a handler that blocks the event loop costs the others only one
MAX_ADDED_STEPS = 1_000  # a loop that polls with a new step would take stand-ins for ever
_WAITS = ("signal", "sleep", "result")
_CHANGED_ARGUMENTS = (WarningKind.OTHER_ARGUMENTS, WarningKind.OTHER_MESSAGE)
_BREAKING = (*_CHANGED_ARGUMENTS, *FATAL)

Level: TypeAlias = Literal["error", "note", "unchecked"]


class JobFinding(NamedTuple):
    """One thing that the check has found in a job, or could not check."""

    level: Level
    kind: str
    text: str
    site: Site | None = None
    is_rollback: bool = False
    """Whether the job has taken the new branch of a patch that the checked code lacks."""


class _Request(NamedTuple):
    """A step, wait or operation that the handler has asked for, and the line that did so."""

    entry: Entry
    site: Site | None


def expected_of(entries: Iterable[Entry]) -> list[Entry]:
    """Return the entries that a replay must ask for outside all steps, in the journal's order."""
    expected: dict[object, Entry] = {}
    for entry in entries:
        has_outcome = entry.has_ended and entry.kind not in ("job", "cancel", "note")
        is_operation = entry.is_operation and not (entry.is_set_aside or entry.reset_at)
        if len(entry.path) > 1:  # its enclosing step has no entry until it ends
            outer = Entry("step", entry.path[:1], 0, index=entry.index, seen=entry.seen[:1])
            expected.setdefault(("step", outer.path), outer)
        elif _is_open_wait(entry) or has_outcome or is_operation or entry.calls:
            expected[entry.kind, entry.path] = entry
    return sorted(expected.values(), key=lambda entry: entry.index)


class DryRun(AttemptHandler):
    """The handler of an attempt that only replays. Each new step returns ``stand_in``."""

    def __init__(
        self,
        services: AttemptServices,
        storage: MessageStore,
        job: DurableMessage,
        entries: list[Entry],
        *,
        timeout_s: float,
        stand_in: object,
        allows_changed_arguments: bool,
    ) -> None:
        self._attempt = Attempt(services, storage, job, self._dispatch)
        super().__init__(services, self._attempt.record)
        self._attempt.handler = self
        self.runner_class = _DrySteps
        self._job, self._timeout_s, self.stand_in = job, timeout_s, stand_in
        self._reruns = [entry for entry in entries if entry.is_rerun and len(entry.path) == 1]
        self.horizon = max(map(seen_by, entries))
        """The index of the last outcome that a stored entry follows."""
        self.missing = {(entry.kind, entry.path): entry for entry in expected_of(entries)}
        """The expected entries that the handler has not asked for yet."""
        self.passed: list[_Request] = []
        """The new steps and operations that the handler was let past."""
        self.findings: list[JobFinding] = []
        self._after_stand_in: list[JobFinding] = []
        """The findings that a stand-in may have caused. They are left out if the new step may be a renamed one."""
        self._allows_changed_arguments = allows_changed_arguments
        self._changed: dict[tuple[str, Site | None], set[str]] = {}
        """The labels of the steps and operations with changed arguments, by the kind and line of their finding."""
        self._repeated = {label for entry in entries for label in _labels_if_repeated(entry)}
        """The labels of the stored and new steps and operations that share their name with another."""
        self.withholds_outcome = False
        """Whether the handler has reached an outcome that no stored entry follows, and so doesn't receive it."""
        self._parked: list[Site | None] = []
        """The line of each parked task."""
        self._obstacle: _Request | None = None
        """The first new step, wait or operation that the handler was not let past."""
        self._progress = -1
        """The index of the last outcome that precedes a stored entry which the handler has asked for."""
        self._has_ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._quiet_s = self._blocking_s = 0.0

    # -- running and stopping ----------------------------------------------------------------------------------

    async def run(self) -> None:
        """Replay the job until it has caught up, is stuck or runs out of time, and fill ``findings``."""
        task, elapsed_s = create_task(self._attempt.run(self._job)), 0.0
        try:
            while not (await asyncio.wait([task], timeout=TICK_S))[0]:
                elapsed_s += TICK_S
                self._quiet_s += TICK_S
                if elapsed_s > self._timeout_s + PAUSE_S:  # the handler suppresses its cancellation
                    return
                if self._is_stuck():
                    self.stop()
                elif elapsed_s > self._timeout_s:
                    self._time_out()
            if not self.is_interrupted():
                raise JobError(f"{self._job.label} could not be replayed") from task.exception()
        finally:
            self.interrupt(Interruption.STOP)
            self._has_ended.set_result(None)

    def charge_blocking(self, duration_s: float) -> None:
        """Count time for which the handler has blocked the event loop. Raises CancelledError beyond the limit."""
        self._blocking_s += duration_s
        if self._blocking_s > self._timeout_s:
            self._time_out()
            raise asyncio.CancelledError

    def _time_out(self) -> None:
        self.stop(JobFinding("unchecked", "timeout", f"the replay takes over {self._timeout_s:g} s", self.site()))

    def _is_stuck(self) -> bool:
        """Return whether a task is parked, and no other can be expected to ask for the missing entries."""
        if not self._parked or self.steps is None:
            return False
        ahead = self._ahead()
        is_blocked_alone = (
            self._obstacle is not None and self._job.was_suspended and self.steps.control.order.is_sequential
        )
        has_no_other_task = not ahead or ahead[0].is_sequential or is_blocked_alone
        if has_no_other_task and not self._job.is_cleaning_up:  # whose cancellation may be on its way
            return self._quiet_s > TICK_S
        return self._quiet_s > self._patience_s() + PAUSE_S

    def _patience_s(self) -> float:
        """Return how long a task may need to reach the next stored entry. Code outside steps takes its time again."""
        needed_s = next((entry.elapsed_ms for entry in self._ahead()), 0) / 1_000
        return PAUSE_S + (needed_s if self.timers() else min(needed_s, MAX_PAUSE_S))

    async def _dispatch(self, running: RunningHandler, delivery: Delivery) -> NoReturn:
        """Run the handler, judge how it has ended, and abort the attempt before it can commit."""
        outcome = await self._services.dispatcher.dispatch(running, delivery)
        error, reason = outcome.error, None
        # An exception proves nothing after a stand-in or the last entry. A cancelled job ends with its cancellation.
        is_replaying = (self.missing or not delivery.started) and not self.passed
        if error is not None and is_replaying and outcome.status is not Status.INTERRUPTED:
            subject = "the handler raises" if delivery.started else "the agent can't be activated:"
            kind = "raises" if outcome.status is Status.RAISED else "unreadable"
            reason = JobFinding("error", kind, f"{subject} {type(error).__name__}: {error}", _site_of(error))
        self.stop(reason)
        if running.is_exclusive and self.activation is not None:
            self._services.states.discard(self.activation, "a dry run has ended")
        raise asyncio.CancelledError

    def stop(self, reason: JobFinding | None = None) -> None:
        """Record the verdict and cancel the handler, once. ``reason`` says why the replay can't go on."""
        if not self.is_interrupted():
            # A possible rename must not pass as a mere timeout.
            may_be_renamed = self.passed or (self._obstacle and self._job.was_suspended)
            is_cut_short = reason is not None and not may_be_renamed
            findings = filter(None, [*self.findings, reason, *self._verdicts(is_cut_short=is_cut_short)])
            self.findings = list(map(self._judge_arguments, findings))
            self.interrupt(Interruption.STOP)

    async def park(self) -> NoReturn:
        """Hold the calling task until it is cancelled, at the latest when the run ends."""
        self._parked.append(site := self.site())
        self._quiet_s = 0
        try:
            if not self.missing:
                self.stop()
            elif self.steps is not None and self.steps.journal.entries.find("cancel", (("cancel", 0),)):
                await self.steps.control.admit()  # lets the stored cancellation through, so that the clean-up replays
            await asyncio.shield(self._has_ended)
        finally:
            self._parked.remove(site)
        raise asyncio.CancelledError

    # -- what the handler asks for -----------------------------------------------------------------------------

    async def reached(self, stored: Entry) -> None:
        """Tick a stored entry off. Parks the caller if it is the last."""
        self._quiet_s = 0
        self._progress = max(self._progress, seen_by(stored))
        self.missing.pop((stored.kind, stored.path), None)
        # The job may have been cut off in its patch's first step. Only the next step shows whether it is blocked.
        precedes_patch = any(patch.replaced_steps and patch.index > stored.index for patch in self._unasked_patches())
        if not self.missing and not precedes_patch:
            await self.park()

    async def pass_new(self, entry: Entry) -> None:
        """Return if the handler may continue after a new step or operation. Otherwise park the caller."""
        request = _Request(entry, self.site())
        self._repeated.update(_labels_if_repeated(entry))
        # Beside other tasks, it may be an old step that was running. Those tasks then reach all stored entries.
        may_be_old = not self._job.was_suspended and not all(stored.is_sequential for stored in self._ahead()[:1])
        while may_be_old and self._quiet_s < self._patience_s() and not self.is_interrupted():
            await asyncio.wait([self._has_ended], timeout=TICK_S)
        if self.is_interrupted() or entry.kind not in ("step", "note") or not self._may_pass():
            self._obstacle = self._obstacle or request
            await self.park()
        self.passed.append(request)

    def _may_pass(self) -> bool:
        """Return whether the code after a new step has run before, even if the step replaces a stored one."""
        ahead = [entry for entry in self._ahead() if entry.has_ended and not self._follows_rerun(entry)]
        # A journal without ``seen`` has no failures either, so it may be an old step that has failed.
        if not ahead or not ahead[0].seen:
            return False
        # A real replay of a cancelled job also ends at a new step.
        if self._job.is_cleaning_up or len(self.passed) > len(self.missing) + MAX_ADDED_STEPS:
            return False
        if self._job.was_suspended and any(map(_is_open_wait, self.missing.values())):
            return True
        unexplained = sum(seen_by(request.entry) >= self._progress for request in self.passed)
        return unexplained < len(ahead) and ahead[unexplained].index <= self.horizon

    def _ahead(self) -> list[Entry]:
        """Return the missing entries that the handler has not got past."""
        return [entry for entry in self.missing.values() if not entry.outcome or entry.index > self._progress]

    # -- findings ----------------------------------------------------------------------------------------------

    def _verdicts(self, *, is_cut_short: bool) -> list[JobFinding]:
        """Return what the missing and the new entries mean."""
        # Unless the job was suspended, a step without an entry may simply have been running.
        is_obstacle_new = self._job.was_suspended or not all(map(self._follows_rerun, self.missing.values()))
        new = [*self.passed, *([self._obstacle] if self._obstacle and is_obstacle_new else [])]
        missing = [stored for stored in self.missing.values() if new or _matters_if_removed(stored)]
        if not missing:
            added = (JobFinding("note", "added", f"{label_of(entry)} is new", site) for entry, site in new)
            return [*added, *self._after_stand_in]
        if is_cut_short and missing[0] in self._ahead():
            return []
        findings = self._added_or_renamed(new, missing) if new else self._skipped(missing)
        # A patch that was decided before the first missing entry explains why this code takes another branch.
        patch = next((stored for stored in self._unasked_patches() if stored.index < missing[0].index), None)
        if patch is not None and findings[0].level == "error":
            text = f"{findings[0].text}. The job has taken the new branch of {label_of(patch)}, which this code lacks"
            findings[0] = findings[0]._replace(text=text, is_rollback=True)
        return findings

    def _unasked_patches(self) -> Iterable[Entry]:
        return () if self.steps is None else self.steps.control.unasked_patches.values()

    def _skipped(self, missing: list[Entry]) -> list[JobFinding]:
        """Return the findings of a replay that has missing entries, but no new ones."""
        stored, site = label_of(missing[0]), self._parked[-1] if self._parked else None
        if all(map(self._follows_rerun, missing)):
            return [JobFinding("unchecked", "rerun", f"{stored} followed a failure whose step runs again", site)]
        # A step that an earlier deploy added is stored last, although older entries follow it in the code.
        if self.withholds_outcome and missing[0] in self._ahead():
            text = f"the replay ends at the last stored step, without having reached {stored}"
            return [JobFinding("unchecked", "unreached", text, site)]
        return [JobFinding("error", "skipped", f"{stored} is stored, but the handler skips it", site)]

    def _added_or_renamed(self, new: list[_Request], missing: list[Entry]) -> list[JobFinding]:
        """Return the findings of a replay that has both new and missing entries."""
        stored = label_of(missing[0])
        entry, site = next((request for request in new if seen_by(request.entry) >= seen_by(missing[0])), new[-1])
        label = label_of(entry)
        if not missing[0].seen:
            text = f"{label} is new, or else it has failed before: this journal has no failures"
            return [JobFinding("unchecked", "old_journal", text, site)]
        # Every stored step was reached, so no new step can be a renamed one.
        lacks_only_waits = all(unreached.kind in _WAITS for unreached in missing)
        if lacks_only_waits and new[-1].entry.kind not in _WAITS and not self._job.is_cleaning_up:
            text = f"{label} is new, and would run before {stored} or in its place"
            return [JobFinding("note", "before_wait", text, site), *self._after_stand_in]
        if missing[0] in self._ahead():
            text = f"{label} is new, and the check can't tell whether it replaces {stored}, which is stored"
            return [JobFinding("error", "undecided", text, site)]
        # The handler has gone on to what followed the stored entry.
        return [JobFinding("error", "skipped", f"{stored} is stored but skipped, and {label} would run instead", site)]

    def _judge_arguments(self, finding: JobFinding) -> JobFinding:
        """Return the finding, completed if it is an error about changed arguments. Only now are all names known."""
        labels = self._changed.get((finding.kind, finding.site))
        if labels is None or finding.level != "error":
            return finding
        if repeated := labels & self._repeated:
            text = f"{finding.text}. The name of {min(repeated)} repeats, so it may get another item's outcome"
            return finding._replace(text=text)
        if not self._allows_changed_arguments:
            return finding._replace(text=f"{finding.text}. If the edit is intended, pass --allow-changed-arguments")
        text = f"{min(labels)} has other arguments now, and keeps its stored outcome; strict_replay stops such a job"
        return finding._replace(level="note", text=text)

    def _follows_rerun(self, entry: Entry) -> bool:
        """Return whether the entry followed a failure that was reset, so that unchanged code may not reach it."""
        return any(
            (rerun.index if rerun.replaces is None else rerun.replaces) <= seen_by(entry)
            and entry.index < (rerun.reset_at or rerun.index)
            for rerun in self._reruns
        )

    @override
    def warn(self, kind: WarningKind, name: str, site: Site | None = None, *, log_name: str = "") -> None:
        """Turn a warning of the audit into a finding. Each kind is reported once for each source line."""
        site, kind_name, text = site or self.site(), kind.name.lower(), kind.about(name, "").text
        level: Level = "error" if kind in _BREAKING else "note"
        if kind in _CHANGED_ARGUMENTS:
            self._changed.setdefault((kind_name, site), set()).add(name)
        if self.is_interrupted() or any((finding.kind, finding.site) == (kind_name, site) for finding in self.findings):
            return
        if any(stored.text.startswith(text) for stored in self._job.warnings):  # its line may have moved
            self.findings.append(JobFinding("note", kind_name, f"the job already has this warning: {text}", site))
        elif self.passed:
            text += f". The cause may be the result of {label_of(self.passed[-1].entry)}, which is new"
            self._after_stand_in.append(JobFinding(level, kind_name, text, site))
        else:
            self.findings.append(JobFinding(level, kind_name, text, site))


class _DrySteps(StepRunner):
    """Lets a step or a wait continue only with a stored outcome or a stand-in."""

    attempt: DryRun

    def __init__(self, attempt: DryRun, journal: Journal, *arguments: Any) -> None:
        super().__init__(attempt, journal, *arguments)
        self.control.identities = _DryIdentities(journal, attempt)
        self.root.inside = self.control.order, self.control.identities

    @override
    async def begin(
        self, scope: Scope, kind: EntryKind, name: str, function: Callable[[], Any] | None = None
    ) -> tuple[Entry, Entry]:
        entry, stored = await super().begin(scope, kind, name, function)
        run = self.attempt
        would_run = kind == "step" and not (stored and stored.has_ended)
        if would_run:
            self.control.wanted_steps.add(name)
        if replaced := self.control.replaced_step:
            text = f"{replaced}, so this code would block the job rather than run that step"
            run.stop(JobFinding("error", "blocked", text, run.site(), is_rollback=True))
            await run.park()
        if would_run and self.journal.entries.names_in(entry.path):
            text = f"{label_of(entry)} is unfinished, and the steps inside it can't be replayed without running it"
            run.findings.append(JobFinding("unchecked", "inner_steps", text, run.site()))
            stored = stored or entry
        if stored is None:
            await run.pass_new(entry)
            return entry, _NEW
        try:
            self._load_values(stored)
        except SerializationError as error:  # reported here, since the handler might catch it
            run.stop(JobFinding("error", "unreadable", f"a value no longer loads: {error}", run.site()))
            await run.park()
        await run.reached(stored)
        if not stored.has_ended:
            await run.park()
        return entry, stored

    def _load_values(self, stored: Entry) -> None:
        """Decode the entry's outcome, or all signals of its name, which the handler may not get to see."""
        name, count = stored.path[-1]
        if stored.has_output:
            result, error, _ = self.outcomes.decode(stored, self.journal.body_of(stored))
            if stored.kind == "result" and error is None:
                self.codec.decode(result, response=True)
        elif stored.kind == "signal" and not count and self.journal.mailbox is not None:
            for signal in (sent for sent in self.journal.mailbox.signals if sent.name == name):
                self.codec.decode(signal.value, response=True)

    @override
    async def has_replayed(self, scope: Scope, stored: Entry) -> bool:
        # A job that was suspended has acted on all of its outcomes.
        is_last = stored.index > self.attempt.horizon and not self.journal.job.was_suspended
        self.attempt.withholds_outcome |= is_last
        if not await super().has_replayed(scope, stored) or is_last:
            await self.attempt.park()
        return True

    @override
    def outcome_of(self, scope: Scope, stored: Entry) -> Any:
        return self.attempt.stand_in if stored is _NEW else super().outcome_of(scope, stored)

    @override
    async def admit(self, scope: Scope, entry: Entry, task: asyncio.Task[Any] | None) -> None:
        """Refuse to run a step's function, should a change of ``StepRunner`` ever lead here."""
        await self.attempt.park()


class _DryIdentities(Identities):
    """Reports the submits and signals without ids, which don't pass through ``StepRunner.begin``."""

    def __init__(self, journal: Journal, run: DryRun) -> None:
        super().__init__(journal, (), run.running.task, run.warn)
        self._run = run

    @override
    async def claim_operation(self, entry: Entry, name: str) -> Entry | None:
        stored = await super().claim_operation(entry, name)
        if stored is not None:
            if stored.arguments != entry.arguments:  # the replay may be stopped before it compares them
                self._run.warn(WarningKind.OTHER_MESSAGE, name)
            await self._run.reached(stored)
        elif self._journal.job.has_operations:  # else the journal may just not have recorded it
            await self._run.pass_new(entry)
        return stored


_NEW = Entry("step", (("", 0),), 0, outcome="done", index=-1)
"""The placeholder for the stored entry that a new step lacks."""


def _labels_if_repeated(entry: Entry) -> list[str]:
    """Return the labels of the entry and of the first one with its name, or nothing if it is that first one."""
    name, count = entry.path[0]
    return [label_of(entry), label_of(replace(entry, path=((name, 0),)))] if count else []


def _is_open_wait(entry: Entry) -> bool:
    return entry.kind in _WAITS and not entry.outcome


def _matters_if_removed(entry: Entry) -> bool:
    """Return False for a finished wait or a failed step, which a deploy may delete without a warning."""
    return not entry.has_ended or (entry.kind in ("step", "note") and entry.outcome == "done")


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
