"""What follows a failure. Stored records hold the counts, so these numbers are fixed."""

import re
from pathlib import Path

import pytest
from autogen_core.exceptions import MessageDroppedException
from msgspec.structs import replace

from tests.support import phases
from zmqagents.errors import StateVersionError
from zmqagents.runtime.dispatch.delivery import Status, UnhandledError, cause_of
from zmqagents.runtime.dispatch.failures import Action, Cause, History, RetryLimits, Work, decide
from zmqagents.runtime.durable.core import transitions as t
from zmqagents.runtime.durable.core.message import DurableMessage, Kind, RetryPolicy, Wait

NOW_MS = 1_000_000
JOB = DurableMessage(Kind.JOB, "worker/a", "id", "Work", 5_000, 5)
REMINDER = replace(JOB, kind=Kind.REMINDER)
THREE_ATTEMPTS = RetryPolicy(3, ("builtins.OSError",), 100, 150)


def fate_of(message, fail):
    """Fail every attempt. Each pause in ms, or None where the message retains its place; then how it ends."""
    fate = []
    for number in range(60):
        before = phases.started(message, NOW_MS, bytes([number]))
        message = fail(before)
        if not message.is_pending:
            return [*fate, "dead letter" if message.dead else message.state]
        fate.append(None if message.due_ms == before.due_ms else message.due_ms - NOW_MS)
        message = replace(message, due_ms=5)
    return fate


def raising(name, jitter=0.0):
    return lambda message: phases.after(message, t.Failed(Cause.RAISED, "error", {name}), now_ms=NOW_MS, jitter=jitter)


def failing(cause):
    return lambda message: phases.after(message, t.Failed(cause, "error"), now_ms=NOW_MS)


OUTAGE_PAUSES = [None, 1_000, 2_000, 4_000, 8_000, *[16_000] * 55]


@pytest.mark.parametrize(
    ("message", "fail", "fate"),
    [
        (JOB, raising("builtins.Exception"), ["failed"]),
        (REMINDER, raising("builtins.Exception"), ["dead letter"]),
        (replace(JOB, retry=THREE_ATTEMPTS), raising("builtins.OSError"), [100, 150, "failed"]),
        (replace(JOB, retry=THREE_ATTEMPTS), raising("builtins.OSError", 1.0), [125, 188, "failed"]),
        (replace(JOB, retry=THREE_ATTEMPTS), raising("builtins.KeyError"), ["failed"]),
        (replace(REMINDER, retry=THREE_ATTEMPTS), raising("builtins.OSError"), [100, 150, "dead letter"]),
        (replace(REMINDER, every_ms=7, planned_ms=NOW_MS), raising("builtins.Exception"), [*range(7, 421, 7)]),
        (JOB, failing(Cause.OUTAGE), OUTAGE_PAUSES),
        (JOB, failing(Cause.LOST_PEER), [*OUTAGE_PAUSES[:49], "dead letter"]),
        (JOB, failing(Cause.LOST_COMMIT), [*[None] * 7, "dead letter"]),
        (JOB, failing(Cause.NOT_ACTIVATED), [*(1_000 << n for n in range(7)), "dead letter"]),
        (JOB, lambda job: phases.after(job, t.Crashed(b"survivor"), now_ms=NOW_MS), [None, None, "dead letter"]),
        (
            replace(JOB, group_size=2),
            lambda job: phases.after(job, t.Crashed(b"survivor"), now_ms=NOW_MS),
            [*[None] * 49, "dead letter"],
        ),
        (JOB, lambda job: phases.after(job, t.NoCapableHost(None, NOW_MS + 9), now_ms=NOW_MS), [9] * 60),
        (JOB, lambda job: phases.after(job, t.NoCapableHost(None, NOW_MS), now_ms=NOW_MS), ["dead letter"]),
    ],
)
def test_durable_message_that_keeps_failing_has_its_fate(message, fail, fate):
    assert fate_of(message, fail) == fate


