"""What follows a failure. Processes of earlier releases count in the same records, so these numbers are fixed."""

import pytest
from msgspec.structs import replace

from zmqagents.runtime.durable.store.message import DurableMessage, Kind, RetryPolicy

NOW_MS = 1_000_000
JOB = DurableMessage(Kind.JOB, "worker/a", "id", "Work", 5_000, 5)
REMINDER = replace(JOB, kind=Kind.REMINDER)
THREE_ATTEMPTS = RetryPolicy(3, ("builtins.OSError",), 100, 150)


def fate_of(message, fail):
    """Fail every attempt. Each pause in ms, or None where the message retains its place; then how it ends."""
    fate = []
    for number in range(60):
        before = message.started(bytes([number]), "host", NOW_MS)
        message = fail(before)
        if not message.is_pending:
            return [*fate, "dead letter" if message.dead else message.state]
        fate.append(None if message.due_ms == before.due_ms else message.due_ms - NOW_MS)
        message = replace(message, due_ms=5)
    return fate


def raising(name, jitter=0.0):
    return lambda message: message.raised({name}, "error", NOW_MS, jitter)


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
        (JOB, lambda job: job.postponed("error", NOW_MS, 0), OUTAGE_PAUSES),
        (JOB, lambda job: job.postponed("error", NOW_MS, 0, lost_peer=True), [*OUTAGE_PAUSES[:49], "dead letter"]),
        (JOB, lambda job: job.commit_lost("error", NOW_MS), [*[None] * 7, "dead letter"]),
        (JOB, lambda job: job.activation_failed("error", NOW_MS, 0), [*(1_000 << n for n in range(7)), "dead letter"]),
        (JOB, lambda job: job.crashed(NOW_MS, b"survivor"), [None, None, "dead letter"]),
        (replace(JOB, group_size=2), lambda job: job.crashed(NOW_MS, b"survivor"), [*[None] * 49, "dead letter"]),
        (JOB, lambda job: job.blocked_by(None, NOW_MS, NOW_MS + 9), [9] * 60),
        (JOB, lambda job: job.blocked_by(None, NOW_MS, NOW_MS), ["dead letter"]),
    ],
)
def test_durable_message_that_keeps_failing_has_its_fate(message, fail, fate):
    assert fate_of(message, fail) == fate
