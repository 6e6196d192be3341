"""Answering again after a turn that has answered, finished tools, and then failed or was cancelled.

Such a turn leaves its requests open. The same answers continue it as a retry would, and other answers are refused.

- A failed job has its journal. The next job starts with a copy of that, and a call reads it.
- A failed call has no journal, so it stores its notes beside the open requests, as a ``FailedCall``.

A journal expires with its job. A request with approvers then still has its ``Precedent``, and refuses every answer.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from autogen_core import AgentId, AgentRuntime

from zmqagents.conversations.admission import TurnStart
from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.journal import TurnJournal
from zmqagents.conversations.messages import ConversationTurn, ExtendedConversationTurn, TurnInput, dump, load
from zmqagents.conversations.order import UNFINISHED
from zmqagents.conversations.phases import Idle, Paused
from zmqagents.conversations.stopping import StoredSteps, WatchedJournal
from zmqagents.conversations.transcript import Transcript
from zmqagents.errors import InvalidAnswerError, JobNotFoundError, StateError, StateStoreError
from zmqagents.runtime.durable.execution.outcomes import StoredJournal
from zmqagents.runtime.durable.jobs import steps
from zmqagents.runtime.durable.store.message import JobState
from zmqagents.runtime.runtime import ZmqAgentRuntime

logger = logging.getLogger("zmqagents")

_FAILED: tuple[JobState, ...] = ("failed", "cancelled")


@dataclass(frozen=True)
class FailedAnswer:
    """A turn that has finished tools, with either its job's journal or its call's notes."""

    turn_id: str
    given: TurnInput
    journal: StoredJournal | None = None
    notes: Mapping[str, Any] | None = None
    sent: Mapping[str, Any] | None = None
    """The input in a job's message, which may have only the last answers."""

    def has_answers_of(self, given: TurnInput) -> bool:
        """Whether the answers and the edited arguments are equal. The reason and who has decided may differ."""
        return self.given.answers == given.answers and _arguments_in(self.given) == _arguments_in(given)

    @property
    def has_only_rejected(self) -> bool:
        """Whether no tool has run with an approval."""
        return all(answer is False for answer in (self.given.answers or {}).values())


def _arguments_in(given: TurnInput) -> dict[str, Any]:
    return {name: decision.arguments for name, decision in given.decisions.items() if decision.arguments is not None}


async def failed_job(
    runtime: AgentRuntime, agent: AgentId, request_ids: Collection[str], states: tuple[JobState, ...] = _FAILED
) -> FailedAnswer | None:
    """The latest job in these states that has answered these requests and finished tools."""
    if not request_ids or not isinstance(runtime, ZmqAgentRuntime) or runtime.config.state is None:
        return None
    try:
        jobs = [job async for job in runtime.jobs(agent, state=states)]
    except StateStoreError:
        raise
    except StateError:  # the store has no jobs
        return None
    for job in jobs:
        with suppress(JobNotFoundError):  # it has just expired
            message = await job.message()
            if not isinstance(message, ConversationTurn | ExtendedConversationTurn):
                continue
            if message.input.get("answers", {}).keys().isdisjoint(request_ids):
                continue
            journal = await runtime._journal_of(job)  # noqa: SLF001
            stored = StoredSteps(journal)
            if stored.has_finished_tools:
                given = load(TurnInput, stored.answered or message.input)
                return FailedAnswer(job.id, given, journal, sent=message.input)
    return None


async def _failed_answers(
    runtime: AgentRuntime, agent: AgentId, start: TurnStart, states: tuple[JobState, ...] = _FAILED
) -> list[FailedAnswer]:
    if start.given.answers is None or isinstance(start.phase, Idle):
        return []
    job = await failed_job(runtime, agent, start.phase.ids, states)
    failed = [] if job is None else [job]
    if (call := start.phase.failed) is not None:
        failed.append(FailedAnswer(call["id"], load(TurnInput, call["given"]), notes=call["notes"]))
    return failed


def _after(failed: list[FailedAnswer], start: TurnStart) -> tuple[TurnStart, FailedAnswer | None]:
    """The start with the notes of the call that had its answers, and the job that had them."""
    same = [one for one in failed if one.has_answers_of(start.given)]
    notes = next((one.notes for one in same if one.notes is not None), None)
    return replace(start, failed_notes=notes), next((one for one in same if one.journal is not None), None)


