"""A conversation's side of the inbox; see ``runtime/durable/store/approvals.py``.

While any open request has approvers, answers come singly. The owner's are collected in the transcript. An approver's
count only from the request's record, whichever message has brought them. The turn that completes the answers binds all
decisions to its job before any tool runs, so that they end with it.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

from autogen_core import AgentId, AgentRuntime
from msgspec import structs

from zmqagents.conversations.admission import (
    AnswerTally,
    TurnStart,
    checked_answers,
    editable_requests,
    waits_for_answers,
)
from zmqagents.conversations.history.phases import Paused
from zmqagents.conversations.history.transcript import Transcript
from zmqagents.conversations.hosting import deadlines
from zmqagents.conversations.messages import DECLINE, Decision, InputRequest, TurnInput, load
from zmqagents.errors import InvalidAnswerError, StateError, StateStoreError, StoreError
from zmqagents.runtime.api import approvals
from zmqagents.runtime.api.approvals import (
    Approval,
    Content,
    Guard,
    JobRun,
    OpenRequest,
    UsedDecision,
    turn_approval_key,
)
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.runtime.api.current_job import current_run
from zmqagents.runtime.api.jobs import NEVER_MS, time_of
from zmqagents.runtime.api.records import Kind, MessageStore, key_of
from zmqagents.runtime.api.users import current_user
from zmqagents.state.records import Transaction, Write

logger = logging.getLogger("zmqagents")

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
        approval_id = None if request.approvers is None else self._new_approval_id(public_id)
        call_id = request.tool_call_id or None  # some providers give all calls an empty id
        return replace(request, id=public_id, expires=expires, approval_id=approval_id, tool_call_id=call_id)

    def _new_approval_id(self, request_id: str) -> str:
        return approvals.approval_id(self._records.clock.now_ms(), str(self.agent), request_id)

    def guarded_in(self, transcript: Transcript) -> list[InputRequest]:
        """Return the requests that have approvers, decided or not. A deploy may have added approvers since."""
        requests = (self.assigned(load(InputRequest, asked)) for asked in transcript.asked)
        return [request for request in requests if request.approvers is not None]

    @property
    def _records(self) -> MessageStore:
        records = internals_of(self.runtime).records() if isinstance(self.runtime, ZmqAgentRuntime) else None
        if records is None:
            raise StateError("approvers= needs a state store: set `state` (ZMQAGENTS_STATE) in the agent's hosts")
        return records

    def _key(self, request_id: str) -> str:
        return turn_approval_key(str(self.agent), request_id)

    # -- the inbox -----------------------------------------------------------------------------------------------------

    def changes(self, old: Transcript, new: Transcript, decided: Sequence[Approval] = ()) -> list[Write]:
        """Return the writes that update the inbox for a new transcript. Raises StateError or MessageTooLargeError."""
        before = {request.id for request in self.guarded_in(old)}
        after = {request.id: request for request in self.guarded_in(new)}
        writes = {self._key(gone): Write(self._key(gone), None, None) for gone in before - after.keys()}
        for approval in decided:
            writes[approval.key] = structs.replace(approval, stage="closed").write(Content(), is_conditional=False)
        for request in after.values():
            if request.id not in before:
                writes[self._key(request.id)] = self._filing(request, new)._replace(expected=None)
        return list(writes.values())

    def _filing(self, request: InputRequest, transcript: Transcript) -> Write:
        identifier = request.approval_id or self._new_approval_id(request.id)
        guard = Guard(identifier, request.approvers or "", transcript.phase.requester, str(self.agent))
        is_editable = request.id in self._editable(transcript)
        deadline_ms = NEVER_MS if request.expires is None else deadlines.ms_of(request.expires)
        approval = Approval(self._key(request.id), guard, request.kind, request.id, is_editable, deadline_ms)
        message = _message_of(transcript) if self.shows_message else None
        return approval.write(Content(request.text, request.tool, request.arguments, message=message).checked())

    def _editable(self, transcript: Transcript) -> Collection[str]:
        return editable_requests(transcript, can_edit_arguments=self.can_edit_arguments)

    async def withdraw_stale(self, answered: Collection[str], transcript: Transcript) -> None:
        """Delete the records of requests that the conversation has lost, as when its state was replaced."""
        stale_keys = [self._key(name) for name in answered if all(name != asked["id"] for asked in transcript.asked)]
        run = current_run()
        if run is not None and stale_keys:
            found = await self._read(stale_keys)
            named = [
                request.approval for request in found if request is not None and _is_bound_to(request.approval, run.key)
            ]
            if deletions := [approval.deletion() for approval in named if approval.stage != "closed"]:
                await self._write(deletions)

    async def close_expired(self, transcript: Transcript) -> None:
        """Make the records of the open requests refuse decisions, also from a process whose clock is behind."""
        while True:  # until no approver has changed a record in between
            found = await self._read([self._key(request.id) for request in self.guarded_in(transcript)])
            unclosed = [request.approval for request in found if request is not None and request.approval.deadline_ms]
            if await self._write([structs.replace(approval, deadline_ms=0).write() for approval in unclosed]):
                return

    async def _read(self, keys: Sequence[str]) -> list[OpenRequest | None]:
        try:
            return await approvals.read_requests(self._records.store, keys) if keys else []
        except StoreError as error:
            raise StateStoreError(f"could not read the approvals of {self.agent}: {error}") from error

    async def _write(self, writes: Sequence[Write]) -> bool:
        try:
            return not writes or all(await self._records.store.transact([Transaction(writes)]))
        except StoreError as error:
            raise StateStoreError(f"could not write the approvals of {self.agent}: {error}") from error

    # -- answers -------------------------------------------------------------------------------------------------------

    async def bind(self, given: TurnInput, transcript: Transcript) -> AnswerTally:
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
            standing = await self._standing(stored, answers, run)
            tally = self._tally(given, transcript, standing)
            writes = []
            for request in standing:
                was_collected = request.approval.stage == "collected"
                if not (was_collected and tally.missing):
                    stage = "collected" if tally.missing else "inbox"
                    writes.append(structs.replace(request.approval, job=run, stage=stage).write(request.content))
            if await self._write(writes):
                return tally

    async def bound_to(self, turn_id: str, given: TurnInput, transcript: Transcript) -> AnswerTally:
        """Return the answers bound to a cancelled turn, for a replay that starts no tool. No record changes."""
        self._answers_in(given, transcript)
        job_key = key_of(str(self.agent), Kind.JOB, turn_id)
        stored = await self._stored(transcript)
        tally = self._tally(
            given, transcript, [request for request in stored if _is_bound_to(request.approval, job_key)]
        )
        if tally.missing:
            raise InvalidAnswerError(f"turn {turn_id!r} has not had all answers")
        return tally

    async def declined(self, transcript: Transcript) -> AnswerTally:
        """Return the answers at the deadline: those that were collected, and a refusal of every other approval."""
        standing = [request for request in await self._stored(transcript) if request.approval.stage == "collected"]
        defaults = {asked["id"]: DECLINE for asked in transcript.asked if asked.get("kind") == "approval"}
        return self._tally(TurnInput(), transcript, standing, defaults)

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
            found = await self._read([self._key(request.id) for request in guarded])
            unfiled = [request for request, record in zip(guarded, found, strict=True) if record is None]
            if not unfiled:
                return [record for record in found if record is not None]
            await self._write([self._filing(request, transcript) for request in unfiled])

    async def _standing(
        self, stored: Sequence[OpenRequest], answers: Mapping[str, Any], run: JobRun | None
    ) -> list[OpenRequest]:
        """Return the decisions that this turn may act on, except any that another job is about to bring."""
        own = [
            record for record in stored if run is not None and _is_bound_to(record.approval, run.key, run.created_us)
        ]
        standing = [record for record in own if record.approval.job == run or record.approval.stage == "collected"]
        if own and not standing:
            raise InvalidAnswerError("retrying a turn voids its decisions: its requests are back with their approvers")
        for request in stored:
            approval = request.approval
            # If any record names this job, the inbox or an earlier attempt has stored the answers in its message.
            if approval.name in answers and not own:
                approval.guard.check(current_user())
                if not await self._is_undecided(approval):
                    raise approvals.already_decided(approval)
                now_ms = self._records.clock.now_ms()
                standing.append(approvals.decided(request, current_user(), answers[approval.name], now_ms))
            elif approval.stage == "collected" and request not in own:
                standing.append(request)
        return standing

    async def _is_undecided(self, approval: Approval) -> bool:
        try:
            return await approvals.is_undecided(self._records, approval)
        except StoreError as error:
            raise StateStoreError(f"could not read the approvals of {self.agent}: {error}") from error

    def _tally(
        self,
        given: TurnInput,
        transcript: Transcript,
        standing: Sequence[OpenRequest],
        defaults: Mapping[str, Any] | None = None,
    ) -> AnswerTally:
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
        return AnswerTally(
            given=replace(checked, decisions=decisions),
            missing=tuple(request for request in requests if request.id not in answers),
            collected=collected,
            decided=tuple(record.approval for record in standing),
        )

    # -- used decisions ------------------------------------------------------------------------------------------------

    async def used_decisions(self, transcript: Transcript) -> list[UsedDecision]:
        """Return the decisions on the open requests under which tools may have finished."""
        found = await self._read([self._key(request.id) for request in self.guarded_in(transcript)])
        decisions = (request.content.used_decision for request in found if request is not None)
        return [decision for decision in decisions if decision is not None]

    async def mark_decisions_used(self, start: TurnStart) -> list[Write]:
        """Mark the turn's decisions as used before the agent acts, and return the writes for ``unmark_decisions``.

        Raises:
            AlreadyDecidedError: An earlier turn has acted on them, and its steps are lost.
        """
        has_only_rejected = all(answer is False for answer in (start.given.answers or {}).values())
        if not start.decided or (has_only_rejected and isinstance(start.phase, Paused)):  # see `admit`
            return []
        run = current_run()
        while True:  # until no approver has changed a record in between
            writes = []
            revocations = []
            for request in await self._read([approval.key for approval in start.decided]):
                if request is None or request.approval.verdict is None:
                    continue
                earlier = request.content.used_decision
                if earlier is not None and not start.has_earlier_steps and not await self._has_job(earlier):
                    raise approvals.steps_are_lost(earlier)
                used = earlier or UsedDecision(request.approval.verdict, request.content.answer, run)
                content = structs.replace(request.content, used_decision=structs.replace(used, job=run))
                write = request.approval.write(content)
                writes.append(write)
                if earlier is None and write.record is not None:
                    written = structs.replace(request.approval, version=write.record.version)
                    revocations.append(written.write(request.content))
            if await self._write(writes):
                return revocations

    async def unmark_decisions(self, revocations: Sequence[Write]) -> None:
        """Let the requests take any decision again, after a turn that failed before any tool had finished."""
        try:
            await self._write(revocations)
        except StateError as error:  # it must not replace the turn's own exception
            logger.warning("the requests of %s take only the same decisions again: %s", self.agent, error)

    async def _has_job(self, decision: UsedDecision) -> bool:
        try:
            return await approvals.job_of(self._records.store, decision.job) is not None
        except StoreError as error:
            raise StateStoreError(f"could not read the approvals of {self.agent}: {error}") from error


def _message_of(transcript: Transcript) -> str:
    """Return the text of the message that has led to the open requests, shortened to fit into a request's record."""
    text: str = transcript.exchange[0]["input"].get("text", "")
    shown = text if len(text) <= MAX_MESSAGE_CHARS else f"{text[:MAX_MESSAGE_CHARS]}… [abridged]"
    return shown.encode(errors="replace").decode()  # the record can't hold a lone surrogate


def _is_bound_to(approval: Approval, job_key: str, created_us: int | None = None) -> bool:
    """Return whether the approval's decision is bound to this job, in any run."""
    job = approval.job
    return job is not None and job.key == job_key and created_us in (None, job.created_us)
