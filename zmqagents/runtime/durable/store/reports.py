"""Reports how an agent's work has ended to its *reporter*, an agent whose type is named after that agent's.

A report is a one-time reminder, stored in the transaction that it reports. So it is neither lost nor early, whichever
process ends a job, and also if the job's handler never ran. Conversations use this for ``publish_to``.

*Rejected:* publishing from the handler. Such an event is sent before the commit, and the handler doesn't see a
cancellation in the queue, or its own last crash.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass, field
from typing import Any

from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.durable.core.message import Body, DurableMessage, Kind, RetryPolicy, encode
from zmqagents.runtime.schema import key_of
from zmqagents.runtime.serialization import json_text
from zmqagents.runtime.serialization.content_types import JSON

REPORTERS = 16  # per type; they stay in memory, so agents share them
_RETRY = RetryPolicy(attempts=8)


@dataclass
class OutcomeReport:
    """The message that a reporter gets. Its handler runs as the user of the reported work."""

    agent: str
    id: str
    outcome: str
    details: list[Any] = field(default_factory=list)
    refusal: str | None = None
    """What has refused work that counts as succeeded. It is stored only if it is set."""


def reporter_type(agent_type: str) -> str:
    """Return the type whose registration enables the reports of this one."""
    return f"{agent_type}.outcome-reporter"


def has_ended_badly(job: DurableMessage) -> bool:
    """Return whether this is a job that has finally failed, or is cancelled and has cleaned up."""
    return job.kind is Kind.JOB and job.state in ("failed", "cancelled")


def report_name(job: DurableMessage) -> str:
    """Return the name of the reminder that reports the job's end. A retried job may end several times."""
    return f"{zlib.crc32(job.key.encode()):x}-{job.created_us:x}-{job.starts}-{job.changed_ms:x}"


def report_key(job: DurableMessage) -> str:
    """Return the key of the reminder that reports the job's end."""
    return key_of(_reporter_of(job.agent), Kind.REMINDER, report_name(job))


def reminder_of(report: OutcomeReport, name: str, trace: dict[str, str] | None, now_us: int) -> DurableMessage:
    """Return the reminder that delivers a report at once."""
    payload = json_text.encode({name: value for name, value in vars(report).items() if value is not None})
    return DurableMessage(
        Kind.REMINDER,
        _reporter_of(report.agent),
        name,
        OutcomeReport.__name__,
        created_us=now_us,
        due_ms=now_us // 1_000,
        size_bytes=len(payload),
        retry=_RETRY,
        retention_ms=0,
        planned_ms=now_us // 1_000,
        body=encode(Body((OutcomeReport.__name__, JSON, payload), trace=trace)),
    )


def _reporter_of(agent: AgentKey) -> AgentKey:
    return f"{reporter_type(agent_type_of(agent))}/{zlib.crc32(agent.encode()) % REPORTERS}"