async def continued(
    runtime: AgentRuntime, agent: AgentId, start: TurnStart, revision: int, *, is_first_answer: bool
) -> tuple[TurnStart, TurnJournal | None, bool]:
    """The start and the journal of an admitted turn, and whether it continues a failed one.

    A job may run again from the top. ``is_first_answer`` saves the search for a failed one, which reads the headers of
    all retained jobs. Raises InvalidAnswerError.
    """
    failed = [] if is_first_answer else await _failed_answers(runtime, agent, start)
    for other in (one for one in failed if not one.has_answers_of(start.given)):
        # A tool that calls `ask` finishes after a rejection too, and an approval contradicts nothing that it has done.
        if not (other.has_only_rejected and isinstance(start.phase, Paused)):
            raise InvalidAnswerError(
                f"turn {other.turn_id!r} has answered {other.given.answers!r:.200}, and tools had finished when it"
                " ended: give the same answers and arguments to continue it, or call dismiss(), which keeps those tools"
                " if the framework can"
            )
        logger.warning("%s repeats the tools that followed the rejection in turn %r", agent, other.turn_id)
    start, job = _after(failed, start)
    has_earlier_steps = job is not None or start.failed_notes is not None
    if not steps.is_recording():
        return start, None if job is None else _EarlierSteps(job.journal), has_earlier_steps
    if job is not None and job.journal is not None:
        await steps.start_from(job.journal)
        if steps.notes()[: len(job.journal.notes)] != job.journal.notes:  # this job was retried after that one
            raise InvalidAnswerError(
                f"turn {job.turn_id!r} has got further with these answers: retry that, or answer with a new turn_id"
            )
    journal = WatchedJournal(revision, None if start.given.answers is None else dump(start.given))
    return start, journal, has_earlier_steps


def after_failure(transcript: Transcript, start: TurnStart, turn: TurnContext, *, is_job: bool) -> Transcript:
    """The transcript with what the next answer needs of this turn, which has failed or was cancelled."""
    is_idle = isinstance(start.phase, Idle) or isinstance(transcript.phase, Idle)  # a tool may have dismissed them
    notes = None if is_idle else turn.notes_after_failure()
    if notes is None:
        return transcript
    if start.given.answers is None:  # the host can't compare answers that are in a framework's own types
        logger.warning(
            "turn %r of %r has finished tools and then failed, and another answer by a RemoteAgent repeats them: submit"
            " answers with retry=, or use Conversation.answer",
            turn.identity.id,
            turn.identity.agent,
        )
    if is_job or start.given.answers is None:
        return transcript
    return transcript.after_failed_answer({"id": turn.identity.id, "given": dump(start.given), "notes": notes})


async def stopped(runtime: AgentRuntime, agent: AgentId, start: TurnStart) -> tuple[TurnStart, StoredSteps] | None:
    """What ``keep=True`` has to replay, if an answer to the open requests has finished tools."""
    failed = await _failed_answers(runtime, agent, start)
    return _furthest(failed, start)[1:] if failed else None


async def dismissed(
    runtime: AgentRuntime, agent: AgentId, start: TurnStart
) -> tuple[FailedAnswer, TurnStart, StoredSteps] | None:
    """As ``stopped``, for a plain dismissal, with the answer itself. That may be waiting for a retry."""
    failed = await _failed_answers(runtime, agent, start, (*_FAILED, *UNFINISHED))
    return _furthest(failed, start) if failed else None


def _furthest(failed: list[FailedAnswer], start: TurnStart) -> tuple[FailedAnswer, TurnStart, StoredSteps]:
    furthest = min(failed, key=lambda one: one.has_only_rejected)
    start, job = _after(failed, replace(start, given=furthest.given))
    return furthest, start, StoredSteps(None if job is None else job.journal)


class _EarlierSteps(StoredSteps):
    """Stands in for a journal in a call: a stored step ends as it did, and any other runs."""

    async def step(self, name: str, function: Callable[[], Awaitable[Any]], **_: bool) -> Any:
        """See TurnJournal."""
        step = self._steps.get(self._path_of(name))
        if self._stored is not None and step is not None and step.outcome != "abandoned":
            return self._stored.replay(step)
        return await self._enter(name, function)
