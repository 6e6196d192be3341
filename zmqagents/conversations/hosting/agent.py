"""The Core agent behind each conversation. ``ConversationAgent._converse`` admits every turn, whoever has sent it.

A conversation is the snapshot that was taken after its last successful turn: the adapter's state and the transcript.
A turn reads it and, if it succeeds, replaces it. So nothing needs undoing after a failure, and ``save_state`` never
waits for a turn.

This module runs turns. ``keeper.py`` decides what a failed turn leaves behind, and which turns are kept although they
have not succeeded. ``ending.py`` handles the messages that end one early, and ``reading.py`` answers queries.
"""

from __future__ import annotations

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
from zmqagents.conversations.history.phases import Move
from zmqagents.conversations.hosting import answering
from zmqagents.conversations.hosting.base import TurnOutcome, is_job
from zmqagents.conversations.hosting.ending import EarlyEndings
from zmqagents.conversations.hosting.keeper import RunProgress
from zmqagents.conversations.hosting.parts import send_text, send_turn_part
from zmqagents.conversations.hosting.reading import ConversationReader
from zmqagents.conversations.hosting.taker import stored_turn
from zmqagents.conversations.messages import (
    ConversationResponse,
    ConversationTurn,
    ExtendedConversationTurn,
    TurnResponse,
    dump,
    to_json,
)
from zmqagents.errors import JobError, StateError
from zmqagents.runtime.api.agents import concurrency, persistent
from zmqagents.runtime.api.client import internals_of
from zmqagents.runtime.api.current_job import begin_turn, current_retry, is_recording
from zmqagents.runtime.api.records import OutcomeReport
from zmqagents.runtime.api.users import User

logger = logging.getLogger("zmqagents")


@concurrency(per_agent=1)
@persistent(roll_back=False)  # a turn that is cut off changes only its notes, from which its retry continues
class ConversationAgent(EarlyEndings, ConversationReader):
    """One conversation with a hosted agent. Subclasses add the messages and stored forms of a ``RemoteAgent``."""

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

    # -- admission -----------------------------------------------------------------------------------------------------

    async def _converse(self, request: TurnRequest, ctx: MessageContext) -> TurnOutcome:
        """Wait for earlier turns, gather what they have left, and do what ``admit`` decides."""
        begin_turn()  # Stop must not wait for a replay, nor cause one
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
        if self._has_begun_turn:  # this agent has run an attempt that this one may replay
            self._source.watch_for_repeats(adapter, turn)
            self._has_begun_turn = False
        self.hosting.stopped.take(turn.identity, revision)  # that of an earlier attempt is outdated now
        job = answering.answering_job(start) if is_job(ctx) else None
        if job is not None:  # before any tool runs, since the job may end where no host sees it
            await self._note_answering_job(job)
        revocations = await self._approvers.mark_decisions_used(start)
        is_paused = False
        self._is_in_turn = True
        try:
            result, native = await turn.run(lambda: self._work(adapter, turn, request, start), ctx.cancellation_token)
        except PausedError:  # a tool has called `ask`; the answer replays the turn from the same state
            is_paused = True
            await self._after_abort(adapter, turn.token)
            result = TurnResult(start.state, TurnResponse(requests=tuple(turn.requests.values())))
            native = None
        except BaseException as error:
            cause = await self._end_failed_run(
                error,
                request,
                start,
                progress,
                ctx,
                adapter=adapter,
                turn=turn,
                journal=journal,
                revision=revision,
                job=job,
                revocations=revocations,
            )
            if cause is error or not is_job(ctx):
                raise
            raise cause from None  # so that Retry(on=...) matches
        finally:
            self._is_in_turn = False
        written = self._finish_run(request, start, turn, result, is_paused=is_paused)
        self._publish(turn.identity.id, start.user, result.response.refusal)
        # A RemoteAgent that repeats this id needs the native response, which the history lacks.
        if request.id and request.native is not None and request.native.is_cached and native is not None:
            self._recent.add(request.id, request.native.digest, native)
        return TurnOutcome(written, native)

    def _finish_run(
        self, request: TurnRequest, start: TurnStart, turn: TurnContext, result: TurnResult, *, is_paused: bool
    ) -> dict[str, Any]:
        """Finish a turn that has responded or asked, and return its dumped response."""
        output = result.response.output
        output_type = result.response.output_type or ("" if output is None else type(output).__name__)
        requests = tuple(map(self._approvers.assigned, result.response.requests))
        response = replace(result.response, requests=requests, usage=turn.usage, output_type=output_type)
        # A host of release 0.3.0 knows no approvers, and would let anyone answer.
        if any(pending.approvers is not None for pending in requests) and not self._all_hosts_are_current():
            raise admission.needs_upgrade("approvers=", self._name)
        move = Move.RESPOND
        members = {}
        if response.requests:
            move = Move.PAUSE if is_paused else Move.REQUEST
            members = admission.fields_after(start, turn, response, self._pack(start.state), is_paused=is_paused)
            members["retry"] = None if self._options.answer_timeout_s is None else current_retry()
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