@pytest.mark.parametrize(
    ("work", "cause", "pauses_ms", "last"),
    [
        (Work.STORED_EVENT, Cause.RAISED, [500, 1_000, 2_000, 4_000], Action.DEAD_LETTER),
        (Work.STORED_EVENT, Cause.OUTAGE, [500, 500, 1_000, 2_000, 4_000], Action.WAIT),
        (Work.INBOX_EVENT, Cause.NOT_ACTIVATED, [100, 200, 400, 800, 1_600, 3_200], Action.FAIL),
        (Work.INBOX_EVENT, Cause.LOST_COMMIT, [None, 100, 200, 400, 800, 1_600, 3_200], Action.FAIL),
        (Work.INBOX_EVENT, Cause.OUTAGE, [None, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 16_000], Action.WAIT),
    ],
)
def test_event_that_keeps_failing_backs_off(work, cause, pauses_ms, last):
    *retries, final = (decide(work, cause, History(earlier)) for earlier in range(len(pauses_ms) + 1))
    assert ([retry.pause_ms for retry in retries], final.action) == (pauses_ms, last)


@pytest.mark.parametrize(("age_ms", "pause_ms"), [(1_000, 500), (20_000, 5_000), (3_600_000, 15_000)])
def test_stored_event_backs_off_by_its_age_during_an_outage(age_ms, pause_ms):
    assert decide(Work.STORED_EVENT, Cause.OUTAGE, History(age_ms=age_ms)).pause_ms == pause_ms


NEWER_STATE = StateVersionError("too new")


@pytest.mark.parametrize(
    ("status", "error", "options", "cause"),
    [
        (Status.STORE_FAILED, NEWER_STATE, {}, Cause.NO_CAPABLE_HOST),
        (Status.STORE_FAILED, NEWER_STATE, {"can_block": False}, Cause.LOST_COMMIT),
        (Status.RAISED, NEWER_STATE, {}, Cause.RAISED),
        (Status.REFUSED, UnhandledError(), {}, Cause.NO_CAPABLE_HOST),
        (Status.REFUSED, MessageDroppedException(), {}, Cause.DROPPED),
        (Status.RAISED, MessageDroppedException(), {}, Cause.RAISED),
        (Status.NOT_ACTIVATED, OSError(), {"outage": Cause.LOST_PEER}, Cause.LOST_PEER),
    ],
)
def test_outcome_has_its_cause(status, error, options, cause):
    assert cause_of(status, error, **options) is cause


def cell_of(work, cause):
    """The action after a first failure, and after very many."""
    policy = RetryLimits(attempts=2)
    try:
        first = decide(work, cause, History(policy=policy)).action
    except LookupError:
        return ""
    losses = 99 if cause in (Cause.LOST_PEER, Cause.CRASH) else 0
    last = decide(work, cause, History(99, losses, losses, is_overdue=True, policy=policy)).action
    return first.value if last is first else f"{first.value}, {last.value}"


def test_architecture_document_has_the_same_table():
    text = (Path(__file__).parents[4] / "ARCHITECTURE.md").read_text(encoding="utf-8")
    section = text.partition("### What follows a failure")[2].partition("\n#")[0]
    rows = re.findall(r"^\| `(\w+)` \|(.*)\|$", section, re.MULTILINE)
    documented = {name: [cell.strip() for cell in cells.split("|")] for name, cells in rows}
    assert documented == {cause.name: [cell_of(work, cause) for work in Work] for cause in Cause}


RUNNING = phases.started(JOB, NOW_MS)
ASLEEP = phases.suspended(JOB, Wait("sleep", "pause", NOW_MS, NOW_MS), NOW_MS)


@pytest.mark.parametrize(
    ("job", "was_interrupted"),
    [
        (JOB, False),
        (phases.after(RUNNING, t.Interrupted(), now_ms=NOW_MS), True),
        (phases.after(RUNNING, t.Crashed(b"b"), now_ms=NOW_MS), True),
        (failing(Cause.OUTAGE)(RUNNING), True),
        (ASLEEP, False),
        (phases.after(ASLEEP, t.Woken(), now_ms=NOW_MS), False),
        (phases.after(phases.started(ASLEEP, NOW_MS + 1), t.Crashed(b"b"), now_ms=NOW_MS + 2), True),
        (failing(Cause.OUTAGE)(replace(RUNNING, outages=1)), False),
        (failing(Cause.NOT_ACTIVATED)(RUNNING), False),
        (phases.after(failing(Cause.RAISED)(RUNNING), t.Retried(), now_ms=NOW_MS + 1), False),
    ],
)
def test_only_a_job_that_lost_its_turn_skips_the_rotation(job, was_interrupted):
    assert job.was_interrupted is was_interrupted
