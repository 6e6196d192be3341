"""Chooses the runs of a crash test, judges their outcomes, and keeps track of what they leave unproven.

A dead worker leaves only its writes and its external effects behind. Two awaits with neither between them are therefore
the same place, and a scenario has a few dozen *points*: before and after each write, and after each effect. Runs with
fewer and earlier faults come first, so the first failure is the simplest, and needs no shrinking.

Effects, writes of steps and other writes are numbered separately. How many other writes there are depends on timing,
since a job may start without being queued, and a short wait is not suspended. That must not shift the other points.

An application also writes to its own database, which no test observes. So a *cut* kills the worker just before or after
an effect, and skips the synchronous lines that follow. If the effect has ``apply``, as in ``cut@after-apply-1``, those
lines are the application's. Otherwise, as in ``cut@after-effect-1``, they may be a correct fake's, so a finding is only
a warning. Runs with cuts come last, so that whatever they leave behind in the process can't fail another run.
"""

from __future__ import annotations

import random
import re
from collections.abc import Iterator, Sequence
from itertools import product

from zmqagents.testing.outcomes import Comparison, masked
from zmqagents.testing.run import CrashRun, CrashSubject, has_cut
from zmqagents.testing.timeline import advice_for, describe

CONFIRMATIONS = 2  # further undisturbed runs, before a difference is blamed on the crash
_INCONCLUSIVE_CUTS = ("cut@before-effect", "cut@after-effect")  # the lines that they skip may be a fake's


