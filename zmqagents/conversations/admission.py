"""Whether a conversation can take a request, and where its turn starts. Nothing here changes the conversation."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from zmqagents._platform import environment
from zmqagents.conversations import history
from zmqagents.conversations.adapter import TurnResult
from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.messages import (
    ConversationTurn,
    Decision,
    ExtendedConversationTurn,
    InputRequest,
    TurnInput,
    TurnPart,
    TurnResponse,
    dump,
    load,
)
from zmqagents.conversations.notes import TurnNotes
from zmqagents.conversations.phases import ConversationPhase, Idle, Paused
from zmqagents.conversations.tool_errors import ToolErrors
from zmqagents.conversations.transcript import Transcript
from zmqagents.conversations.turn import digest_of
from zmqagents.errors import InputRequiredError, InvalidAnswerError
from zmqagents.runtime.context import User
from zmqagents.runtime.durable.jobs.handle import time_of
from zmqagents.runtime.durable.store.approvals import Approval, check_approval


@dataclass(frozen=True)
class NativeTurn:
    """The part of a ``RemoteAgent``'s request that is in its framework's own types."""

    digest: str
    """Identifies its messages."""
    run: Callable[[Any, TurnContext], Awaitable[tuple[TurnResult, Any]]]
    """Replaces ``Adapter.run``. It also returns the framework's own response, as data that a state can hold."""
    answered: Collection[str] = ()
    """The adapter's ids of the requests that its messages answer."""
    is_cached: bool = True
    """Whether the conversation retains that response, for a repeat of the request."""


@dataclass(frozen=True)
class TurnRequest:
    """A request for a turn, whichever message has brought it."""

    input: Mapping[str, Any]
    """A dumped ``TurnInput``, as its caller has sent it."""
    id: str = ""
    """Empty if it needs no deduplication."""
    context: Mapping[str, Any] = field(default_factory=dict)
    replaces: str = ""
    force: bool = False
    send: Callable[[ToolErrors, TurnPart], Awaitable[None]] | None = None
    can_wait: bool = False
    """Whether the caller waits for an earlier turn if the response names one. Other calls overtake a retry."""
    native: NativeTurn | None = None

    @classmethod
    def of(cls, message: ConversationTurn | ExtendedConversationTurn | str) -> TurnRequest:
        """The request in a message."""
        if isinstance(message, str):
            return cls(dump(TurnInput(message)))
        if isinstance(message, ConversationTurn):
            return cls(message.input, message.id, can_wait=True)
        return cls(message.input, message.id, message.context, message.replaces, message.force, can_wait=True)

    @property
    def extras(self) -> dict[str, Any]:
        """What distinguishes it from another request with the same input."""
        return {name: value for name, value in (("context", self.context), ("replaces", self.replaces)) if value}


@dataclass(frozen=True)
class TurnStart:
    """Where an admitted turn starts."""

    given: TurnInput
    """For the history: it has the callers' request ids, and each approval is True or False."""
    transcript: Transcript
    state: Any
    """The adapter's. If the turn replaces another, this and ``transcript`` are rolled back."""
    context: Mapping[str, Any]
    """That of the exchange's message."""
    user: User | None = None
    """Whom the turn works for: after an approver's decision, still the requester."""
    missing: tuple[InputRequest, ...] = ()
    """The requests that still lack an answer, if they are collected singly. The agent doesn't run until none does."""
    collected: Mapping[str, Any] = field(default_factory=dict)
    """The owner's answers so far, as they were given."""
    decided: tuple[Approval, ...] = ()
    """The records of the approvers' decisions."""
    failed_notes: Mapping[str, Any] | None = None
    """Those of a failed call with the same answers."""

    @property
    def phase(self) -> ConversationPhase:
        """The phase in which the turn finds the conversation."""
        return self.transcript.phase

    def resumed(self) -> tuple[TurnInput, TurnNotes | None]:
        """The input for the adapter, and the notes of the paused or failed turn that it continues."""
        given = self.given
        phase = self.phase
        if given.answers is None or isinstance(phase, Idle):
            return given, None
        answers = {phase.ids[public]: answer for public, answer in given.answers.items()}
        decisions = {phase.ids[public]: decision for public, decision in given.decisions.items()}
        if not isinstance(phase, Paused):
            notes = None if self.failed_notes is None else TurnNotes.of(self.failed_notes, {})
            return replace(given, answers=answers, decisions=decisions), notes
        paused = load(TurnInput, phase.paused["input"])
        notes = TurnNotes.of(self.failed_notes or phase.paused, answers)
        return replace(paused, decisions={**paused.decisions, **decisions}), notes


