"""Drives one job through the table of its life cycle, with every event that its phase allows."""

from __future__ import annotations

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant, precondition, rule

from tests.property.machines import Machine, assert_seen, walk
from zmqagents.runtime.dispatch.failures import Cause
from zmqagents.runtime.durable.core import transitions as t
from zmqagents.runtime.durable.core.entries import Entry, with_entries
from zmqagents.runtime.durable.core.life_cycle import TABLE, IllegalTransitionError, allows, apply
from zmqagents.runtime.durable.core.message import (
    NEVER_MS,
    Difference,
    DurableMessage,
    JobPhase,
    Kind,
    RetryPolicy,
    Wait,
    decode_header,
    encode_header,
)

NOW_MS = 1_000_000
OWN_CAUSES = (Cause.RAISED, Cause.CANCELLED)
OUTAGES = (Cause.OUTAGE, Cause.LOST_PEER)
CAUSES_BEFORE_THE_START = (Cause.REFUSED, Cause.DROPPED, Cause.UNREADABLE)
OTHER_CAUSES = (Cause.NOT_ACTIVATED, Cause.LOST_COMMIT, Cause.UNSTORABLE)
EXCUSED = (t.Interrupted, t.Suspended, t.Postponed, t.SignalMissed)
DIFFERENCE = Difference("arguments", "step 'pay' has other arguments")
FOLLOWERS = {(phase, event): targets or {phase} for event, phases, targets in TABLE for phase in phases}


def new_job(attempts):
    return DurableMessage(Kind.JOB, "shop/1", "order", "Order", 1_000 * NOW_MS, NOW_MS, retry=RetryPolicy(attempts))


def events_for(job, now_ms):
    """Variants of every event, also of those that the table forbids now."""
    signal = Wait("signal", "go", now_ms)
    causes = (*OWN_CAUSES, *OUTAGES, *OTHER_CAUSES) if job.is_running else CAUSES_BEFORE_THE_START
    return [
        t.AttemptStarted(bytes([job.starts % 256])),
        t.JournalWritten((), is_closing=False, has_progressed=True),
        t.JournalWritten((signal,), is_closing=False),
        t.JournalWritten((), is_closing=True),
        *(t.Failed(cause, "error", {"builtins.Exception"}) for cause in causes),
        t.Succeeded(b"result"),
        t.Crashed(b"survivor"),
        t.GivenUp("reason"),
        t.Suspended([signal]),
        t.Suspended([Wait("job", "child", now_ms)]),
        t.Postponed(60_000),
        t.Rechecked(is_parent=True),
        t.NoCapableHost(None, now_ms + 86_400_000),
        t.NoCapableHost(None, now_ms),
        t.Stopped(DIFFERENCE),
        t.Stopped(DIFFERENCE, is_turn=True),
        t.Resumed(changed="keep"),
        t.CalleeAbsent("payments", NEVER_MS),
        t.CalleeAbsent("payments", 0),
        t.CleanedUp(),
        t.CleanedUp(missed="step 'pay'"),
        t.Retained(NEVER_MS),
        t.Redone(now_ms, None, b"message"),
        *(event() for event in (t.SignalMissed, t.Interrupted, t.Woken, t.Unblocked, t.Resumed, t.Retried)),
        *(event() for event in (t.CancelRequested, t.CancellationSeen, t.CleanupMissed)),
    ]