class Search:
    """Looks for the simplest schedule of faults that changes a scenario's outcome, and raises AssertionError for it."""

    _baseline: CrashRun
    _comparison: Comparison

    def __init__(self, subject: CrashSubject, ignore: Sequence[str]) -> None:
        self._subject = subject
        self._ignore = ignore
        self._crashed_runs = 0
        self._unreached: list[str] = []
        self._gaps: list[str] = []
        self._has_inconclusive_finding = False
        self.job_warnings: dict[str, str] = {}
        """The warnings that jobs got in any run, by their text without random ids."""

    async def explore(self, faults: int, max_runs: int, seed: int) -> None:
        """Try each single fault, then each fault after each of those, and so on."""
        __tracebackhide__ = True
        untried = await self._play_baseline()
        for with_cuts, count in product((False, True), range(1, faults + 1)):
            schedules = [
                candidate for candidate in untried if (has_cut(candidate), len(candidate)) == (with_cuts, count)
            ]
            if (total := len(schedules)) > max_runs:  # cuts have a sample of their own, so they displace no other run
                kind = f"faults={count}" + " that raise in effect()" * with_cuts
                self._gaps.append(f"only {max_runs} of {total} runs with {kind} were tried: raise max_runs")
                schedules = [schedules[index] for index in sorted(random.Random(seed).sample(range(total), max_runs))]
            for schedule in schedules:
                untried += await self._try(schedule)

    async def repeat(self, only: str) -> None:
        """Try the one schedule that a report has named."""
        __tracebackhide__ = True
        await self._play_baseline()
        await self._try(tuple(only.split()))
        if self._unreached:
            raise ValueError(f"only={only!r} was not reached. A first fault is one of {self._baseline.next_faults}")
        self._gaps.append(f"only one run was tried: remove only={only!r} to try all")

    async def _play_baseline(self) -> list[tuple[str, ...]]:
        """Play the undisturbed run, and return the schedules with one fault."""
        __tracebackhide__ = True
        self._baseline = await self._play(CrashRun(self._subject, ()))
        self._comparison = Comparison(self._baseline.snapshot, self._ignore)
        if not self._baseline.next_faults:
            raise AssertionError(
                "there is no crash to try: the worker stored nothing, and no fake called effect(). The scenario must"
                " give work to an agent type that setup registers, and reach delayed work with cluster.advance()"
            )
        return [(fault,) for fault in self._baseline.next_faults]

    async def _try(self, schedule: tuple[str, ...]) -> list[tuple[str, ...]]:
        """Play and judge a schedule, and return the schedules that have one more fault."""
        __tracebackhide__ = True
        is_inconclusive = any(fault.startswith(_INCONCLUSIVE_CUTS) for fault in schedule)
        if is_inconclusive and self._has_inconclusive_finding:
            return []
        run = CrashRun(self._subject, schedule)
        try:
            await self._play(run)
            if self._subject.check is None and not run.has_outlived_cut:
                await self._compare(run)
        except Exception as error:  # also that of an undisturbed run, which the cut may have spoiled
            if not (is_inconclusive or run.has_outlived_cut):
                raise
            if not run.has_outlived_cut:
                self._has_inconclusive_finding = True
                self._gaps.append(
                    f"{error}\n\nThis is only a warning, since the kill may have skipped lines of your fake. Pass those"
                    " as effect(..., apply=lambda: ...), or apply=lambda: None if there are none. The test then passes"
                    " or fails."
                )
        if run.has_outlived_cut:
            self._gaps.append(
                "some kills were not judged, since the killed code caught the CancelledError of effect() and went on."
                " Replace the bare except with `except Exception`"
            )
            return []
        if run.pending:
            self._unreached.append(" ".join(schedule))
        else:
            self._crashed_runs += 1
        return [(*schedule, fault) for fault in run.next_faults]

    async def _compare(self, run: CrashRun) -> None:
        __tracebackhide__ = True
        for _ in range(CONFIRMATIONS):
            if not self._comparison.differences(run.snapshot):
                return
            # Only a run that comes after this one reveals a value that changes slowly, such as the time in seconds.
            control = await self._play(CrashRun(self._subject, ()))
            self._comparison.learn(control.snapshot)
            if found := self._comparison.differences(control.snapshot):
                raise control.failure(
                    f"the outcome varies even without a crash: {describe(found)}",
                    "Reset your fakes and module variables at the start of the scenario. If several outcomes are"
                    " correct, pass check= with your own assertions.",
                )
        if found := self._comparison.differences(run.snapshot):
            raise run.failure(describe(found), advice_for(found))

    async def _play(self, run: CrashRun) -> CrashRun:
        __tracebackhide__ = True
        await run.play()
        self.job_warnings |= {masked(text): text for text in run.job_warnings}
        return run

    def gaps(self) -> Iterator[str]:
        """Yield a warning for each thing that the search has left unproven, with the way to close or accept the gap."""
        yield from dict.fromkeys(self._gaps)
        if {"effects", "no_effects"}.isdisjoint(self._ignore) and not self._baseline.snapshot["effects"]:
            yield (
                "no fake called effect(), so a repeated or lost external action would go unnoticed. If the scenario has"
                " none, pass ignore=['no_effects']; an effect after a crash then still fails the test"
            )
        if all(fault.startswith(("kill@after-effect", "stop", "cut")) for fault in self._baseline.next_faults):
            yield "the worker stored nothing, so no recovery was tested: submit a job, or use a persisted agent"
        if missed := [
            faults for faults in self._unreached if re.search("effect|apply", faults) and not _depends_on_timing(faults)
        ]:
            yield f"{missed} were not tried, since those runs had fewer effects: does the scenario reset its fakes?"
        if paths := sorted({re.sub(r"\[\d+](?=\[)", "[*]", path) for path in self._comparison.varying}):
            yield (
                "some values vary even without a crash, so only their form was compared. Make them repeatable, or pass"
                f" ignore={[*self._ignore, *paths]}"
            )

    def summary(self) -> str:
        """Return one line that says what was tried."""
        outcome = self._baseline.outcome
        parts = [
            f"{self._crashed_runs} runs with crashes",
            f"effects: {', '.join(self._baseline.snapshot['effects']) or 'none'}",
            self._ignore and f"ignored: {', '.join(self._ignore)}",
            self._baseline.has_conversations and "conversations: history only",
            self._unreached and f"{len(self._unreached)} more had no crash, since timing varies the number of writes",
            outcome.failures and f"failed without a crash too: {outcome.failures}",
        ]
        return "; ".join(str(part) for part in parts if part)


def _depends_on_timing(schedule: str) -> bool:
    """Return whether a correct scenario may or may not reach the last fault of this schedule."""
    *earlier, _ = schedule.split()
    # The number of other writes varies, so a fault at one of those may come after the last effect.
    has_other_write = "write" in schedule
    # A stop races with the end of the running step. If the step wins, the next worker has nothing to repeat.
    follows_stop = any(fault.startswith("stop") for fault in earlier)
    return has_other_write or follows_stop
