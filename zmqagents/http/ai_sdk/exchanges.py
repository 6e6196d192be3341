"""Reads the end of a conversation as exchanges, each of which a page shows as two messages."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

from zmqagents.conversations import HistoryEntry, TurnInput
from zmqagents.conversations.history import transcript
from zmqagents.http.ai_sdk.answer import AssistantMessage, ShowFile, file_part
from zmqagents.http.pending import PendingTurn, read_pending
from zmqagents.http.threads.starter import message_id_of
from zmqagents.http.turns import (
    FIRST_SEARCHED_TURNS,
    MaskedConversation,
    open_requests,
)

ANSWER_SUFFIX = ":answer"


@dataclass
class Exchange:
    """The turn of a user's message, and the turns that answer its requests."""

    turn_id: str
    given: TurnInput | HistoryEntry
    """The first turn's input. It has answers if the message has left the history."""
    entries: list[HistoryEntry] = field(default_factory=list)
    pending: list[PendingTurn] = field(default_factory=list)

    @property
    def message_id(self) -> str:
        """The id of the user's message."""
        return message_id_of(self.turn_id)

    @property
    def answer_id(self) -> str:
        """The id of the assistant's message. All versions share it, so that a replay replaces what the page has."""
        return self.message_id + ANSWER_SUFFIX

    @property
    def retriable(self) -> PendingTurn | None:
        """The last turn, if it has failed or was stopped without being kept."""
        return next((turn for turn in self.pending if turn.is_over), None)

    @property
    def has_cut_off_call(self) -> bool:
        """Whether a stopped turn has a tool call without a result, which may have had its effect."""
        messages = (message for entry in self.entries if entry.stopped for message in entry.messages)
        return any(message.kind == "tool" and not message.has_result for message in messages)

    def answer(self, show_file: ShowFile = file_part) -> AssistantMessage:
        """Return the answer as the history has it, with the requests settled that pending turns have answered."""
        answer = AssistantMessage(self.entries, show_file)
        for turn in self.pending:
            answer.begin_turn(turn.job.id, turn.given)
            if turn.is_over:
                answer.abort_turn()
        return answer


class RecentExchanges(NamedTuple):
    """The latest exchanges of a conversation, oldest first, and what they were read from."""

    exchanges: list[Exchange]
    history: list[HistoryEntry]
    pending: list[PendingTurn]

    def find(self, message_id: str) -> Exchange | None:
        """Return the exchange that begins with this message."""
        return next((exchange for exchange in reversed(self.exchanges) if exchange.message_id == message_id), None)


async def read_exchanges(chat: MaskedConversation, count: int | None, until: str | None = None) -> RecentExchanges:
    """Read at least ``count`` exchanges, by default the latest 1,000. With ``until``, count from before it."""

    async def read_history(turns: list[PendingTurn]) -> list[HistoryEntry]:
        if any(turn.state == "cancelled" for turn in turns):
            await chat.wait_for_stops()
        # An edit of an earlier message hides all the exchanges since.
        wanted = {message_id_of(turn.replaces) for turn in turns if turn.through not in ("", turn.replaces)}
        if count is not None and until in [message_id_of(turn.job.id) for turn in turns]:
            # The history lacks that message, or ends with the exchange that it replaces.
            return await _history_with(chat, count + 1, wanted)
        return await _history_with(chat, count, wanted if until is None else {*wanted, until})

    listed, history = await read_pending(chat, read_history, or_last=True)
    turns = [turn for turn in listed if not await turn.was_refused()]  # that one has never been part of the chat
    exchanges = _exchanges_of(history)
    open_ids = {request.id for request in open_requests(history)}
    for turn in turns:
        if turn.given.answers is not None:
            if open_ids & turn.given.answers.keys():  # else they were answered or dismissed since
                next(asking for asking in reversed(exchanges) if asking.entries).pending.append(turn)
        elif turn.replaces or not open_ids:  # else it can't run, and must not hide the open requests
            exchanges = [*_left_by(turn, exchanges), Exchange(turn.job.id, turn.given, pending=[turn])]
            open_ids = set()
    return RecentExchanges(exchanges, history, turns)


def _left_by(turn: PendingTurn, exchanges: list[Exchange]) -> Iterable[Exchange]:
    """Return the exchanges that a pending message doesn't drop. Without ``through``, it can drop only one."""
    return (takewhile if turn.through else filter)(lambda exchange: exchange.turn_id != turn.replaces, exchanges)


async def _history_with(chat: MaskedConversation, count: int | None, wanted: set[str]) -> list[HistoryEntry]:
    """Read ever more of the history's end, until it has the ``wanted`` messages and ``count`` exchanges before."""
    if count is None:
        return await chat.history()
    turns = max(count, 1)
    history = page = await chat.history(turns)
    while True:
        ids = [exchange.message_id for exchange in _exchanges_of(history) if exchange.given.answers is None]
        has_enough = len(ids) >= max(count, 1) and wanted.issubset(ids[count:])
        if has_enough or len(page) < 2 * min(turns, transcript.LATEST_TURNS):
            return history
        turns *= FIRST_SEARCHED_TURNS
        if len(history) < 2 * transcript.LATEST_TURNS:  # an edit may change these turns, so they are read together
            history = page = await chat.history(turns)
            continue
        try:
            page = await chat.history(turns, before=history[0].turn_id)
        except ValueError:  # it was deleted meanwhile
            return history
        history = page + history


def _exchanges_of(history: list[HistoryEntry]) -> list[Exchange]:
    """Group a history. An exchange that was rolled back stays only as the last, so that a page learns of its end."""
    exchanges: list[Exchange] = []
    for entry in history:
        if not exchanges or (entry.role == "user" and entry.answers is None):
            exchanges.append(Exchange(entry.turn_id, entry))
        exchanges[-1].entries.append(entry)
    return [exchange for exchange in exchanges if exchange is exchanges[-1] or not exchange.entries[0].cancelled]
