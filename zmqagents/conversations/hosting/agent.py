"""The Core agent behind each conversation. ``ConversationAgent._converse`` admits every turn, whoever has sent it.

A conversation is the snapshot that was taken after its last successful turn: the adapter's state and the transcript.
A turn reads it and, if it succeeds, replaces it. So nothing needs undoing after a failure, and ``save_state`` never
waits for a turn.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, cast

from autogen_core import MessageContext, rpc

from zmqagents._platform import environment
from zmqagents.conversations import admission
from zmqagents.conversations.adapter import Adapter, TurnResult
from zmqagents.conversations.admission import (
    AnswerTally,
    CollectAnswers,
    EarlierWork,
    FailedAnswer,
    RefuseTurn,
    RepeatResponse,
    RunTurn,
    TurnAdmission,
    TurnRequest,
    TurnStart,
)
from zmqagents.conversations.context import PausedError, TurnContext
from zmqagents.conversations.history import stored_turns
from zmqagents.conversations.history.differences import difference
from zmqagents.conversations.history.message_log import MessageLog
from zmqagents.conversations.history.phases import AnsweringJob, Idle, Move, Paused
from zmqagents.conversations.history.stored_turns import StateFiles
from zmqagents.conversations.history.transcript import Transcript
from zmqagents.conversations.hosting import answering
from zmqagents.conversations.hosting.approvers import Approvers
from zmqagents.conversations.hosting.base import Hosting, TurnOutcome, has_reader, is_job
from zmqagents.conversations.hosting.deadlines import Deadlines, is_expiry, is_reminder, may_decline, stored_retry
from zmqagents.conversations.hosting.loaded import LoadedConversation
from zmqagents.conversations.hosting.options import DEFAULT_MAX_HISTORY, HostOptions
from zmqagents.conversations.hosting.parts import send_text, send_turn_part
from zmqagents.conversations.hosting.repeats import WatchedTurn
from zmqagents.conversations.hosting.replacing import check_replaceable
from zmqagents.conversations.hosting.source import AgentSource
from zmqagents.conversations.hosting.stopping import StoppedReplay, StoppedTurn
from zmqagents.conversations.messages import (
    FRONTEND_TOOLS,
    ConversationDismissal,
    ConversationQuery,
    ConversationResponse,
    ConversationStop,
    ConversationTurn,
    ConversationView,
    ExtendedConversationTurn,
    FrontendTool,
    TurnInput,
    TurnResponse,
    Usage,
    dump,
    load,
    to_json,
)
from zmqagents.conversations.objects import copied
from zmqagents.conversations.order import UNFINISHED, TurnOrder
from zmqagents.conversations.replay.journal import TurnJournal, is_overtaken
from zmqagents.conversations.replay.notes import TurnNotes
from zmqagents.conversations.shared_state import SharedKeys
from zmqagents.conversations.tool_errors import ToolErrors
from zmqagents.conversations.turn import Turn, TurnToken
from zmqagents.errors import (
    InputRequiredError,
    InvalidAnswerError,
    JobError,
    JobNotFoundError,
    ReplaceRefusedError,
    RuntimeNotStartedError,
    StateError,
)
from zmqagents.runtime.api.agents import concurrency, interleave, persistent
from zmqagents.runtime.api.approvals import Approval
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.runtime.api.current_job import begin_turn, hide_message, is_recording
from zmqagents.runtime.api.jobs import JobState, time_of
from zmqagents.runtime.api.records import OutcomeReport
from zmqagents.runtime.api.users import User

logger = logging.getLogger("zmqagents")

MAX_HISTORY_BYTES = 32 << 20  # or a quarter of max_message_bytes, so that a response can carry the whole history
_FORGETS_TOOLS = "%s forgets the tools that a failed answer to turn %r has finished, and its model may repeat them: %s"
_LOST_STEPS = "that answer's steps are no longer stored"


@concurrency(per_agent=1)
@persistent(roll_back=False)  # a turn that is cut off changes only its notes, from which its retry continues
class ConversationAgent(LoadedConversation):
    """One conversation with a hosted agent. Subclasses add the messages and stored forms of a ``RemoteAgent``."""

    token_class: ClassVar[type[TurnToken]] = TurnToken
    hosting: ClassVar[Hosting] = Hosting(HostOptions())
    """What the agent's conversations share. ``host`` registers a subclass with its own."""

    def __init__(self, source: AgentSource, name: str, max_history: int = DEFAULT_MAX_HISTORY) -> None:
        super().__init__(source, name)
        self._max_history = max_history
        self._options = self.hosting.options
        self._is_in_turn = False
        self._stopping_id = ""
        """The turn that a caller is about to cancel with ``keep=True``."""
        self._untried_ids: object = None
        """The ``ids`` of the requests that this instance has made, until a turn begins to answer them."""

    @property
    def _cluster(self) -> ZmqAgentRuntime:
        return cast("ZmqAgentRuntime", self.runtime)

    @property
    def _approvers(self) -> Approvers:
        options, can_edit_arguments = self._options, self._source.first.can_edit_arguments
        return Approvers(self.runtime, self.id, options.approvers, can_edit_arguments, options.approvers_see_message)

    @property
    def _deadlines(self) -> Deadlines:
        return Deadlines(self._cluster, self.id)

    def _shared(self, state: Any, transcript: Transcript) -> SharedKeys:
        return SharedKeys(self._options.shared_state or (), self._source.first, state, transcript)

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
                await check_replaceable(
                    self._cluster, self._approvers, transcript, message.replaces, force=message.force
                )
            except ReplaceRefusedError as error:
                view.refusal = str(error)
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

    async def _dismiss(self, ctx: MessageContext) -> None:
        # The answer may be waiting for a retry.
        failed, has_lost_steps = await self._tools_under_answers((*answering.FAILED, *UNFINISHED))
        can_keep = self._source.first.can_keep
        if has_lost_steps or (failed and not can_keep):
            reason = _LOST_STEPS if has_lost_steps else "its adapter can't keep a turn"
            logger.warning(_FORGETS_TOOLS, self.id, self._transcript.turns[-1]["id"], reason)
        if failed and can_keep:
            await self._keep_failed_answer(failed, ctx)
        else:
            self._replace_snapshot(self._state_before(), self._transcript.rolled_back())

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
            await self._keep_waiting_turn(ctx)
            return True
        known = self._transcript.find(message.turn_id, self._pack(self._state))
        if known is not None or not message.turn_id:
            return known is not None and known.get("stopped", False)
        return await self._keep_cancelled_turn(message.turn_id, ctx)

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
        elif self._source.first.can_keep and not failed:
            await self._keep_waiting_turn(ctx)
        else:  # this keeps a failed answer as a turn of its own, which shows who has decided
            await self._dismiss(ctx)

    def _waits_after(self, turn_id: str) -> bool:
        """Return whether requests are open, and this turn has made them. The empty id stands for any turn."""
        return not isinstance(self._transcript.phase, Idle) and turn_id in ("", self._transcript.turns[-1]["id"])

    # -- admission -----------------------------------------------------------------------------------------------------

    async def _converse(self, request: TurnRequest, ctx: MessageContext) -> TurnOutcome:
        """Wait for earlier turns, gather what they have left, and do what ``admit`` decides."""
        begin_turn()  # Stop must not wait for a replay, nor cause one
        hide_message()
        earlier = self._earlier_by_id(request)
        if earlier is not None:  # a repeat waits for nothing
            verdict = admission.admit(self._transcript, request, earlier)
        elif ahead := await self._wait_in_line(request, ctx):
            return TurnOutcome({}, behind=ahead)
        else:
            verdict = await self._admit(request, ctx.message_id)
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
                return await self._run_turn(request, start, ctx)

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
        if self._is_in_turn:  # the runtime lets a call chain re-enter its own agent
            raise RuntimeError(
                f"{self.id} is called by its own turn, and could never respond: use another conversation"
            )
        if is_recording():
            await self._order.wait_as_job(self._cluster, self.id, ctx.message_id)
        elif request.can_wait and not is_job(ctx):
            with suppress(StateError, JobError):  # the store has no jobs, or fails; a call doesn't depend on them
                return await self._order.ahead_of_call(self._cluster, self.id)
        return ""

    async def _admit(self, request: TurnRequest, job_id: str, *, is_stopped: bool = False) -> TurnAdmission:
        """Decide on a request with a new id. Raises ReplaceRefusedError, and what ``Approvers.bind`` does."""
        state = self._state
        transcript = self._transcript
        if request.replaces and await check_replaceable(
            self._cluster, self._approvers, transcript, request.replaces, force=request.force
        ):
            request = replace(request, context=self._shared(state, transcript).context_for_replacing(request.context))
            state = self._state_before()
            transcript = transcript.rolled_back()
        earlier = await self._earlier_work(request, transcript, job_id, is_stopped=is_stopped)
        can_edit_arguments = self._source.first.can_edit_arguments
        return admission.admit(transcript, request, earlier, state=state, can_edit_arguments=can_edit_arguments)

    async def _earlier_work(
        self, request: TurnRequest, transcript: Transcript, job_id: str, *, is_stopped: bool
    ) -> EarlierWork:
        """Gather the facts for ``admit``. A stopped turn is only replayed, so it can repeat no tool."""
        given = request.given
        approvers = self._approvers
        await approvers.withdraw_stale(given.answers or (), transcript)
        is_guarded = bool(approvers.guarded_in(transcript))
        if is_expiry(request, transcript):
            tally = await approvers.declined(transcript) if is_guarded else None
        elif is_stopped:
            tally = await approvers.bound_to(job_id, given, transcript) if is_guarded else None
        else:
            self._deadlines.check_in_time(given, transcript)
            tally = await approvers.bind(given, transcript) if is_guarded else None
        if is_stopped:
            return EarlierWork(tally=tally)
        if is_overtaken(self._transcript.revision):
            return EarlierWork(tally=tally, overtaken_id=job_id)
        # The search for a failed job reads the headers of all retained jobs. Only complete answers need it.
        if tally is None:
            is_complete = (given.answers or {}).keys() == {pending["id"] for pending in transcript.requests}
        else:
            is_complete = not tally.missing
        phase = transcript.phase
        if isinstance(phase, Idle) or phase.ids is self._untried_ids:
            return EarlierWork(tally=tally)
        failed = await answering.failed_answers(self.runtime, self.id, phase) if is_complete else []
        # After that search, since the job may expire during it.
        expired = await answering.expired_job(self.runtime, self.id, phase)
        return EarlierWork(tally=tally, failed=failed, expired=expired)

    def _collect(self, request: TurnRequest, tally: AnswerTally, ctx: MessageContext) -> TurnOutcome:
        """End a turn that brings only some answers. Its response has the requests that are still open."""
        response = dump(TurnResponse(requests=tally.missing))
        turn = _stored_turn(request, request.id or ctx.message_id, dump(tally.given), response, {})
        old = self._transcript
        appended = old.appended(turn, self._max_history, may_share=False)
        new = appended.moved(Move.COLLECT, turns=old.phase.turns + 1, asked=old.asked, collected=tally.collected)
        self._replace_snapshot(self._state, new)
        self._publish(turn["id"], old.phase.requester)
        return TurnOutcome(response)

    def _publish(self, turn_id: str, user: User | None, refusal: str | None = None) -> None:
        """Report the turn's success once the snapshot is committed. The runtime reports any other end of a job."""
        if self._options.publish_to is not None or self._options.on_turn_ended is not None:
            report = OutcomeReport(str(self.id), turn_id, "succeeded", self._transcript.requests, refusal)
            internals_of(self._cluster).report_with_state(report, user)

    def _state_before(self) -> Any:
        """Return the adapter's state before the last exchange."""
        state = self._pack(self._state)
        before = self._transcript.state_before(state)
        if before is state:  # the exchange is paused, and has changed nothing yet
            return self._state
        self._was_aborted = True  # an adapter in memory is at another point
        return self._unpack(before)

    # -- running -------------------------------------------------------------------------------------------------------

    async def _run_turn(self, request: TurnRequest, start: TurnStart, ctx: MessageContext) -> TurnOutcome:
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
            if job is not None and not answering.has_finished_tools(turn):
                with suppress(StateError):  # it must not replace the turn's error; a late answer is then refused
                    await self._note_answering_job(None)
            if turn.state_after_failure is not start.state:
                with suppress(StateError):  # likewise; the next turn then starts where this one did
                    await self._commit_snapshot(turn.state_after_failure, self._transcript)
                    self._state = turn.state_after_failure  # a call commits only when it ends
            await self._after_abort(adapter, turn.token)
            cause = turn.token.cause_of(error) if isinstance(error, Exception) and is_job(ctx) else error
            if cause is error:
                raise
            raise cause from None  # so that Retry(on=...) matches
        finally:
            self._is_in_turn = False
        written = self._finish_run(request, start, turn, result, is_paused=is_paused)
        self._publish(turn.identity.id, start.user, result.response.refusal)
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

    def _context(
        self, request: TurnRequest, turn_id: str, start: TurnStart, journal: TurnJournal | None
    ) -> WatchedTurn:
        origin = "" if start.given.answers is None or isinstance(start.phase, Idle) else start.phase.key
        resumed, notes = start.resumed()
        if notes is None and journal is None and not self._all_hosts_are_current():  # one may answer a call's `ask`
            notes = TurnNotes(is_legacy=True)
        tool_errors = ToolErrors()
        # The start's context is that of the exchange's message, whose state the agent may have changed since.
        sent_state = (start.context if isinstance(start.phase, Idle) else request.context).get("state")
        return WatchedTurn(
            Turn(self._name, self.id.key, turn_id, origin, copied(start.context), start.user),
            resumed,
            start.state,
            self.token_class(),
            send=None if request.send is None else partial(request.send, tool_errors),
            journal=journal,
            notes=notes,
            is_streaming=self._options.stream and has_reader(),
            reported=self.hosting.reported,
            on_usage=partial(_count_tokens, self.runtime, self.id.type),
            approvers=self._options.approvers,
            tool_errors=tool_errors,
            is_trusted=start.is_trusted(request),
            input_keys=self._options.input_keys,
            shows_reasoning=self._options.reasoning,
            shared_keys=self._options.shared_state or (),
            client_state=self._shared(start.state, start.transcript).to_write(sent_state),
            persisted_fields=self.hosting.persisted_fields,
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

    async def _set_options(self, turn: TurnContext) -> None:
        if self._options.frontend_tools:
            turn.frontend_tools = [load(FrontendTool, tool) for tool in turn.identity.context.get(FRONTEND_TOOLS, ())]
        if self._options.options is None:
            return
        returned = self._options.options(turn)
        options = await returned if inspect.isawaitable(returned) else returned
        if not isinstance(options, Mapping):
            raise TypeError(f"the options= function of {self._name!r} has to return a dictionary, not {options!r:.80}")
        turn.options = options

    def _finish(
        self,
        request: TurnRequest,
        start: TurnStart,
        turn_id: str,
        result: TurnResult,
        move: Move,
        *,
        has_tools: bool,
        messages: MessageLog,
        **members: Any,
    ) -> dict[str, Any]:
        """Replace the snapshot with that after this turn. Returns the dumped response.

        If the turn has made requests, ``members`` are the fields of the next phase.
        """
        asked = zip(result.response.requests, members.get("ids", ()), strict=True)
        expires = self._deadlines.after(self._options.answer_timeout_s)
        requests = tuple(self._approvers.published(pending, public_id, expires) for pending, public_id in asked)
        response = messages.added_to(dump(replace(result.response, requests=requests)))
        given = dict(request.input) if start.given.answers is None else dump(start.given)
        flags = {"stopped": move is Move.KEEP, "tools": has_tools}
        turn = _stored_turn(request, turn_id, given, response, flags)
        if any(pending.approvers is not None for pending in requests):
            members["asked"] = response["requests"]
        may_share = turn["bytes"] >= stored_turns.LARGE_BYTES and self._all_hosts_are_current()
        undo = None if requests else self._undo(start, result.state, start.phase.turns + 1)
        appended = start.transcript.appended(turn, self._max_history, may_share=may_share)
        transcript = appended.moved(move, undo=undo, **members)
        # A turn that answers may be the one that puts the files of a paused message into the state.
        may_share = may_share or (isinstance(start.phase, Paused) and self._all_hosts_are_current())
        self._replace_snapshot(result.state, transcript, start.decided, may_share=may_share)
        return {name: value for name, value in response.items() if name != "messages"}

    def _undo(self, start: TurnStart, state: Any, turns: int) -> dict[str, Any]:
        before = start.phase.before or self._pack(start.state)
        sent = self._shared(start.state, start.transcript).listed(start.context.get("state"))
        return {"turns": turns, "before": difference(self._pack(state), before), **({"state": sent} if sent else {})}

    def _all_hosts_are_current(self) -> bool:
        """Return whether every host can expand a history that shares contents. Release 0.3.0 can't."""
        if not isinstance(self.runtime, ZmqAgentRuntime):
            return True
        try:
            hosts = [peer for peer in self.runtime.peers() if self.id.type in peer.agent_types]
        except RuntimeNotStartedError:  # this worker is stopping
            return False
        return all(ConversationStop.__name__ in peer.reads for peer in hosts)

    def _replace_snapshot(
        self, state: Any, transcript: Transcript, decided: Sequence[Approval] = (), *, may_share: bool = False
    ) -> None:
        self._update_records(transcript, decided)
        old = StateFiles(self._pack(self._state))
        new = StateFiles(self._pack(state))
        max_bytes = min(MAX_HISTORY_BYTES, self._max_state_bytes // 4)
        self._transcript = transcript.following(old, new, may_share=may_share).bounded(max_bytes, new)
        self._state = state

    def _update_records(self, transcript: Transcript, decided: Sequence[Approval] = ()) -> None:
        """Make the inbox and the deadline follow the transcript, which is about to be replaced with this one."""
        if writes := self._approvers.changes(self._transcript, transcript, decided):
            internals_of(self._cluster).write_with_state(self.id, writes)
        self._deadlines.follow(self._transcript, transcript)

    # -- keep=True -----------------------------------------------------------------------------------------------------

    def _waiting_start(self) -> TurnStart:
        transcript = self._transcript
        context = transcript.phase.context or {}
        return TurnStart(TurnInput(answers={}), transcript, self._state, context, transcript.phase.requester)

    async def _tools_under_answers(self, states: tuple[JobState, ...]) -> tuple[list[FailedAnswer], bool]:
        """Return the answers to the open requests that have finished tools, and whether one has lost its steps."""
        transcript = self._transcript
        failed = await answering.failed_answers(self.runtime, self.id, transcript.phase, states)
        has_expired = bool(await answering.expired_job(self.runtime, self.id, transcript.phase))
        return failed, has_expired or (not failed and bool(await self._approvers.used_decisions(transcript)))

    async def _keep_failed_answer(self, failed: Sequence[FailedAnswer], ctx: MessageContext) -> None:
        """Add a failed answer to the history as a stopped turn, which shows who has decided."""
        answer, start = answering.furthest(failed, self._waiting_start())
        request = TurnRequest(answer.sent or dump(answer.given))
        stopped = await self._replay(request, answer.turn_id, start, StoppedReplay(start.failed_journal), ctx)
        result = TurnResult(stopped.state, TurnResponse(usage=stopped.usage))
        self._finish(request, start, answer.turn_id, result, Move.KEEP, has_tools=True, messages=stopped.messages)

    async def _keep_waiting_turn(self, ctx: MessageContext) -> None:
        transcript = self._transcript
        start = self._waiting_start()
        turn_id = transcript.turns[-1]["id"]
        failed, has_lost_steps = await self._tools_under_answers(answering.FAILED)
        if has_lost_steps:
            logger.warning(_FORGETS_TOOLS, self.id, turn_id, _LOST_STEPS)
        if failed:
            _, start = answering.furthest(failed, start)
        stopped = await self._replay(TurnRequest({}), turn_id, start, StoppedReplay(start.failed_journal), ctx)
        undo = self._undo(start, stopped.state, start.phase.turns)
        may_share = isinstance(start.phase, Paused) and self._all_hosts_are_current()
        answer = stopped.messages.added_to({}) if failed else None
        kept = transcript.without_requests(undo, answer, has_tools=bool(failed) or has_lost_steps)
        self._replace_snapshot(stopped.state, kept, may_share=may_share)

    async def _keep_cancelled_turn(self, turn_id: str, ctx: MessageContext) -> bool:
        job = self._cluster.job(self.id, turn_id)
        try:
            message = await job.message()
            if (await job.status()).state == "succeeded":  # so long ago that it has left the history
                return False
            # The replay works for the turn's user, whoever has stopped the turn.
            request = replace(TurnRequest.of(message), user=await internals_of(self._cluster).user_of(job))
            verdict = await self._admit(request, turn_id, is_stopped=True)
        except (JobNotFoundError, InputRequiredError, InvalidAnswerError, ReplaceRefusedError):
            return False  # that turn could not have run
        if not isinstance(verdict, RunTurn):
            return False
        start = verdict.start
        if await answering.expired_job(self.runtime, self.id, start.phase):
            logger.warning(_FORGETS_TOOLS, self.id, self._transcript.turns[-1]["id"], _LOST_STEPS)
        stopped = self.hosting.stopped.take(Turn(self._name, self.id.key, turn_id), self._transcript.revision)
        if stopped is None or stopped.may_lag:
            # This turn may have been refused, or not have got as far as an earlier answer.
            is_answer = start.given.answers is not None
            failed = await answering.failed_answers(self.runtime, self.id, start.phase) if is_answer else []
            if failed:
                _, start = answering.furthest(failed, start)
                steps = StoppedReplay(start.failed_journal)
            else:
                steps = StoppedReplay(await internals_of(self._cluster).journal_of(job))
            if stopped is None or failed or not steps.is_empty or isinstance(start.phase, Paused):
                stopped = await self._replay(request, turn_id, start, steps, ctx)
        result = TurnResult(stopped.state, TurnResponse(usage=stopped.usage))
        self._finish(
            request, start, turn_id, result, Move.KEEP, has_tools=stopped.has_finished_tools, messages=stopped.messages
        )
        return True

    async def _replay(
        self, request: TurnRequest, turn_id: str, start: TurnStart, steps: StoppedReplay, ctx: MessageContext
    ) -> StoppedTurn:
        adapter = await self._ready_adapter(start.state)
        turn = self._context(request, turn_id, start, steps)
        with turn.catching_up():
            await self._set_options(turn)
            try:
                return await steps.run(adapter, turn, ctx.cancellation_token)
            finally:
                await self._after_abort(adapter, turn.token)


def _count_tokens(runtime: object, agent_type: str, usage: Usage) -> None:
    """Add a model call to the metrics. As a method, it would let a framework's cycles retain the conversation."""
    if isinstance(runtime, ZmqAgentRuntime):
        internals_of(runtime).count_tokens(agent_type, usage.input_tokens, usage.output_tokens)


def _stored_turn(
    request: TurnRequest, turn_id: str, given: dict[str, Any], response: dict[str, Any], flags: Mapping[str, bool]
) -> stored_turns.StoredTurn:
    """Return what the history has of a turn that ends now. ``given`` is its admitted input."""
    finished = time_of(environment.current.wall_us() // 1_000).isoformat(timespec="milliseconds")
    turn: dict[str, Any] = {"id": turn_id, "finished": finished, "input": given, "response": response}
    turn |= {name: True for name, is_set in flags.items() if is_set}
    if request.extras or given != request.input:
        turn["digest"] = stored_turns.request_digest(request.input, request.extras)
    if request.native is not None and request.id:
        turn["native"] = request.native.digest
    turn["bytes"] = stored_turns.size_of(turn)
    return turn
