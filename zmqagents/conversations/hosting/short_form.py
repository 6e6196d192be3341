"""Writes what a model is told of a turn whose results it doesn't get.

An adapter that can keep a turn stores the user's text and a closing message. For any other, such as a team's or a
workflow's, the host puts a note in front of the next message, which asks nothing of the adapter.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from zmqagents._text import abridged, counted
from zmqagents.conversations.history.message_log import messages_of
from zmqagents.conversations.history.stored_turns import StoredTurn

MAX_TEXT_CHARS = 4_000  # of a message in the short form, which must leave space for the next one
MAX_NOTES = 8  # in front of one message; more take a model that fails after a tool in each of that many turns
FAILED_CLOSING = "[This turn has failed.]"
RAISED_CLOSING = "[This turn has failed in a tool that may have had its effect, so I won't repeat it without asking.]"
EDITED_NOTE = (
    "[Before its arguments were edited, the last approved call had begun once and failed. That attempt may have had its"
    " effect.]"
)
_FINISHED_CLOSING = (
    "[This turn has failed after these tools had finished: {}. Their results, and their changes to this conversation's"
    " state, are lost. Their other effects remain, so I won't repeat them without asking.]"
)


def text_of(exchange: Sequence[StoredTurn]) -> str:
    """Return the user's text in these turns, abridged."""
    text = "\n\n".join(filter(None, (turn["input"].get("text") for turn in exchange)))
    return abridged(text, MAX_TEXT_CHARS) or "…"


def closing_of(exchange: Sequence[StoredTurn], tool_steps: Sequence[str]) -> str:
    """Return the assistant message that names the tools of these turns; empty if none has begun."""
    closings = []
    if any(turn.get("tools") for turn in exchange):
        closings.append(_FINISHED_CLOSING.format(_finished_tools(exchange, tool_steps)))
    if any(turn.get("raised") for turn in exchange):
        closings.append(RAISED_CLOSING)
    return " ".join(closings)


def note_of(exchange: Sequence[StoredTurn], tool_steps: Sequence[str]) -> str:
    """Return what tells the model of these turns, in front of the next message."""
    facts = []
    if any(turn.get("tools") for turn in exchange):
        facts.append(f"These tools had finished: {_finished_tools(exchange, tool_steps)}.")
    if any(turn.get("raised") for turn in exchange):
        facts.append("A tool had begun, and may have had its effect.")
    if facts:
        facts.append("Don't repeat that without asking.")
    return " ".join(["[An earlier turn has ended early.", *facts, f"Its message was: {text_of(exchange)}]"])


def _finished_tools(exchange: Sequence[StoredTurn], tool_steps: Sequence[str]) -> str:
    """Return the name and count of each tool that has succeeded. A declined call has a result too, but has not run."""
    unreported = Counter(tool_steps)
    answers: dict[str, object] = {}
    for given in (turn["input"] for turn in exchange):  # a decision without an answer has withdrawn an approval
        answers |= dict.fromkeys(given.get("decisions", ()), False) | given.get("answers", {})
    declined: set[tuple[str | None, str | None]] = set()
    counts: Counter[str] = Counter()
    for turn in exchange:
        calls = [message for message in messages_of(turn["response"]) if message["kind"] == "tool"]
        succeeded = (call for call in calls if call.get("has_result") and not call.get("is_error"))
        counts.update(call["name"] for call in succeeded if (call.get("id", ""), call["name"]) not in declined)
        unreported -= Counter(call["name"] for call in calls if call.get("has_result"))
        # Some providers repeat ids, so the tool counts too. An `ask` needn't name it, but leaves its call unfinished.
        unfinished = [call.get("name") for call in calls if not call.get("has_result")]
        for request in turn["response"].get("requests", ()):
            if answers.get(request["id"]) is False:
                declined |= {(request.get("tool_call_id"), tool) for tool in (request.get("tool"), *unfinished)}
    return ", ".join(f"{name} ({counted(count, 'call')})" for name, count in (counts + unreported).items()) or "unknown"
