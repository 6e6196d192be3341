"""Records what a run leaves behind if it raises or is cancelled. ``keeper.py`` says what later messages do about it.

Such a run adds no turn to the history. A failed answer leaves its requests open; see ``answering.py``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, cast

from autogen_core import MessageContext

from zmqagents._logging import Log
from zmqagents.conversations.adapter import Adapter
from zmqagents.conversations.admission import TurnRequest, TurnStart
from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.history.message_log import CALL_LINES, messages_of
from zmqagents.conversations.history.phases import AnsweringJob, Idle
from zmqagents.conversations.history.stored_turns import NotedFailure
from zmqagents.conversations.history.transcript import is_to_be_kept
from zmqagents.conversations.hosting import answering, failed_calls
from zmqagents.conversations.hosting.base import Hosting, is_job
from zmqagents.conversations.hosting.instance import AgentInstance
from zmqagents.conversations.hosting.snapshot import ConversationSnapshot
from zmqagents.conversations.hosting.taker import TurnFlags, stored_turn, with_begun_answer
from zmqagents.conversations.messages import SHARED_STATE, CustomEvent, TurnInput, TurnPart, dump
from zmqagents.conversations.replay.journal import TurnJournal
from zmqagents.conversations.replay.ledger import is_outage
from zmqagents.conversations.replay.recorded import tools_among
from zmqagents.conversations.tool_errors import ToolErrors
from zmqagents.errors import (
    StateError,
    StoreError,
)
from zmqagents.runtime.api.current_job import was_cut_off_by
from zmqagents.state.records import Write

logger = Log()

MAX_OUTAGES = 3  # messages that may fail later in their run, by an outage, before the short form is used
_CANNOT_NOTE = (
    "%s could not store that turn %r has failed. Retry that turn, or a new message may roll it back, and the model may"
    " repeat its finished tools: %s"
)


class RunProgress:
    """Detects whether a run has failed before it has done anything that a second run would repeat."""

    def __init__(self, *, has_earlier_steps: bool = False) -> None:
        self._has_acted = has_earlier_steps
        self.has_failed_at_once = False
        self.is_excused = False
        """Whether its error is not yet held against the doubtful exchange."""

    def watching(self, request: TurnRequest) -> TurnRequest:
        """Return the request with a sender that notes whether anything but the shared state has streamed."""
        if (send := request.send) is None:
            return request

        def note_and_send(tool_errors: ToolErrors, part: TurnPart) -> Awaitable[None]:
            is_state = isinstance(part, CustomEvent) and isinstance(part.data, dict) and SHARED_STATE in part.data
            self._has_acted |= not is_state
            return send(tool_errors, part)

        return replace(request, send=note_and_send)

    def note_failure(self, turn: TurnContext, *, is_excused: bool) -> None:
        """Note that the run has raised."""
        self.is_excused = is_excused
        has_steps = bool(turn.notes.steps) or answering.has_finished_tools(turn) or turn.has_raised_in_tool
        self.has_failed_at_once = not (self._has_acted or has_steps)


@dataclass(frozen=True)
class TurnRun:
    """One run of a turn."""

    request: TurnRequest
    start: TurnStart
    progress: RunProgress
    adapter: Adapter[Any]
    turn: TurnContext
    journal: TurnJournal | None
    revision: int
    """The transcript's when the run began."""
    job: AnsweringJob | None
    """What an answer has noted before it acted."""
    revocations: Sequence[Write]
    """The writes that mark its approvers' decisions as unused again."""


