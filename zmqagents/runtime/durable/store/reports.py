"""Reports how an agent's work has ended to its *reporter*, an agent whose type is named after that agent's.

A report is a one-time reminder, stored in the transaction that it reports. So it is neither lost nor early, whichever
process ends a job, and also if the job's handler never ran. Conversations use this for ``publish_to``.

*Rejected:* publishing from the handler. Such an event is sent before the commit, and the handler doesn't see a
cancellation in the queue, or its own last crash.
"""

from __future__ import annotations

import json
import re
import zlib
from dataclasses import dataclass, field
from typing import Any

import msgspec

from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.durable.core.message import Body, DurableMessage, Kind, RetryPolicy, encode
from zmqagents.runtime.schema import key_of
from zmqagents.runtime.serialization import json_text
from zmqagents.runtime.serialization.content_types import JSON
from zmqagents.runtime.serialization.tagged.compiler import simplified

REPORTERS = 16  # per type; they stay in memory, so agents share them
TURN_ENDED = "TurnEnded"
"""The class of what a reporter passes on: as an event for ``publish_to``, and a reminder for ``on_turn_ended``."""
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


class _NamedUser(msgspec.Struct):
    id: str


class Reported(msgspec.Struct):
    """The members of an ``OutcomeReport`` or a ``TurnEnded`` that say whom it is about."""

    agent: str = ""
    name: str = ""
    conversation: str = ""
    user: _NamedUser | None = None

    @property
    def key(self) -> str:
        """The conversation's key."""
        return self.conversation or self.agent.partition("/")[2]

    def is_about(self, agent: AgentKey) -> bool:
        """Return whether this agent holds the conversation. ``conversations/turn.py`` derives its type."""
        agent_type = re.sub(r"[^\w.-]", "_", self.name)
        return agent in (self.agent, f"{agent_type}/{self.key}", f"{agent_type}.conversations/{self.key}")


def reported_in(message: DurableMessage, body: Body) -> Reported | None:
    """Return whom a message is about, if it is a reporter's reminder or event.

    The payload says so, and the record has no mark.
    """
    is_reporters = message.kind is Kind.EVENT or agent_type_of(message.agent).endswith(reporter_type(""))
    if not (is_reporters and message.type_name in (TURN_ENDED, OutcomeReport.__name__)):
        return None
    try:  # only Python's parser takes a lone surrogate
        reported = msgspec.convert(json.loads(simplified(*body.message[1:])[1]), Reported)
    except ValueError, msgspec.ValidationError:  # an application's class with the same name
        return None
    # Such a class may also have these members, with a text that is unfit for a key.
    if body.event is None or reported.key == body.event.topic_source:
        return reported
    return None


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
    return key_of(reporter_of(job.agent), Kind.REMINDER, report_name(job))


def reminder_of(report: OutcomeReport, name: str, trace: dict[str, str] | None, now_us: int) -> DurableMessage:
    """Return the reminder that delivers a report at once."""
    payload = json_text.encode_record({name: value for name, value in vars(report).items() if value is not None})
    return DurableMessage(
        Kind.REMINDER,
        reporter_of(report.agent),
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


def reporter_of(agent: AgentKey) -> AgentKey:
    """Return the agent's reporter."""
    return f"{reporter_type(agent_type_of(agent))}/{zlib.crc32(agent.encode()) % REPORTERS}"
