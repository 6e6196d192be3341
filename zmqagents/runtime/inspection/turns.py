"""Reads what conversations store, for tools that have neither the agent's class nor its framework."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from zmqagents.runtime.inspection.reports import RequestSummary, TokenUsage

MESSAGE_TYPES = ("ConversationTurn", "ExtendedConversationTurn")

# -- a conversation's state ----------------------------------------------------------------------------------------


class _LatestResponse(Struct):
    requests: list[RequestSummary] = []


class _LatestTurn(Struct):
    response: _LatestResponse


class _TurnFlags(Struct):
    id: str
    stopped: bool = False


class _Transcript(Struct):
    """What this needs of ``conversations/history/transcript.py``, for a reader that has no agent's class."""

    waiting: msgspec.Raw
    latest_turns: list[msgspec.Raw]


class _ConversationState(Struct):
    conversation: _Transcript


def owners_requests(agent: str, state: bytes) -> list[RequestSummary]:
    """The open requests without approvers, if this is the state of a conversation."""
    try:
        transcript = msgspec.json.decode(state, type=_ConversationState).conversation
        if bytes(transcript.waiting) == b"null":
            return []
        requests = msgspec.json.decode(transcript.latest_turns[0], type=_LatestTurn).response.requests
    except (msgspec.DecodeError, IndexError):
        return []
    return [replace(one, agent=agent) for one in requests if one.approvers is None]


def kept_turns(state: bytes) -> set[str]:
    """The ids of the turns that were stopped with ``keep=True``, if this is the state of a conversation."""
    try:
        transcript = msgspec.json.decode(state, type=_ConversationState).conversation
        turns = [msgspec.json.decode(turn, type=_TurnFlags) for turn in transcript.latest_turns]
    except msgspec.DecodeError:
        return set()
    return {turn.id for turn in turns if turn.stopped}


# -- a turn's job --------------------------------------------------------------------------------------------------
# The structs leave out the other members, so that decoding skips large files. The functions raise DecodeError.


class _AttachedFile(Struct):
    media_type: str
    name: str | None = None


class _SubmittedInput(Struct):
    text: str = ""
    files: list[_AttachedFile] = []
    data: Any = None
    answers: dict[str, Any] | None = None


class _SubmittedTurn(Struct):
    input: _SubmittedInput


class _MeteredResponse(Struct):
    usage: TokenUsage = TokenUsage()
    requests: list[msgspec.Raw] = []


class _JobResult(Struct):
    response: _MeteredResponse


class _UsageNote(Struct):
    usage: tuple[int, int] = (0, 0)


def text_of(message: bytes) -> str:
    """Return a turn's input as text: its answers, or else its text, data and file names."""
    given = msgspec.json.decode(message, type=_SubmittedTurn).input
    if given.answers is not None:
        return "Answer: " + ", ".join(map(_as_text, given.answers.values()))
    data = [] if given.data is None else [_as_text(given.data)]
    return " ".join([given.text, *data, *(f"[{file.name or file.media_type}]" for file in given.files)])


def _as_text(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def outcome_of(result: bytes) -> tuple[TokenUsage, int]:
    """Return the tokens of a turn that has succeeded, and the number of requests that it ended with."""
    response = msgspec.json.decode(result, type=_JobResult).response
    return response.usage, len(response.requests)


def usage_in(notes: Iterable[bytes]) -> TokenUsage:
    """Return the tokens that a turn has used so far; see ``conversations/replay/ledger.py``."""
    calls = [msgspec.json.decode(note, type=_UsageNote).usage for note in notes]
    return TokenUsage(sum(call[0] for call in calls), sum(call[1] for call in calls))
