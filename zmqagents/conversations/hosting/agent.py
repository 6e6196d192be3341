"""The Core agent behind each conversation. ``ConversationAgent._converse`` admits every turn, whoever has sent it.

A conversation is the snapshot that was taken after its last successful turn: the adapter's state and the transcript.
A turn reads it and, if it succeeds, replaces it. So nothing needs undoing after a failure, and ``save_state`` never
waits for a turn. ``keeper.py`` has the exceptions: the turns that are kept although they have not succeeded.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from autogen_core import MessageContext, rpc

from zmqagents.conversations import admission
from zmqagents.conversations.adapter import Adapter, TurnResult
from zmqagents.conversations.admission import (
    AnswerTally,
    CollectAnswers,
    EarlierWork,
    RefuseTurn,
    RepeatResponse,
    RunTurn,
    TurnRequest,
    TurnStart,
)
from zmqagents.conversations.context import PausedError, TurnContext
from zmqagents.conversations.history.phases import AnsweringJob, Idle, Move
from zmqagents.conversations.history.transcript import is_to_be_kept
from zmqagents.conversations.hosting import answering
from zmqagents.conversations.hosting.base import TurnOutcome, is_job
from zmqagents.conversations.hosting.deadlines import is_reminder, may_decline, stored_retry
from zmqagents.conversations.hosting.keeper import RunProgress, TurnKeeper
from zmqagents.conversations.hosting.options import DEFAULT_MAX_HISTORY
from zmqagents.conversations.hosting.parts import send_text, send_turn_part
from zmqagents.conversations.hosting.source import AgentSource
from zmqagents.conversations.hosting.taker import stored_turn
from zmqagents.conversations.messages import (
    ConversationDismissal,
    ConversationQuery,
    ConversationReset,
    ConversationResponse,
    ConversationStop,
    ConversationTurn,
    ConversationView,
    ExtendedConversationTurn,
    TurnResponse,
    dump,
    to_json,
)
from zmqagents.conversations.order import UNFINISHED, TurnOrder
from zmqagents.errors import (
    JobError,
    JobNotFoundError,
    ReplaceRefusedError,
    StateError,
    UnsupportedError,
)
from zmqagents.runtime.api.agents import concurrency, interleave, persistent
from zmqagents.runtime.api.client import internals_of
from zmqagents.runtime.api.current_job import begin_turn, has_timed_out, hide_message, is_recording
from zmqagents.runtime.api.records import OutcomeReport
from zmqagents.runtime.api.users import User

logger = logging.getLogger("zmqagents")


@concurrency(per_agent=1)
@persistent(roll_back=False)  # a turn that is cut off changes only its notes, from which its retry continues
class ConversationAgent(TurnKeeper):
    """One conversation with a hosted agent. Subclasses add the messages and stored forms of a ``RemoteAgent``."""

    def __init__(self, source: AgentSource, name: str, max_history: int = DEFAULT_MAX_HISTORY) -> None:
        super().__init__(source, name, max_history)
        self._is_in_turn = False
        self._stopping_id = ""
        """The turn that a caller is about to cancel with ``keep=True``."""

    # -- messages ------------------------------------------------------------------------------------------------------

    @rpc
    async def on_conversation_turn(
        self, message: ConversationTurn | ExtendedConversationTurn, ctx: MessageContext
    ) -> ConversationResponse:
        """Take a turn, once per id."""
        outcome = await self._converse(replace(TurnRequest.of(message), send=send_turn_part), ctx)
        return ConversationResponse(self.hosting.with_output_keys(outcome.response), outcome.behind)

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        """Answers a text, and remembers the conversation."""
        outcome = await self._converse(replace(TurnRequest.of(message), send=send_text), ctx)
        return outcome.text

    @interleave
    @rpc
    async def on_query(self, message: ConversationQuery, ctx: MessageContext) -> ConversationView:  # noqa: ARG002
        """Report the conversation as of its last successful turn."""
        transcript = self._transcript
        state = self._pack(self._state)
        adapter = self._source.first
        end = transcript.index_of(message.before) if message.before else len(transcript.turns)
        if message.turn_id:
            turns = list(filter(None, [transcript.find(message.turn_id, state)]))
        else:
            surplus = max(len(transcript.turns) - self._max_history, 0)  # old turns are dropped in batches
            count = max((end or 0) - surplus, 0)
            turns = transcript.latest(count if message.last is None else min(message.last, count), state, end=end)
        turns = [{**turn, "response": self.hosting.with_output_keys(turn["response"])} for turn in turns]
        editable = admission.editable_requests(transcript, can_edit_arguments=adapter.can_edit_arguments)
        view = ConversationView(turns, transcript.requests, adapter.can_keep, editable, has_before=end is not None)
        view.media_types = list(self._options.media_types or adapter.media_types)
        if message.data_schema:
            view.data_schema = adapter.data_schema(self._options.input_keys)
        if message.client_state is not None and self._options.shared_state:
            shared = self._shared(self._state, transcript)
            view.shared_state = {**shared.values(), **shared.changes(message.client_state)}
        requester = transcript.phase.requester
        view.requester = None if requester is None else requester.id
        if message.replaces:
            try:
                await self._check_replaceable(message, message.turn_id)
            except ReplaceRefusedError as error:
                view.refusal, view.needs_force = str(error), error.needs_force
        if self._options.max_replaceable > 1:
            view.replaceable = transcript.replaceable
        view.keeps_failed = self._options.keep_failed is not False
        if message.failure and (failure := await self._standing_failure()) is not None and failure.get("tools"):
            view.failure = failure
        if message.stopping and adapter.can_keep:  # else the caller gives up, and may cancel the turn instead
            self._stopping_id = message.stopping
            self._order = TurnOrder()  # the next turn has to look for the job that keeps this one
        return view

    @rpc
    async def on_dismissal(self, message: ConversationDismissal, ctx: MessageContext) -> bool:
        """Drop the open requests, but not the tools that an answer has finished. Returns False if none is open."""
        if not self._waits_after(message.turn_id):
            return False
        await self._dismiss(ctx)
        return True

    @rpc
    async def on_stop(self, message: ConversationStop, ctx: MessageContext) -> bool:
        """Keep what a cancelled or waiting turn has finished. Returns False if there is no such turn."""
        if not self._source.first.can_keep:
            raise admission.cannot_keep(self._name)
        if is_job(ctx):
            with suppress(JobNotFoundError):  # the caller cancels it too, unless it has died meanwhile
                await self._cluster.job(self.id, message.turn_id).cancel()
            await self._order.wait_as_job(self._cluster, self.id, ctx.message_id)
        if self._waits_after(message.turn_id):
            await (self._give_up_requests(ctx) if message.needs_tools else self._keep_waiting_turn(ctx))
            return True
        known = self._transcript.find(message.turn_id, self._pack(self._state))
        if known is not None or not message.turn_id:
            return known is not None and known.get("stopped", False)
        return await self._keep_ended_turn(message.turn_id, ctx, needs_tools=message.needs_tools)

    @rpc
    async def on_conversation_reset(self, message: ConversationReset, ctx: MessageContext) -> bool:  # noqa: ARG002
        """Replace the agent and its state, and retain the history.

        It overtakes a turn that waits for a retry, since that may be unable to succeed before the reset.
        """
        self._check_not_in_turn()
        if self._options.persisted_fields and type(self._source.first).state_after_reset is Adapter.state_after_reset:
            raise UnsupportedError(f"{self._name!r} would lose its persisted fields: override state_after_reset")
        # Finished tools first reach the history and the persisted fields, so that no later message has them to keep.
        if not isinstance(self._transcript.phase, Idle):
            await self._dismiss(ctx, keep=True)
        elif (failure := await self._standing_failure()) is not None and is_to_be_kept(failure):
            await self._keep_failed_message(failure, TurnRequest({}), ctx)
        adapter: Adapter[Any] = await self._current_adapter()
        self._replace_snapshot(adapter.state_after_reset(self._state), self._transcript.after_reset())
        await self.close()  # an agent from a factory may remember more than its state has
        return True

    @rpc(match=is_reminder)  # AutoGen tries the handlers in alphabetical order
    async def on_deadline(self, message: ConversationQuery, ctx: MessageContext) -> None:
        """Take the next step toward closing the expired requests; see ``deadlines.py``."""
        if all(request["id"] != message.deadline_of for request in self._transcript.asked):
            self._deadlines.delete(message.deadline_of)  # an earlier release has closed them, or a state was loaded
            return
        await self._approvers.close_expired(self._transcript)
        if [job async for job in self._cluster.jobs(self.id, state=UNFINISHED)]:
            return
        # Declining would contradict the tools that an answer has finished before its turn failed.
        failed, has_lost_steps = await self._tools_under_answers(answering.FAILED)
        if may_decline(self._transcript, self._source.first) and not (failed or has_lost_steps):
            self._transcript = self._deadlines.decline(self._transcript)
        else:  # this keeps a failed answer as a turn of its own, which shows who has decided
            await self._dismiss(ctx, keep=True)

    def _waits_after(self, turn_id: str) -> bool:
        """Return whether requests are open, and this turn has made them. The empty id stands for any turn."""
        return not isinstance(self._transcript.phase, Idle) and turn_id in ("", self._transcript.turns[-1]["id"])

    # -- admission -----------------------------------------------------------------------------------------------------

    async def _converse(self, request: TurnRequest, ctx: MessageContext) -> TurnOutcome:
        """Wait for earlier turns, gather what they have left, and do what ``admit`` decides."""
        begin_turn()  # Stop must not wait for a replay, nor cause one
        hide_message()
        earlier = self._earlier_by_id(request)
        if earlier is None:  # a repeat waits for nothing
            if ahead := await self._wait_in_line(request, ctx):
                return TurnOutcome({}, behind=ahead)
            if self._transcript.failure is not None:
                await self._settle_failure(request, ctx)
                earlier = self._earlier_by_id(request)  # it may be the failed message itself, whose steps have expired
        if earlier is None:
            verdict = await self._admit(request, ctx.message_id)
        else:
            verdict = admission.admit(self._transcript, request, earlier)
        match verdict:
            case RepeatResponse(response, native):
                return TurnOutcome(response, native)
            case RefuseTurn(error):
                raise error
            case CollectAnswers(tally):
                return self._collect(request, tally, ctx)
            case RunTurn(start, overruled):
                for turn_id in overruled:
                    logger.warning("%s repeats the tools that followed the rejection in turn %r", self.id, turn_id)
                return await self._run_after_kept_turn(partial(self._run_turn, ctx=ctx), request, start)

    def _earlier_by_id(self, request: TurnRequest) -> EarlierWork | None:
        """Return what the conversation has under the request's id; None if that is new."""
        if not request.id:
            return None
        if request.native is not None and (cached := self._recent.find(request.id)) is not None:
            return EarlierWork(cached=cached)
        finished = self._transcript.find(request.id, self._pack(self._state))
        return None if finished is None else EarlierWork(finished)

    async def _wait_in_line(self, request: TurnRequest, ctx: MessageContext) -> str:
        """Wait for earlier turns if this is a job. For a call, return the id of a turn that its caller must await."""
        self._check_not_in_turn()
        if is_recording():
            await self._order.wait_as_job(self._cluster, self.id, ctx.message_id)
        elif request.can_wait and not is_job(ctx):
            with suppress(StateError, JobError):  # the store has no jobs, or fails; a call doesn't depend on them
                return await self._order.ahead_of_call(self._cluster, self.id)
        return ""

    def _check_not_in_turn(self) -> None:
        if self._is_in_turn:  # the runtime lets a call chain re-enter its own agent
            raise RuntimeError(
                f"{self.id} is called by its own turn, and could never respond: use another conversation"
            )

    def _collect(self, request: TurnRequest, tally: AnswerTally, ctx: MessageContext) -> TurnOutcome:
        """End a turn that brings only some answers. Its response has the requests that are still open."""
        response = dump(TurnResponse(requests=tally.missing))
        turn = stored_turn(request, request.id or ctx.message_id, dump(tally.given), response, {})
        old = self._transcript
        appended = self._appended(old, turn)
        new = appended.moved(Move.COLLECT, turns=old.phase.turns + 1, asked=old.asked, collected=tally.collected)
        self._replace_snapshot(self._state, new)
        self._publish(turn["id"], old.phase.requester)
        return TurnOutcome(response)

    def _publish(self, turn_id: str, user: User | None, refusal: str | None = None) -> None:
        """Report the turn's success once the snapshot is committed. The runtime reports any other end of a job."""
        if self._options.publish_to is not None or self._options.on_turn_ended is not None:
            report = OutcomeReport(str(self.id), turn_id, "succeeded", self._transcript.requests, refusal)
            internals_of(self._cluster).report_with_state(report, user)

    # -- running -------------------------------------------------------------------------------------------------------

    async def _run_turn(
        self, request: TurnRequest, start: TurnStart, progress: RunProgress, ctx: MessageContext
    ) -> TurnOutcome:
        """Run the adapter, and replace the snapshot if it succeeds or asks."""
        revision = self._transcript.revision
        self._untried_ids = None
        journal = await answering.journal_for(start, revision)
        adapter = await self._ready_adapter(start.state)
        turn = self._context(request, request.id or ctx.message_id, start, journal)
        if self._has_begun_turn:
            self._source.watch_for_repeats(adapter, turn)
            self._has_begun_turn = False
        self.hosting.stopped.take(turn.identity, revision)  # that of an earlier attempt is outdated now
        job = answering.answering_job(start) if is_job(ctx) else None
        if job is not None:
            await self._note_answering_job(job)
        revocations = await self._approvers.mark_decisions_used(start)
        is_paused = False
        self._is_in_turn = True
        try:
            result, native = await turn.run(lambda: self._work(adapter, turn, request, start), ctx.cancellation_token)
        except PausedError:
            is_paused = True
            await self._after_abort(adapter, turn.token)
            result = TurnResult(start.state, TurnResponse(requests=tuple(turn.requests.values())))
            native = None
        except BaseException as error:
            self._was_aborted = True
            if isinstance(error, asyncio.CancelledError) and turn.identity.id == self._stopping_id:
                await self.hosting.stopped.add(adapter, turn, revision, journal)
            self._transcript = answering.after_failure(self._transcript, start, turn, is_job=is_job(ctx))
            if revocations and not start.has_earlier_steps and turn.notes_after_failure() is None:
                await self._approvers.unmark_decisions(revocations)
            await self._store_failed_answer(start, turn, job)
            cause = turn.token.cause_of(error) if isinstance(error, Exception) else error
            if isinstance(error, Exception) or has_timed_out():
                with suppress(StateError):  # it must not replace the error; the next message then drops this turn
                    await self._note_failure(request, start, turn, progress, cause, ctx)
            await self._after_abort(adapter, turn.token)
            if cause is error or not is_job(ctx):
                raise
            raise cause from None  # so that Retry(on=...) matches
        finally:
            self._is_in_turn = False
        written = self._finish_run(request, start, turn, result, is_paused=is_paused)
        self._publish(turn.identity.id, start.user, result.response.refusal)
        if request.id and request.native is not None and request.native.is_cached and native is not None:
            self._recent.add(request.id, request.native.digest, native)
        return TurnOutcome(written, native)

    async def _store_failed_answer(self, start: TurnStart, turn: TurnContext, job: AnsweringJob | None) -> None:
        """Commit what the next answer needs to know of one that has failed or was cancelled."""
        if job is not None and not answering.has_finished_tools(turn):
            with suppress(StateError):  # it must not replace the turn's error; a late answer is then refused
                await self._note_answering_job(None)
        if turn.state_after_failure is not start.state:
            with suppress(StateError):  # likewise; the next turn then starts where this one did
                await self._commit_snapshot(turn.state_after_failure, self._transcript)

    def _finish_run(
        self, request: TurnRequest, start: TurnStart, turn: TurnContext, result: TurnResult, *, is_paused: bool
    ) -> dict[str, Any]:
        """Finish a turn that has responded or asked, and return its dumped response."""
        output = result.response.output
        output_type = result.response.output_type or ("" if output is None else type(output).__name__)
        requests = tuple(map(self._approvers.assigned, result.response.requests))
        response = replace(result.response, requests=requests, usage=turn.usage, output_type=output_type)
        if any(pending.approvers is not None for pending in requests) and not self._all_hosts_are_current():
            raise admission.needs_upgrade("approvers=", self._name)
        move = Move.RESPOND
        members = {}
        if response.requests:
            move = Move.PAUSE if is_paused else Move.REQUEST
            members = admission.fields_after(start, turn, response, self._pack(start.state), is_paused=is_paused)
            members["retry"] = None if self._options.answer_timeout_s is None else stored_retry()
            self._untried_ids = members["ids"]
        return self._finish(
            request,
            start,
            turn.identity.id,
            TurnResult(result.state, response),
            move,
            has_tools=turn.has_finished_tools,
            messages=turn.messages,
            **members,
        )

    async def _note_answering_job(self, job: AnsweringJob | None) -> None:
        if self._transcript.phase.job != job:
            await self._commit_snapshot(self._state, self._transcript.with_answering_job(job))

    async def _work(
        self, adapter: Adapter[Any], turn: TurnContext, request: TurnRequest, start: TurnStart
    ) -> tuple[TurnResult, Any]:
        for request_id in (approval.name for approval in start.decided):
            decision = start.given.decisions[request_id]
            detail = {"request": request_id, "answer": (start.given.answers or {})[request_id], **to_json(decision)}
            await turn.add_to_timeline(f"decided by {decision.user}", detail)
        await self._set_options(turn)
        outcome = (await adapter.run(turn), None) if request.native is None else await request.native.run(adapter, turn)
        turn.notes.warn_of_unread_refusals()
        return outcome