class JobLife(Machine):
    @initialize(attempts=st.integers(1, 3))
    def submit(self, attempts):
        self.now_ms = NOW_MS
        self.before = self.job = new_job(attempts)
        self.event = None

    @precondition(lambda self: allows(self.job, t.AttemptStarted))
    @rule()
    def start(self):
        """Most events need a running job, and ``happen`` alone seldom starts one."""
        self.take(t.AttemptStarted(b"runner"), 0.0)

    @rule(data=st.data(), pause_ms=st.integers(1, 5_000), jitter=st.floats(0, 1))
    def happen(self, data, pause_ms, jitter):
        self.now_ms += pause_ms
        allowed = [event for event in events_for(self.job, self.now_ms) if allows(self.job, type(event))]
        self.take(data.draw(st.sampled_from(allowed)), jitter)

    def take(self, event, jitter):
        self.before, self.event = self.job, event
        transition = apply(self.job, self.event, now_ms=self.now_ms, jitter=jitter)
        self.job = transition.message
        self.seen[type(self.event)] += 1
        assert transition.keeps_changes == isinstance(self.event, t.Succeeded)

    @precondition(lambda self: self.job.is_running)
    @rule(kind=st.sampled_from(["step", "signal"]))
    def store_an_entry(self, kind):
        entry = Entry(kind, (("name", self.job.entries),), self.now_ms, outcome="done", index=self.job.entries)
        self.before = self.job = with_entries(self.job, [entry], (), has_cleaned_up=False, has_approvals=False)
        self.event = None

    @invariant()
    def phase_is_one_that_the_table_lists(self):
        assert self.event is None or self.job.phase in FOLLOWERS[self.before.phase, type(self.event)]

    @invariant()
    def outcome_changes_only_by_retry_or_resume(self):
        if self.before.has_outcome and not isinstance(self.event, (t.Retried, t.Resumed, t.Redone)):
            assert self.job.status == self.before.status

    @invariant()
    def success_is_final_unless_redone(self):
        if self.before.phase is JobPhase.SUCCEEDED and not isinstance(self.event, t.Redone):
            assert self.job.phase is JobPhase.SUCCEEDED

    @invariant()
    def outage_or_wait_uses_no_attempt(self):
        is_outage = isinstance(self.event, t.Failed) and self.event.cause in OUTAGES
        if is_outage or isinstance(self.event, EXCUSED):
            assert (self.job.attempts, self.job.failures) == (self.before.attempts - 1, self.before.failures)
            assert self.job.is_pending

    @invariant()
    def stopped_job_uses_no_attempt_and_never_expires(self):
        if self.event == t.Stopped(DIFFERENCE):
            assert (self.job.attempts, self.job.failures) == (self.before.attempts - 1, self.before.failures)
            assert (self.job.is_stopped, self.job.blocked.until_ms) == (True, NEVER_MS)

    @invariant()
    def decision_is_stored_only_with_its_difference(self):
        assert self.job.difference is not None or not self.job.changed

    @invariant()
    def journal_and_signals_outlive_all_but_a_retry(self):
        before, job = self.before, self.job
        assert job.has_steps >= before.has_steps
        if isinstance(self.event, t.Retried):
            assert job.entries == (before.entries if before.first_outcome is None else before.first_outcome)
        elif isinstance(self.event, t.Redone):  # its journal gets gaps
            assert job.entries == before.entries
        else:  # signals are valid for one ``planned_ms``
            assert (job.entries, job.planned_ms) == (before.entries, before.planned_ms)

    @invariant()
    def job_that_may_run_again_is_not_purged_at_once(self):
        if self.before.is_pending and not self.job.is_pending:
            assert self.job.due_ms >= self.now_ms + self.job.retention_ms

    @invariant()
    def cancelled_job_with_steps_cleans_up(self):
        if isinstance(self.event, t.CancelRequested):
            assert self.job.is_cleaning_up == (self.before.has_steps or self.before.is_cleaning_up)

    @invariant()
    def phase_survives_the_store(self):
        assert decode_header(encode_header(self.job)).phase is self.job.phase


def test_job_keeps_its_invariants_through_any_events():
    seen = walk(JobLife, examples=160, steps=40)
    assert_seen(seen, [t.AttemptStarted, t.Failed, t.Suspended, t.Succeeded, t.CancelRequested, t.Retried, t.Stopped])


@pytest.fixture(scope="module")
def explored():
    """Every kind of job that events can make, and the edges between their phases."""
    step = Entry("step", (("pay", 0),), NOW_MS, outcome="done")
    plain = new_job(attempts=2)
    pending = [(plain, NOW_MS), (with_entries(plain, [step], (), has_cleaned_up=False, has_approvals=False), NOW_MS)]
    jobs, edges = {}, set()
    while pending:
        job, now_ms = pending.pop()
        kind = job.phase, job.has_steps, job.is_closing, min(job.failures, 1), job.crashes
        if kind not in jobs:
            jobs[kind] = job
            for event in events_for(job, now_ms + 1):
                if allows(job, type(event)):
                    after = apply(job, event, now_ms=now_ms + 1).message
                    edges.add((job.phase, type(event), after.phase))
                    pending.append((after, now_ms + 1))
    return jobs.values(), edges


def test_table_lists_exactly_the_phases_that_each_row_leads_to(explored):
    _, edges = explored
    for event, phases, targets in TABLE:
        reached = {after for before, one, after in edges if one is event and before in phases}
        assert reached == (targets or phases), event


def test_empty_cell_raises(explored):
    jobs, _ = explored
    assert {job.phase for job in jobs} == set(JobPhase)
    for job in jobs:
        for event in events_for(job, NOW_MS):
            if (job.phase, type(event)) not in FOLLOWERS:
                with pytest.raises(IllegalTransitionError, match=job.phase.name):
                    apply(job, event, now_ms=NOW_MS)


def test_every_event_has_a_row_and_no_cell_has_two():
    assert {event for event, _, _ in TABLE} == set(t.JobEvent.__subclasses__())
    assert len(FOLLOWERS) == sum(len(phases) for _, phases, _ in TABLE)
