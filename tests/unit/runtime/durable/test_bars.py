"""The bar against release 0.13.0 changes nothing for this code. tests/compatibility has its effect on that release."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from zmqagents.runtime.durable.core.bars import AWAITS_UPGRADE, barred_header, unbarred
from zmqagents.runtime.durable.core.message import NEVER_MS, Blocked, Difference, DurableMessage, Kind, RetryPolicy
from zmqagents.runtime.durable.store.storage import message_of, record_of

PLAIN = DurableMessage(Kind.JOB, "shop/1", "a", "Order", 1, 5, starts=2, failures=1, changed_ms=3, version=7)
CALLING = replace(PLAIN, retry=RetryPolicy(3), has_effects=True)
DIFFERENCE = Difference("arguments", "step 'quote' differs", 4)
JOBS = {
    "queued": CALLING,
    "without a deadline": replace(CALLING, due_ms=NEVER_MS),
    "cleaning up": replace(CALLING, cleanup="queued"),
    "failed": replace(CALLING, state="failed"),
    "blocked": replace(CALLING, blocked=Blocked(5, 2, needs="bank")),
    "stopped": replace(PLAIN, difference=DIFFERENCE, blocked=Blocked(NEVER_MS, 5), due_ms=NEVER_MS),
    "resumed": replace(PLAIN, difference=DIFFERENCE, changed="keep"),
}


@pytest.mark.parametrize("job", JOBS.values(), ids=JOBS)
def test_job_is_read_as_it_was_stored(job):
    assert message_of(record_of(job)) == job


@pytest.mark.parametrize("job", JOBS.values(), ids=JOBS)
def test_barred_job_has_its_phase_and_outlasts_the_loss_of_new_fields(job):
    rewritten = replace(barred_header(job), has_effects=False, difference=None, changed="")
    assert (rewritten.phase, unbarred(rewritten)) == (job.phase, job)


def test_other_jobs_have_no_bar():
    failed_turn = replace(PLAIN, state="failed", dead=True, difference=DIFFERENCE)
    assert [barred_header(PLAIN), barred_header(failed_turn)] == [PLAIN, failed_turn]


def test_failures_on_the_previous_release_use_up_no_attempts():
    job = unbarred(replace(barred_header(CALLING), failures=40, error="OverflowError"))
    assert (job.failures, job.error) == (1, AWAITS_UPGRADE)


def test_job_that_is_blocked_with_a_deadline_keeps_its_class():
    assert barred_header(JOBS["blocked"]).type_name == "Order"