class FailureRecorder:
    """Ends one conversation's runs that have not succeeded."""

    def __init__(self, hosting: Hosting, snapshot: ConversationSnapshot, instance: AgentInstance) -> None:
        self._id = snapshot.id
        self._hosting = hosting
        self._options = hosting.options
        self._snapshot = snapshot
        self._instance = instance
        self._stopping_id = ""

    def expect_stop(self, turn_id: str) -> None:
        """Note that a caller is about to cancel this turn and keep it, so that its state is taken then."""
        self._stopping_id = turn_id

    async def end_failed_run(self, run: TurnRun, error: BaseException, ctx: MessageContext) -> BaseException:
        """Record what later messages need of a run that has raised or was cancelled, and return the error's cause."""
        start, turn = run.start, run.turn
        self._instance.invalidate()
        is_cancelled = isinstance(error, asyncio.CancelledError)
        if is_cancelled:  # a cancellation of the handler's task may have cut short the turn's own wait for its tasks
            await turn.token.wait_stopped()
            if turn.has_raised_in_tool:  # no answer is to blame for that
                turn.keep_answers()
        # A stop. Only the adapter knows the unrecorded calls, so ask it before it recovers.
        if is_cancelled and turn.identity.id == self._stopping_id and run.request.native is None:
            await self._hosting.stopped.add(run.adapter, turn, run.revision, run.journal)
        if call := answering.failed_call(self._snapshot.transcript, start, turn, is_job=is_job(ctx)):
            self._snapshot.note_failed_call(call)
        # No tool has finished under the approvers' decisions, so they may still decide otherwise.
        if run.revocations and not start.has_earlier_steps and turn.notes_after_failure() is None:
            await self._snapshot.approvers.unmark_decisions(run.revocations)
        if run.job is not None:
            with suppress(StateError):  # it must not replace the turn's error; a late answer is then refused
                await self._end_answering_job(run, is_cancelled=is_cancelled)
        if turn.state_after_failure is not start.state:  # a graph has reset its count of missed answers
            with suppress(StateError):  # likewise; the next turn then starts where this one did
                await self._snapshot.commit(turn.state_after_failure, self._snapshot.transcript)
        cause = turn.token.cause_of(error) if isinstance(error, Exception) else error
        # An attempt's timeout arrives as a cancellation. Any other of a job, such as a suspension, is no failure.
        if isinstance(error, Exception) or was_cut_off_by("timeout") or (is_cancelled and not is_job(ctx)):
            try:
                await self._note_failure(run, cause, ctx)
            except StateError as unnoted:
                # Without the note, the next message would drop the finished tools. So the job must outlast an outage.
                # Any other error, such as a state that is too large, would recur, and must not replace the turn's.
                # Nor may a tool that has only raised get another attempt, in which it would run again.
                has_tools = answering.has_finished_tools(turn)
                if has_tools and isinstance(unnoted, StoreError) and not was_cut_off_by("timeout"):
                    cause = unnoted
                elif (has_tools or turn.has_raised_in_tool) and self._options.keep_failed:
                    logger.warning("turn-failure-unstored", _CANNOT_NOTE, self._id, turn.identity.id, unnoted)
        await self._instance.after_abort(run.adapter, turn.token)
        return cause

    async def note_answering_job(self, job: AnsweringJob | None) -> None:
        """Commit which job is about to act on its answers."""
        if self._snapshot.transcript.phase.job != job:
            await self._snapshot.commit(self._snapshot.state, self._snapshot.transcript.with_answering_job(job))

    async def _end_answering_job(self, run: TurnRun, *, is_cancelled: bool) -> None:
        """Commit what the next answer must know once this job has expired. Raises StateError."""
        if is_cancelled and run.turn.has_raised_in_tool and not was_cut_off_by("timeout"):  # which is a failure
            if not was_cut_off_by("cancellation"):  # it may yet be cancelled before its next attempt, and unseen
                return
            await self._note_begun_answer(run)
        if not answering.has_finished_tools(run.turn):  # the next answer can't repeat one, and must not be refused
            await self.note_answering_job(None)

    async def _note_begun_answer(self, run: TurnRun) -> None:
        if run.start.given.answers is not None:
            begun = with_begun_answer(self._snapshot.transcript, run.request, run.turn.identity.id, run.start.given)
            await self._snapshot.commit(self._snapshot.state, begun)

    async def _note_failure(self, run: TurnRun, error: BaseException, ctx: MessageContext) -> None:
        """Commit what the next message must know of a turn that has failed or lost its caller. Raises StateError."""
        request, start, turn = run.request, run.start, run.turn
        if turn.has_raised_in_tool:
            await self._note_begun_answer(run)
        transcript, turn_id = self._snapshot.transcript, turn.identity.id
        is_edit = bool(request.replaces) and start.transcript.revision != transcript.revision  # it began by a rollback
        is_message = isinstance(start.phase, Idle)
        has_tools = answering.has_finished_tools(turn) or (is_message and turn.has_finished_tools)
        # An attempt may fail before it reaches the tool that has raised in an earlier one.
        has_raised = is_message and (turn.has_raised_in_tool or transcript.has_noted_raise(turn_id))
        has_raised &= self._options.keep_failed
        has_failed = is_job(ctx) or not isinstance(error, asyncio.CancelledError)
        outages, adds_suspicion = 0, False
        if has_failed:
            outages, adds_suspicion = self._suspicion_after(run, error, has_tools=has_tools)
        if not (has_tools or has_raised or adds_suspicion or outages):  # the next message has no reason to know
            return
        response = turn.messages.added_to({})
        response["messages"] = [
            message
            for message in messages_of(response)
            if message.get("has_result") or message.get("source") == CALL_LINES
        ]
        noted = transcript.failure
        if noted is not None and noted["id"] != turn_id:
            noted = None
        if not response["messages"] and noted is not None and noted.get("tools") and is_job(ctx):
            return  # an earlier attempt has got further
        given = dump(TurnInput(start.given.text, answers=start.given.answers, notice=start.given.notice))
        flags: TurnFlags = {
            "failed": has_failed,
            "stopped": is_message and self._options.keep_failed,
            "tools": has_tools,
            "raised": has_raised,
            "is_job": is_job(ctx),
            "adds_suspicion": adds_suspicion,
        }
        failure = cast("NotedFailure", stored_turn(request, turn_id, given, response, flags))
        failure["outages"] = outages
        failure["tool_steps"] = tools_among(turn.notes.steps)
        if is_edit:
            failure["replaces"] = request.replaces
        if is_job(ctx):  # its journal lacks the steps of a call that it continues
            call = None if noted is None else noted.get("call")
        elif is_to_be_kept(failure):
            call = failed_calls.stored(request, turn, max_bytes=self._snapshot.max_state_bytes // 4)
        else:
            call = None
        if call is not None:
            failure["call"] = call
        await self._snapshot.commit(self._snapshot.state, replace(transcript, failure=failure))

    def _suspicion_after(self, run: TurnRun, error: BaseException, *, has_tools: bool) -> tuple[int, bool]:
        """Return the ``outages`` of a failure, and whether it ``adds_suspicion``. Updates the run's progress."""
        turn, noted = run.turn, self._snapshot.transcript.failure
        # A graph may call a tool before its model. Otherwise a finished tool shows that the provider takes the prompt.
        was_accepted = (has_tools or turn.has_raised_in_tool) and turn.has_model_answer
        outages = 0
        if may_be_refused(run.start) and is_outage(error) and not was_accepted:  # count messages, not their attempts
            outages = 1 if noted is None else max(noted.get("outages", 0) + (noted["id"] != turn.identity.id), 1)
        run.progress.note_failure(turn, is_excused=outages == 1)
        is_explained = run.progress.has_failed_at_once or was_accepted or 0 < outages < MAX_OUTAGES
        return outages, may_be_refused(run.start) and self._options.keep_failed and not is_explained


def may_be_refused(start: TurnStart) -> bool:
    """Return whether a turn begins after a doubtful exchange that its agent remembers. A function has no state."""
    return start.transcript.is_doubtful and start.state is not None
