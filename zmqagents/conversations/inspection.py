"""Reads what conversations store, for tools that have neither the agent's class nor its framework.

The structs have only the members that are shown, so that decoding skips large files.
"""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import suppress
from typing import Any, cast

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from zmqagents.conversations.history.archive import Archive, Extent, ReadRecords
from zmqagents.conversations.history.pages import HistoryPages
from zmqagents.conversations.history.stored_turns import NotedFailure, StoredTurn
from zmqagents.conversations.history.transcript import TRANSCRIPT_KEY, Transcript, is_to_be_kept
from zmqagents.conversations.messages import ConversationTurn, ExtendedConversationTurn
from zmqagents.runtime.api.reports import RequestSummary, TokenUsage
from zmqagents.runtime.api.serialization import content_types

MESSAGE_TYPES = (ConversationTurn.__name__, ExtendedConversationTurn.__name__)
MAX_TITLE_CHARS = 80

# -- a conversation's state ----------------------------------------------------------------------------------------


class _ListedInput(Struct):
    text: str = ""
    notice: bool = False


class _FirstInput(_ListedInput):
    answers: Any = None


class _FirstTurn(Struct):
    input: _FirstInput


class _ListedTurn(Struct):
    id: str
    finished: str
    input: _ListedInput
    cancelled: bool = False
    stopped: bool = False
    archive: Extent | None = None


class _AskingResponse(Struct):
    requests: list[RequestSummary] = []


class _AskingTurn(Struct):
    response: _AskingResponse


class _ListedTranscript(Struct):
    latest_turns: list[_ListedTurn] = []
    failure: Any = None


class _SavedTranscript(Struct):
    latest_turns: list[Any] = []
    failure: Any = None


class _AskingTranscript(Struct):
    latest_turns: list[_AskingTurn] = []
    waiting: Any = None


class _ListedState[T](Struct):
    transcript: T = msgspec.field(name=TRANSCRIPT_KEY)


def _transcript_in[T](state: bytes | Mapping[str, Any], form: type[T]) -> T:
    """Decode a part of ``Transcript.stored``. The result is empty for another agent's state, or a damaged one."""
    whole = _ListedState[form]  # type: ignore[valid-type]
    if not isinstance(state, Mapping):
        try:
            return msgspec.json.decode(state, type=whole).transcript
        except msgspec.ValidationError:
            return form()
        except ValueError:  # it may have a lone surrogate or NaN, which only Python's parser takes
            pass
    with suppress(ValueError):
        return msgspec.convert(state if isinstance(state, Mapping) else json.loads(state), whole).transcript
    return form()


def summary_of(state: bytes | Mapping[str, Any]) -> tuple[str, str, int]:
    """Return the time of a conversation's last turn, the start of its user's first text, and its archive's size.

    Both texts may be empty. A failed first turn counts if the next message is to keep it.
    """
    # Each turn's commit comes here with the state in memory, of which only the turns that are read get converted.
    form: Any = _SavedTranscript if isinstance(state, Mapping) else _ListedTranscript
    transcript = _transcript_in(state, form)
    turns = transcript.latest_turns
    if not turns and isinstance(transcript.failure, dict) and is_to_be_kept(cast("NotedFailure", transcript.failure)):
        turns = [transcript.failure]
    listed = (msgspec.convert(turn, _ListedTurn) for turn in reversed(turns))
    texts = (turn.input.text for turn in listed if not (turn.cancelled or turn.input.notice))
    try:
        first = next(filter(None, texts), "")
        newest = msgspec.convert(turns[0], _ListedTurn) if turns else None
    except ValueError:  # the application has loaded a damaged state
        return "", "", 0
    if newest is None:
        return "", "", 0
    archived_bytes = 0 if newest.archive is None else newest.archive.size_bytes
    return newest.finished, _as_title(first), archived_bytes


def title_in(content_type: str, message: bytes) -> str | None:
    """Return the title that a submitted first turn gives its conversation; None for answers, or if it is damaged."""
    try:
        parsed = json.loads(message)  # only Python's parser takes a lone surrogate
        given = msgspec.convert(parsed if content_type == content_types.JSON else parsed["value"], _FirstTurn).input
    except ValueError, LookupError, TypeError, RecursionError:
        return None
    if given.answers is not None:
        return None
    return "" if given.notice else _as_title(given.text)


def _as_title(text: str) -> str:
    return " ".join(text[: 4 * MAX_TITLE_CHARS].split())[:MAX_TITLE_CHARS].encode(errors="replace").decode()


async def archived_turns(state: bytes, read_records: ReadRecords) -> AsyncIterator[StoredTurn]:
    """Yield the turns that a conversation's state lacks, or has without their contents, newest first."""
    if not any(turn.archive for turn in _transcript_in(state, _ListedTranscript).latest_turns):
        return
    transcript = Transcript.of(json.loads(state)[TRANSCRIPT_KEY])
    pages = HistoryPages(transcript, {}, Archive(read_records), max_history=None, max_message_bytes=sys.maxsize)
    is_in_state = [False] * (pages.stop - len(transcript.turns)) + ["archived" not in turn for turn in transcript.turns]
    for number in reversed(range(pages.start, pages.stop)):
        if not is_in_state[number]:
            for turn in (await pages.before(number + 1, 1, is_whole=True)).turns:  # singly, since each may be large
                yield turn


def owners_requests(agent: str, state: bytes) -> list[RequestSummary]:
    """Return a conversation's open requests that have no approvers."""
    transcript = _transcript_in(state, _AskingTranscript)
    if transcript.waiting is None or not transcript.latest_turns:
        return []
    requests = transcript.latest_turns[0].response.requests
    return [replace(request, agent=agent) for request in requests if request.approvers is None]


def kept_turns(state: bytes) -> set[str]:
    """Return the ids of a conversation's turns that were stopped with ``keep=True``."""
    return {turn.id for turn in _transcript_in(state, _ListedTranscript).latest_turns if turn.stopped}


# -- a turn's job --------------------------------------------------------------------------------------------------
# These functions raise DecodeError.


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
