"""Ends the requests that nobody has answered within the host's ``answer_timeout_s``.

The turn that asks commits a reminder, which repeats from the deadline on, and whatever closes the requests deletes it.
Each time, the conversation takes one of three steps, under its lock:

1. While any turn is unfinished, it waits. That turn may bring an answer which was given in time.
2. If only approvals are open, it stores a turn that declines them, so that the model can tell the user. It does so once
   per message, or a model that asks again would be declined forever.
3. Otherwise it dismisses the requests. That includes those which an answer or the declining turn has failed to close.

An answer and the deadline never both win. An answer counts by the time at which it was stored, and a late one is
refused. An approver's decision bypasses the conversation's lock, so its record is closed by compare-and-set before the
conversation looks for unfinished turns.

The reminder's message is a query with ``deadline_of``. That is its stored form, so it has no class of its own.

*Rejected:* a delayed job instead of the reminder. It would count as an unfinished turn, for pages and for quotas.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, NamedTuple

from autogen_core import AgentId, MessageContext

from zmqagents._platform import environment
from zmqagents.conversations.adapter import Adapter
from zmqagents.conversations.admission import TurnRequest
from zmqagents.conversations.history.phases import Idle
from zmqagents.conversations.history.transcript import Transcript
from zmqagents.conversations.messages import DECLINE, ConversationQuery, InputRequest, TurnInput, load
from zmqagents.errors import InvalidAnswerError
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.runtime.api.current_job import current_run
from zmqagents.runtime.api.jobs import time_of
from zmqagents.runtime.api.serialization import content_types, json_text

REPEAT_MS = 5_000  # for so long, a user can't write after the declining turn has failed


class Deadline(NamedTuple):
    """The time at which some requests expire, and the id of the first request."""

    due_ms: int
    request_id: str


def ms_of(time: datetime) -> int:
    """Return a time in Unix milliseconds."""
    return (time - time_of(0)) // timedelta(milliseconds=1)


def deadline_of(transcript: Transcript) -> Deadline | None:
    """Return the deadline of the open requests, if they have one. A partial answer doesn't change it."""
    first = load(InputRequest, transcript.asked[0]) if transcript.asked else None
    return None if first is None or first.expires is None else Deadline(ms_of(first.expires), first.id)


def is_reminder(query: ConversationQuery, _: MessageContext) -> bool:
    """Return whether this query is the reminder of a deadline."""
    return bool(query.deadline_of)


def may_decline(transcript: Transcript, adapter: Adapter[Any]) -> bool:
    """Return whether a turn may decline the open requests: all are approvals, and none has expired in this exchange."""
    phase = transcript.phase
    if isinstance(phase, Idle) or phase.expiry is not None:
        return False
    return all(
        request.get("kind") == "approval" and adapter.can_decline(phase.ids[request["id"]])
        for request in transcript.requests
    )


def is_expiry(request: TurnRequest, transcript: Transcript) -> bool:
    """Return whether this is the turn that a deadline has stored. Its id is no secret, so it must only decline."""
    answers = request.given.answers
    return request.id == transcript.phase.expiry and answers == dict.fromkeys(answers or (), DECLINE)


@dataclass(frozen=True)
class Deadlines:
    """Sets and enforces the deadlines of one conversation. What it stores is committed with the conversation."""

    runtime: ZmqAgentRuntime
    agent: AgentId

    def after(self, timeout_s: float | None) -> datetime | None:
        """Return the deadline of requests that are made now."""
        return None if timeout_s is None else time_of(internals_of(self.runtime).now_ms() + round(timeout_s * 1_000))

    def follow(self, old: Transcript, new: Transcript) -> None:
        """Set and delete reminders as the transcript ``old`` is replaced with ``new``."""
        closed, opened = deadline_of(old), deadline_of(new)
        if closed is not None and closed != opened:
            self.delete(closed.request_id)
        if opened is not None and closed != opened:
            query = ConversationQuery.__name__, content_types.JSON, json_text.encode({"deadline_of": opened.request_id})
            internals_of(self.runtime).remind_with_state(
                str(self.agent), _name_of(opened.request_id), query, due_ms=opened.due_ms, every_ms=REPEAT_MS
            )

    def delete(self, request_id: str) -> None:
        """Delete the reminder of the deadline whose first request this is."""
        internals_of(self.runtime).cancel_reminder_with_state(self.agent, _name_of(request_id))

    def decline(self, transcript: Transcript) -> Transcript:
        """Store the turn that declines the open requests, and return the transcript that authorizes it."""
        turn_id = f"expiry-{environment.current.token_hex(12)}"
        answers = {request["id"]: DECLINE for request in transcript.requests}
        internals_of(self.runtime).answer_with_state(
            str(self.agent), turn_id, answers, transcript.phase.requester, transcript.phase.retry
        )
        return transcript.with_expiry(turn_id)

    def check_in_time(self, given: TurnInput, transcript: Transcript) -> None:
        """Raise InvalidAnswerError if the running turn has answers, and was sent after their requests' deadline."""
        deadline = deadline_of(transcript)
        if deadline is None or given.answers is None:
            return
        run = current_run()
        sent_ms = internals_of(self.runtime).now_ms() if run is None else run.created_us // 1_000
        if sent_ms > deadline.due_ms:
            when = f"{time_of(deadline.due_ms):%Y-%m-%d %H:%M:%S} UTC"
            raise InvalidAnswerError(f"the requests have expired at {when}: wait until they close, or dismiss them")


def _name_of(request_id: str) -> str:
    return f"deadline of {request_id}"