def admitted_input(request: TurnRequest, transcript: Transcript, *, can_edit_arguments: bool) -> TurnInput:
    """The request's input, if the conversation can take it now. Raises what ``checked_input`` does."""
    given = load(TurnInput, request.input)
    open_ids = () if isinstance(transcript.phase, Idle) else transcript.phase.ids.values()
    if request.native is not None and any(request_id in request.native.answered for request_id in open_ids):
        return given  # the framework checks its own answers
    requests = [load(InputRequest, one) for one in transcript.requests]
    return checked_input(given, requests, editable_requests(transcript, can_edit_arguments=can_edit_arguments))


def editable_requests(transcript: Transcript, *, can_edit_arguments: bool) -> list[str]:
    """The ids of the open approvals that take other arguments."""
    phase = transcript.phase
    if isinstance(phase, Paused):  # a tool's own `ask` returns only True or False, but an adapter's may apply arguments
        return [public for public, path in phase.ids.items() if path in phase.paused.get("editable", ())]
    approvals = [one for one in transcript.asked if one.get("kind") == "approval" and one.get("tool")]
    return [one["id"] for one in approvals] if can_edit_arguments else []


def checked_input(given: TurnInput, requests: Sequence[InputRequest], editable: Collection[str]) -> TurnInput:
    """The input with each answer to an approval split into True or False and its ``Decision``.

    Raises:
        InputRequiredError: It is a message, and requests are open.
        InvalidAnswerError: Its answers don't match the open requests.
    """
    ids = ", ".join(repr(request.id) for request in requests)
    if given.answers is None:
        if requests:
            raise waits_for_answers(request.id for request in requests)
        return given
    if not requests:
        raise InvalidAnswerError("the conversation has no open request: it was answered or dismissed already")
    if given.answers.keys() != {request.id for request in requests}:
        raise InvalidAnswerError(f"answer exactly the open requests {ids}, not {list(given.answers)!r:.200}")
    return checked_answers(given, requests, editable)


def checked_answers(given: TurnInput, requests: Sequence[InputRequest], editable: Collection[str]) -> TurnInput:
    """As ``checked_input``, for an input that answers these requests."""
    answers = dict(given.answers or {})
    decisions = {}
    for request in requests:
        answer = answers[request.id]
        if request.kind != "approval" or isinstance(answer, bool):
            continue
        check_approval(answer, request.id, is_editable=request.id in editable)
        decision = Decision(answer.get("reason") or "", answer.get("arguments"))
        answers[request.id] = answer["approved"]
        if decision != Decision():
            decisions[request.id] = decision
    return replace(given, answers=answers, decisions=decisions)


def stored_turn(
    request: TurnRequest, turn_id: str, given: dict[str, Any], response: dict[str, Any], flags: Mapping[str, bool]
) -> history.StoredTurn:
    """What the history has of a turn that ends now. ``given`` is its admitted input."""
    finished = time_of(environment.current.wall_us() // 1_000).isoformat(timespec="milliseconds")
    turn: dict[str, Any] = {"id": turn_id, "finished": finished, "input": given, "response": response}
    turn |= {name: True for name, is_set in flags.items() if is_set}
    if request.extras or given != request.input:
        turn["digest"] = history.request_digest(request.input, request.extras)
    if request.native is not None and request.id:
        turn["native"] = request.native.digest
    turn["bytes"] = history.size_of(turn)
    return turn


def waits_for_answers(request_ids: Iterable[str]) -> InputRequiredError:
    """The error for a message while requests are open."""
    ids = ", ".join(map(repr, request_ids))
    return InputRequiredError(f"the conversation waits for answers to {ids}: answer or dismiss them first")


def fields_after(
    start: TurnStart, turn: TurnContext, response: TurnResponse, packed_state: Mapping[str, Any], *, is_paused: bool
) -> dict[str, Any]:
    """The fields of the phase after a turn that has ended with requests. ``packed_state`` is that of its start."""
    key = turn.identity.idempotency_key
    revision = start.transcript.revision
    members = {
        "turns": start.phase.turns + 1,
        # Requests get ids of their own: a framework's may repeat, and would then fit a stale answer.
        "ids": {digest_of([key, revision, request.id])[:16]: request.id for request in response.requests},
        "context": start.context or None,
        "user": None if start.user is None else [start.user.id, *sorted(start.user.groups)],
    }
    if not is_paused:
        return {**members, "before": start.phase.before or packed_state, "key": digest_of([key, "answered"])}
    # The tool that has called `ask` runs again, and needs the same key for what it has done before.
    paused = {"input": dump(turn.input), **turn.notes.stored()}
    return {**members, "before": start.phase.before, "key": key, "paused": paused}
