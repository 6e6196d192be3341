"""Reads the end of a conversation as exchanges, each of which a page shows as two messages."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from zmqagents.conversations import HistoryEntry, TurnInput
from zmqagents.errors import JobNotFoundError
from zmqagents.http.ai_sdk.answer import AssistantMessage, ShowFile, file_part
from zmqagents.http.jobs import UNFINISHED
from zmqagents.http.threads.starter import message_id_of
from zmqagents.http.turns import (
    FIRST_SEARCHED_TURNS,
    ConversationService,
    MaskedConversation,
    input_of,
    is_superseded,
    open_requests,
    replaced_by,
)
from zmqagents.runtime.api.jobs import Job

ANSWER_SUFFIX = ":answer"


class PendingTurn(NamedTuple):
    """A turn that the history lacks, because it is unfinished or has failed."""

    job: Job
    given: TurnInput
    has_failed: bool = False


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
    def failed(self) -> PendingTurn | None:
        """The last turn, if it has failed."""
        return next((turn for turn in self.pending if turn.has_failed), None)

    def answer(self, show_file: ShowFile = file_part) -> AssistantMessage:
        """Return the answer as the history has it, with the requests settled that unfinished turns are answering."""
        answer = AssistantMessage(self.entries, show_file)
        for turn in self.pending:
            if not turn.has_failed:
                answer.begin_turn(turn.job.id, turn.given)
        return answer


class RecentExchanges(NamedTuple):
    """The latest exchanges of a conversation, oldest first, and what they were read from."""

    exchanges: list[Exchange]
    history: list[HistoryEntry]
    unfinished: list[Job]
    cancelled_id: str | None
    """The id of the last message, if its turn was cancelled without being kept."""

    def find(self, message_id: str) -> Exchange | None:
        """Return the exchange that begins with this message."""
        return next((exchange for exchange in reversed(self.exchanges) if exchange.message_id == message_id), None)


async def read_exchanges(
    service: ConversationService, chat: MaskedConversation, count: int | None, until: str | None = None
) -> RecentExchanges:
    """Read at least ``count`` exchanges, or all for None. With ``until``, count from before that message."""
    # The jobs come first, so that a turn which ends now is in at least one of the two readings.
    unfinished = await service.jobs_of(chat)
    last = None if unfinished else await chat.last_job()
    state = None if last is None or last.listed_status is None else last.listed_status.state
    if state == "cancelled":
        await chat.wait_for_stops()
    jobs = unfinished if last is None or state == "succeeded" else [last]
    inputs = []
    for job in jobs:
        with suppress(JobNotFoundError):  # it has just expired
            inputs.append((job, await input_of(job), await replaced_by(job)))
    if count is not None and until in [message_id_of(job.id) for job in jobs]:
        count, until = count + 1, None  # the history lacks that message, or ends with the exchange that it replaces
    history = await _history_with(chat, count, until)
    exchanges, cancelled_id = exchanges_of(history), None
    open_ids = {request.id for request in open_requests(history)}
    for job, given, replaces in inputs:
        is_over = state not in (None, *UNFINISHED)
        if any(entry.turn_id == job.id for entry in history) or (is_over and is_superseded(job, history)):
            continue
        turn = PendingTurn(job, given, is_over)
        if state == "cancelled":
            cancelled_id = message_id_of(job.id) if given.answers is None else None
        elif given.answers is not None:
            if open_ids & given.answers.keys():  # else they were answered or dismissed since
                next(asking for asking in reversed(exchanges) if asking.entries).pending.append(turn)
        elif replaces or not (is_over and open_ids):  # else it was refused, and must not hide the open requests
            exchanges = [exchange for exchange in exchanges if exchange.turn_id != replaces]
            exchanges.append(Exchange(job.id, given, pending=[turn]))
            open_ids = set() if replaces else open_ids
    return RecentExchanges(exchanges, history, unfinished, cancelled_id)


async def _history_with(chat: MaskedConversation, count: int | None, until: str | None) -> list[HistoryEntry]:
    """Read ever more of the history's end, until it has the exchanges that ``read_exchanges`` is asked for."""
    if count is None:
        return await chat.history()
    turns = max(count, 1)
    while True:
        history = await chat.history(turns)
        ids = [*(exchange.message_id for exchange in exchanges_of(history) if exchange.given.answers is None), None]
        if len(history) < 2 * turns or (len(ids) > 1 and until in ids[count:]):
            return history
        turns *= FIRST_SEARCHED_TURNS


def exchanges_of(history: list[HistoryEntry]) -> list[Exchange]:
    """Group a history. An exchange that was rolled back stays only as the last, so that a page learns of its end."""
    exchanges: list[Exchange] = []
    for entry in history:
        if not exchanges or (entry.role == "user" and entry.answers is None):
            exchanges.append(Exchange(entry.turn_id, entry))
        exchanges[-1].entries.append(entry)
    return [exchange for exchange in exchanges if exchange is exchanges[-1] or not exchange.entries[0].cancelled]
