"""A conversation's side of the inbox; ``runtime/durable/store/turn_approvals.py`` has its records.

While any open request has approvers, answers come singly. The owner's are collected in the transcript. An approver's
count only from the request's record, whichever message has brought them. The turn that completes the answers binds all
decisions to its job before any tool runs, so that they end with it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

from autogen_core import AgentId, AgentRuntime

from zmqagents._logging import Log
from zmqagents.conversations.admission import (
    AnswerSet,
    TurnStart,
    checked_answers,
    editable_requests,
    waits_for_answers,
)
from zmqagents.conversations.history.phases import Paused
from zmqagents.conversations.history.transcript import Transcript
from zmqagents.conversations.hosting import deadlines
from zmqagents.conversations.messages import DECLINE, Decision, InputRequest, TurnInput, load
from zmqagents.errors import InvalidAnswerError, StateError
from zmqagents.runtime.api.approvals import Approval, Content, Guard, OpenRequest, TurnApprovals
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.runtime.api.current_job import current_run
from zmqagents.runtime.api.jobs import NEVER_MS, time_of
from zmqagents.state.records import Write

logger = Log()

MAX_MESSAGE_CHARS = 10_000


@dataclass(frozen=True)
class Approvers:
    """Decides whose answers count in one conversation, and keeps its requests in the inbox."""

    runtime: AgentRuntime
    agent: AgentId
    by_tool: Mapping[str, str]
    """The argument ``approvers`` of ``host``."""
    can_edit_arguments: bool
    shows_message: bool = False
    """The argument ``approvers_see_message`` of ``host``."""

    def assigned(self, request: InputRequest) -> InputRequest:
        """Return the request with the approvers that ``host`` names for its tool, unless it has its own."""
        return replace(request, approvers=request.approvers or self.by_tool.get(request.tool or ""))

    def published(self, request: InputRequest, public_id: str, expires: datetime | None) -> InputRequest:
        """Return an ``assigned`` request as callers see it."""
        approval_id = None if request.approvers is None else self._inbox.new_id(public_id)
        call_id = request.tool_call_id or None  # some providers give all calls an empty id
        return replace(request, id=public_id, expires=expires, approval_id=approval_id, tool_call_id=call_id)

    def guarded_in(self, transcript: Transcript) -> list[InputRequest]:
        """Return the requests that have approvers, decided or not. A deploy may have added approvers since."""
        requests = (self.assigned(load(InputRequest, asked)) for asked in transcript.asked)
        return [request for request in requests if request.approvers is not None]

    @property
    def _inbox(self) -> TurnApprovals:
        records = internals_of(self.runtime).records if isinstance(self.runtime, ZmqAgentRuntime) else lambda: None
        return TurnApprovals(str(self.agent), records)

    # -- the inbox -----------------------------------------------------------------------------------------------------

    def changes(self, old: Transcript, new: Transcript, decided: Sequence[Approval] = ()) -> list[Write]:
        """Return the writes that update the inbox for a new transcript. Raises StateError or MessageTooLargeError."""
        before = {request.id for request in self.guarded_in(old)}
        after = {request.id: request for request in self.guarded_in(new)}
        filings = [self._filing(request, new) for request in after.values() if request.id not in before]
        return self._inbox.changes(before - after.keys(), decided, filings)

    def _filing(self, request: InputRequest, transcript: Transcript) -> Write:
        identifier = request.approval_id or self._inbox.new_id(request.id)
        guard = Guard(identifier, request.approvers or "", transcript.phase.requester, str(self.agent))
        is_editable = request.id in self._editable(transcript)
        deadline_ms = NEVER_MS if request.expires is None else deadlines.ms_of(request.expires)
        approval = Approval(self._inbox.key(request.id), guard, request.kind, request.id, is_editable, deadline_ms)
        message = _message_of(transcript) if self.shows_message else None
        return approval.write(Content(request.text, request.tool, request.arguments, message=message).checked())

    def _editable(self, transcript: Transcript) -> Collection[str]:
        return editable_requests(transcript, can_edit_arguments=self.can_edit_arguments)

    async def withdraw_stale(self, answered: Collection[str], transcript: Transcript) -> None:
        """Delete the records of requests that the conversation has lost, as when its state was replaced."""
        if (run := current_run()) is not None:
            await self._inbox.withdraw(sorted(set(answered) - {asked["id"] for asked in transcript.asked}), run)

    async def close_expired(self, transcript: Transcript) -> None:
        """Make the records of the open requests refuse decisions, also from a process whose clock is behind."""
        await self._inbox.expire([request.id for request in self.guarded_in(transcript)])

    # -- answers -------------------------------------------------------------------------------------------------------

    async def bind(self, given: TurnInput, transcript: Transcript) -> AnswerSet:
        """Bind the approvers' decisions to the running turn, and return all answers so far.

        Raises:
            InputRequiredError: It is a message.
            NotApproverError: It answers a request that its user may not decide.
            AlreadyDecidedError: It answers one that is decided.
            InvalidAnswerError: An answer doesn't fit, or its job was retried, which voids the decisions.
        """
        answers = self._answers_in(given, transcript)
        run = current_run()
        while True:  # until no approver has changed a record in between
            stored = await self._stored(transcript)
            standing = await self._inbox.standing(stored, answers, run)
            answer_set = self._answer_set(given, transcript, standing)
            if await self._inbox.bind(standing, run, is_complete=not answer_set.missing):
                return answer_set

    async def bound_to(self, turn_id: str, given: TurnInput, transcript: Transcript) -> AnswerSet:
        """Return the answers bound to a cancelled turn, for a replay that starts no tool. No record changes."""
        self._answers_in(given, transcript)
        answer_set = self._answer_set(given, transcript, self._inbox.bound_to(turn_id, await self._stored(transcript)))
        if answer_set.missing:  # it was cancelled before it had bound every decision, so no tool has run
            raise InvalidAnswerError(f"turn {turn_id!r} was cancelled before all of its requests were answered")
        return answer_set

    async def declined(self, transcript: Transcript) -> AnswerSet:
        """Return the answers at the deadline: those that were collected, and a refusal of every other approval."""
        standing = [request for request in await self._stored(transcript) if request.approval.stage == "collected"]
        defaults = {asked["id"]: DECLINE for asked in transcript.asked if asked.get("kind") == "approval"}
        return self._answer_set(TurnInput(), transcript, standing, defaults)

    def _answers_in(self, given: TurnInput, transcript: Transcript) -> Mapping[str, Any]:
        answers = given.answers
        if answers is None:
            raise waits_for_answers(request["id"] for request in transcript.requests)
        if not answers:
            raise InvalidAnswerError("the answers are empty")
        own = transcript.collected.keys()
        if unknown := answers.keys() - ({request["id"] for request in transcript.asked} - own):
            raise InvalidAnswerError(f"{sorted(unknown)!r:.200} are not among the open requests")
        return answers

    async def _stored(self, transcript: Transcript) -> list[OpenRequest]:
        """Return the requests' records, creating any for a request made before its tool had approvers."""
        guarded = self.guarded_in(transcript)
        while True:
            found = await self._inbox.read(request.id for request in guarded)
            unfiled = [request for request, record in zip(guarded, found, strict=True) if record is None]
            if not unfiled:
                return [record for record in found if record is not None]
            # If another writer has filed one meanwhile, this fails, and the next read finds that record.
            await self._inbox.write([self._filing(request, transcript) for request in unfiled])

    def _answer_set(
        self,
        given: TurnInput,
        transcript: Transcript,
        standing: Sequence[OpenRequest],
        defaults: Mapping[str, Any] | None = None,
    ) -> AnswerSet:
        guarded = {request.id for request in self.guarded_in(transcript)}
        own = {name: answer for name, answer in (given.answers or {}).items() if name not in guarded}
        collected = {**transcript.collected, **own}
        answers = {
            **(defaults or {}),
            **collected,
            **{record.approval.name: record.content.answer for record in standing},
        }
        requests = [self.assigned(load(InputRequest, asked)) for asked in transcript.asked]
        answered = [request for request in requests if request.id in answers]
        checked = checked_answers(TurnInput(answers=answers), answered, self._editable(transcript))
        decisions = dict(checked.decisions)
        for approval in (record.approval for record in standing):
            if approval.verdict is not None:
                decision = decisions.get(approval.name, Decision())
                when = time_of(approval.verdict.decided_ms)
                decisions[approval.name] = replace(decision, user=approval.verdict.user, time=when)
        return AnswerSet(
            given=replace(checked, decisions=decisions),
            missing=tuple(request for request in requests if request.id not in answers),
            collected=collected,
            decided=tuple(record.approval for record in standing),
        )

    # -- used decisions ------------------------------------------------------------------------------------------------

    async def has_used_decisions(self, transcript: Transcript) -> bool:
        """Return whether tools may have finished under a decision on the open requests."""
        found = await self._inbox.read(request.id for request in self.guarded_in(transcript))
        return any(request is not None and request.content.used_decision is not None for request in found)

    async def mark_decisions_used(self, start: TurnStart) -> list[Write]:
        """Mark the turn's decisions as used before the agent acts, and return the writes for ``unmark_decisions``.

        Raises:
            AlreadyDecidedError: An earlier turn has acted on them, and its steps are lost.
        """
        has_only_rejected = all(answer is False for answer in (start.given.answers or {}).values())
        if not start.decided or (has_only_rejected and isinstance(start.phase, Paused)):  # see `admit`
            return []
        return await self._inbox.mark_used(start.decided, current_run(), has_earlier_steps=start.has_earlier_steps)

    async def unmark_decisions(self, revocations: Sequence[Write]) -> None:
        """Let the requests take any decision again, after a turn that failed before any tool had finished."""
        try:
            await self._inbox.write(revocations)
        except StateError as error:  # it must not replace the turn's own exception
            logger.warning(
                "requests-not-reopened",
                "could not reopen the requests of %s, so they accept only their earlier decisions: %s",
                self.agent,
                error,
            )


def _message_of(transcript: Transcript) -> str:
    """Return the text of the message that has led to the open requests, shortened to fit into a request's record."""
    text: str = transcript.exchange[0]["input"].get("text", "")
    shown = text if len(text) <= MAX_MESSAGE_CHARS else f"{text[:MAX_MESSAGE_CHARS]}… [abridged]"
    return shown.encode(errors="replace").decode()  # the record can't hold a lone surrogate
