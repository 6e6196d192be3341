"""The inbox: one record for each request that a group of approvers decides. Functions raise StoreError.

A record stands in its group's queue, so listing costs what is open for that group. A decision is a compare-and-set of
the record, in one transaction with its effect: a signal for a job that waits, or a job that answers a conversation.

Nothing is written when a job ends, so whether a record is open also depends on its job:

=============== =================================== ==============================================================
Record of       Its ``job``                         Open
=============== =================================== ==============================================================
a job's wait    the job that waits                  until it is decided, or that run of the job is over
a conversation  the turn that acts on the decision  until it is decided, and again if that turn fails or is retried
=============== =================================== ==============================================================

*Rejected:* a decision that outlasts a failed turn. The requester could cancel the turn after its tool has run, and
answer again as often as she likes.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
from collections.abc import Iterable, Sequence
from typing import Any, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace
from pydantic_core import to_jsonable_python

from zmqagents._platform import environment
from zmqagents.errors import (
    AlreadyDecidedError,
    InvalidAnswerError,
    JobFinishedError,
    JobNotFoundError,
    MessageTooLargeError,
)
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.context import User, add_user
from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.core.message import NEVER_MS, Body, DurableMessage, Kind, Payload, RetryPolicy, encode
from zmqagents.runtime.durable.store.journal_records import Guard, Signal, store_signal
from zmqagents.runtime.durable.store.schema import (
    COLLECTED,
    DECIDED,
    TURN_APPROVAL,
    approvals_of,
    inbox_of,
)
from zmqagents.runtime.durable.store.storage import (
    PAGE,
    MessageStore,
    Position,
    by_prefix,
    message_of,
    new_version,
    versioned,
)
from zmqagents.state.records import ABSENT, RecordStore, StoredRecord, Transaction, Write

MAX_REQUEST_BYTES = 256 << 10  # of a text with its arguments, so that one request can't make a page too large to send
ID_PATTERN = "^[0-9]{13}-[0-9a-f]{32}$"

_DECISION_KEYS = frozenset({"approved", "reason", "arguments"})
_TURN_MESSAGE = "ConversationTurn"


class JobRun(Struct, frozen=True, array_like=True, gc=False):
    """A job until ``retry()`` starts it anew."""

    key: str
    created_us: int
    epoch: int

    @classmethod
    def of(cls, job: DurableMessage) -> JobRun:
        """The job's present run."""
        return cls(job.key, job.created_us, job.planned_ms)


class Verdict(Struct, frozen=True, array_like=True, gc=False):
    """Who has decided, and when."""

    user: str
    decided_ms: int
    digest: str
    """That of the answer."""


class Approval(Struct, frozen=True, omit_defaults=True, gc=False):
    """The header of a request's record."""

    key: str
    guard: Guard
    kind: Literal["signal", "approval", "question"]
    name: str
    """That of the signal, or the id of the conversation's request."""
    is_editable: bool = False
    deadline_ms: int = NEVER_MS
    job: JobRun | None = None
    verdict: Verdict | None = None
    stage: Literal["inbox", "collected", "closed"] = "inbox"
    """A collected decision waits for the other answers to its conversation, and no longer depends on ``job``."""
    version: int = ABSENT

    @property
    def id(self) -> str:
        """What approvers know it by. It locates the record in a queue, and reveals nothing of the agent."""
        return self.guard.id

    @property
    def queue(self) -> str:
        """The queue of its record."""
        if self.stage == "inbox":
            return inbox_of(self.guard.group)
        return COLLECTED.name if self.stage == "collected" else DECIDED.name

    def write(self, content: Content | None = None, *, is_conditional: bool = True) -> Write:
        """Stores it, on condition that the record is still as it was read. Without ``content``, that stays."""
        body = None if content is None else msgspec.json.encode(content)
        record = StoredRecord(self.key, new_version(), self.queue, opened_ms(self.id), encode(self), body)
        return Write(self.key, self.version if is_conditional else None, record)

    def deletion(self) -> Write:
        """Deletes it, unless it has changed since it was read."""
        return Write(self.key, self.version, None)


class Precedent(Struct, frozen=True):
    """A decision under which tools may have finished. The request takes no other, and needs that turn's steps.

    It is stored before the agent runs and removed if that fails before any tool has finished, so a crash leaves it.
    """

    verdict: Verdict
    answer: Any
    job: JobRun | None
    """The latest job that has acted on it; None for a call."""


class Content(Struct, frozen=True, omit_defaults=True):
    """The body of a request's record."""

    text: str = ""
    tool: str | None = None
    arguments: Any = None
    answer: Any = None
    """Set once a conversation's request is decided."""
    precedent: Precedent | None = None

    def checked(self) -> Content:
        """Raises MessageTooLargeError."""
        if (size_bytes := len(msgspec.json.encode(self))) > MAX_REQUEST_BYTES:
            raise MessageTooLargeError(size_bytes, MAX_REQUEST_BYTES)
        return self


class OpenRequest(Struct):
    """An item of the inbox."""

    approval: Approval
    content: Content


class ApprovalAsked(Struct):
    """What a job's wait asks of a group."""

    group: str
    requester: User | None
    content: Content
    identity: Any
    """If a replay asks with another, it makes a new request, which no earlier decision covers."""

    def approval_for(self, job: DurableMessage, entry: Entry) -> Approval:
        """The request of the wait with this entry. It is the same in every attempt."""
        run = JobRun.of(job)
        identifier = approval_id(entry.started_ms, msgspec.to_builtins(run), entry.path, self.group, self.identity)
        guard = Guard(identifier, self.group, self.requester, job.agent)
        key = approvals_of(job.key) + digest_of(entry.path)
        return Approval(key, guard, "signal", entry.path[-1][0], deadline_ms=entry.deadline_ms, job=run)


class Answer(Struct):
    """An approver's decision, and the options of the job that takes it to a conversation."""

    id: str
    user: User
    value: Any
    """JSON data."""
    payload: Payload
    """The same, as the value of a signal."""
    retry: RetryPolicy
    retention_ms: int


_decode_approval = msgspec.msgpack.Decoder(Approval).decode
_decode_content = msgspec.json.Decoder(Content).decode


def to_json(value: Any) -> Any:
    """A value as JSON data. Models and dataclasses become objects, bytes Base64, and unknown objects their text."""
    return to_jsonable_python(value, bytes_mode="base64", inf_nan_mode="null", fallback=str)


def digest_of(*values: Any) -> str:
    """A hash of JSON data."""
    return hashlib.blake2b(json.dumps(values, sort_keys=True).encode(), digest_size=16).hexdigest()


def approval_id(now_ms: int, *identity: Any) -> str:
    """Ids sort by age."""
    return f"{now_ms:013d}-{digest_of(*identity)}"


def opened_ms(identifier: str) -> int:
    """When the request with this id was made."""
    return int(identifier.partition("-")[0])


def check_group(group: object) -> str:
    """Returns the argument ``approvers``. Raises TypeError or ValueError."""
    if not isinstance(group, str):
        raise TypeError(f"approvers={group!r:.80}: write the name of a group, such as 'managers'")
    if not group or not group.isprintable():
        raise ValueError(f"approvers={group!r:.80}: write the name of a group, such as 'managers'")
    return group


def turn_approval_key(agent: AgentKey, request_id: str) -> str:
    """The key of the record of a conversation's request."""
    return TURN_APPROVAL.of(agent) + digest_of(request_id)


def check_approval(answer: Any, request_id: str, *, is_editable: bool) -> None:
    """Raises InvalidAnswerError unless it is a valid answer to a conversation's request of the kind ``approval``."""
    if isinstance(answer, bool):
        return
    if not isinstance(answer, dict) or not isinstance(answer.get("approved"), bool) or answer.keys() - _DECISION_KEYS:
        raise InvalidAnswerError(
            f"request {request_id!r} is an approval: answer True or False, or an object with 'approved' and optionally"
            f" 'reason' and 'arguments', not {answer!r:.80}"
        )
    reason = answer.get("reason")
    arguments = answer.get("arguments")
    if not isinstance(reason, str | None):
        raise InvalidAnswerError(f"the reason for request {request_id!r} has to be a string, not {reason!r:.80}")
    if not isinstance(arguments, dict | None):
        raise InvalidAnswerError(f"the arguments for request {request_id!r} have to be an object")
    if arguments is not None and not answer["approved"]:
        raise InvalidAnswerError(f"request {request_id!r} is rejected, so it takes no arguments")
    if arguments is not None and not is_editable:
        raise InvalidAnswerError(
            f"the arguments of request {request_id!r} can't be edited: that works for the tool approvals of Pydantic AI"
            " and LangGraph, on workers of zmqagents 0.4.0 or later, and not for ask()"
        )


# -- reading -------------------------------------------------------------------------------------------------------


def _approval_in(record: StoredRecord) -> Approval:
    return replace(_decode_approval(record.header), version=record.version)


async def read_requests(store: RecordStore, keys: Sequence[str]) -> list[OpenRequest | None]:
    """The records with these keys, whether or not they are open."""
    records = await store.get_records(keys) if keys else []
    return [record and OpenRequest(_approval_in(record), _decode_content(record.body or b"{}")) for record in records]


async def _header_of(store: RecordStore, key: str) -> DurableMessage | None:
    """A job without its body, which may be large."""
    records = await store.list_records(key, "", 1)
    return message_of(records[0]) if records and records[0].key == key else None


async def job_of(store: RecordStore, run: JobRun | None) -> DurableMessage | None:
    """None also if another job has taken its id."""
    if run is None:
        return None
    job = await _header_of(store, run.key)
    return job if job is not None and job.created_us == run.created_us else None


async def is_open(records: MessageStore, approval: Approval) -> bool:
    """Whether it waits for a decision; see the module's docstring."""
    if approval.stage != "inbox":
        return False
    job = await job_of(records.store, approval.job)
    is_same_run = job is not None and JobRun.of(job) == approval.job
    if approval.kind == "signal":
        is_in_time = records.clock.now_ms() <= approval.deadline_ms
        return job is not None and is_same_run and is_in_time and not job.has_outcome
    return job is None or not is_same_run or job.status in ("failed", "cancelled")


async def _open_among(records: MessageStore, approvals: Sequence[Approval]) -> list[Approval]:
    """Also deletes the waits that are over, so that no later listing pays for them."""
    are_open = await asyncio.gather(*(is_open(records, one) for one in approvals))
    over = [one for one, is_it in zip(approvals, are_open, strict=True) if not is_it and one.kind == "signal"]
    if deletions := [Transaction([one.deletion()]) for one in over if one.stage == "inbox"]:
        await records.store.transact(deletions)
    return [one for one, is_it in zip(approvals, are_open, strict=True) if is_it]


async def _with_contents(store: RecordStore, approvals: Sequence[Approval]) -> list[OpenRequest]:
    found = await read_requests(store, [one.key for one in approvals])
    # A record that has changed meanwhile may hold another request.
    return [new for old, new in zip(approvals, found, strict=True) if new is not None and new.approval.id == old.id]


async def read_inbox(
    records: MessageStore, user: User, after: str, limit: int, max_bytes: int
) -> tuple[list[OpenRequest], str | None]:
    """The oldest requests after this id that the user may decide, and the id to continue with, if there are more."""
    by_group = await asyncio.gather(*(_read_group(records, user, group, after, limit) for group in user.groups))
    found = sorted((one for group in by_group for one in group), key=lambda one: one.id)
    page: list[OpenRequest] = []
    for request in await _with_contents(records.store, found[:limit]):
        max_bytes -= len(msgspec.json.encode(request))
        if page and max_bytes < 0:
            return page, page[-1].approval.id
        page.append(request)
    return page, found[limit - 1].id if len(found) > limit else None


async def _read_group(records: MessageStore, user: User, group: str, after: str, limit: int) -> list[Approval]:
    """More than ``limit`` if there are, and all of the last millisecond: a queue orders that by key, and not by id."""
    found: list[Approval] = []
    position: Position = (opened_ms(after) if after else 0, "")
    while page := await records.store.queued_records(inbox_of(group), position, limit + 2):
        candidates = [one for one in map(_approval_in, page) if one.id > after and one.guard.admits(user)]
        found += await _open_among(records, candidates)
        position = page[-1].due_ms, page[-1].key
        if len(found) > limit and opened_ms(found[limit].id) < page[-1].due_ms:
            break
    return found


async def read_all(records: MessageStore, prefixes: Iterable[str]) -> list[OpenRequest]:
    """For operators: the open requests whose keys have one of these prefixes, oldest first. It changes nothing."""
    found: list[OpenRequest] = []
    for prefix in prefixes:
        async for page in by_prefix(records.store.list_records, prefix):
            approvals = [one for one in map(_approval_in, page) if await is_open(records, one)]
            found += await _with_contents(records.store, approvals)
    return sorted(found, key=lambda one: one.approval.id)


async def find(store: RecordStore, groups: Iterable[str], identifier: str) -> Approval | None:
    """The request with this id, if it is for one of these groups. It may be decided."""
    if not re.fullmatch(ID_PATTERN, identifier):
        return None
    groups = set(groups)
    due_ms = opened_ms(identifier)

    async def search(queue: str) -> Approval | None:
        position: Position = (due_ms, "")
        size = 8
        while page := [one for one in await store.queued_records(queue, position, size) if one.due_ms == due_ms]:
            for approval in map(_approval_in, page):
                if approval.id == identifier and approval.guard.group in groups:
                    return approval
            position = due_ms, page[-1].key
            size = PAGE
        return None

    # In the order in which a record moves, so that a concurrent decision doesn't hide it.
    for queues in (map(inbox_of, groups), [COLLECTED.name], [DECIDED.name]):
        if found := [one for one in await asyncio.gather(*map(search, queues)) if one is not None]:
            return found[0]
    return None


# -- deciding ------------------------------------------------------------------------------------------------------


def already_decided(approval: Approval) -> AlreadyDecidedError:
    """The error for a second decision."""
    by = "" if approval.verdict is None else f" by {approval.verdict.user!r}"
    return AlreadyDecidedError(f"the request was decided{by} already, and the first decision stands")


def steps_are_lost(precedent: Precedent) -> AlreadyDecidedError:
    """The error for continuing a turn whose record of finished tools is gone."""
    return AlreadyDecidedError(
        f"{described(precedent)}. Its steps are no longer stored, so it can't continue without repeating them: check"
        " their effects, and have the requester dismiss the request"
    )


def described(precedent: Precedent) -> str:
    """What an approver has to know of it."""
    return (
        f"{precedent.verdict.user!r} has answered {json.dumps(precedent.answer):.200}, and tools may have finished"
        " before that turn failed or was cancelled"
    )


def _effect_of(approval: Approval, answer: Any) -> Any:
    """An answer without its reason."""
    if approval.kind != "approval":
        return answer
    return (answer, None) if isinstance(answer, bool) else (answer["approved"], answer.get("arguments"))


def decided(request: OpenRequest, user: User | None, answer: Any, now_ms: int) -> OpenRequest:
    """A conversation's request with this decision. Raises NotApproverError or InvalidAnswerError."""
    approval = request.approval
    approver = approval.guard.check(user)
    if approval.kind == "approval":
        check_approval(answer, approval.name, is_editable=approval.is_editable)
    precedent = request.content.precedent
    if precedent is not None and _effect_of(approval, answer) != _effect_of(approval, precedent.answer):
        raise AlreadyDecidedError(
            f"{described(precedent)}: give the same answer and arguments to continue it, or have the requester dismiss"
            " the request"
        )
    verdict = Verdict(approver.id, now_ms, digest_of(answer))
    return OpenRequest(replace(approval, verdict=verdict), replace(request.content, answer=answer))


async def decide(records: MessageStore, answer: Answer) -> DurableMessage | None:
    """Store a decision. Returns the job that it makes due; None if it repeats the decision that stands.

    Raises:
        JobNotFoundError: The user's groups have no such request.
        NotApproverError: The user has made the request.
        AlreadyDecidedError: Another decision stands, or the request's ``Precedent`` rules this one out.
        InvalidAnswerError: The answer doesn't fit the request.
    """
    while True:
        approval = await find(records.store, answer.user.groups, answer.id)
        if approval is None:
            raise _not_found(answer.id)
        approval.guard.check(answer.user)
        if not await is_open(records, approval):
            if approval.verdict is None:
                raise _not_found(answer.id)
            if (approval.verdict.user, approval.verdict.digest) != (answer.user.id, digest_of(answer.value)):
                raise already_decided(approval)
            return None
        if approval.kind == "signal":
            signal = Signal(approval.name, environment.current.token_hex(8), answer.payload, user=answer.user)
            try:
                job = await _decide_wait(records, approval, signal, digest_of(answer.value))
            except JobFinishedError:  # since it was read; the next round finds out why
                continue
        else:
            job = await _decide_turn(records, approval, answer)
        if job is not None:
            return job


def _not_found(identifier: str) -> JobNotFoundError:
    return JobNotFoundError(f"there is no open request {identifier!r:.80}: it may have been withdrawn, or timed out")


async def _decide_wait(records: MessageStore, approval: Approval, signal: Signal, digest: str) -> DurableMessage | None:
    """None if the record has changed since it was read."""
    verdict = Verdict(approval.guard.check(signal.user).id, records.clock.now_ms(), digest)
    closing = replace(approval, verdict=verdict, stage="closed").write(Content())
    job_key = "" if approval.job is None else approval.job.key
    try:
        return await store_signal(records, job_key, replace(signal, approval=approval.id), closing)
    except AlreadyDecidedError:
        return None


async def _decide_turn(records: MessageStore, approval: Approval, answer: Answer) -> DurableMessage | None:
    """None if the record has changed since it was read."""
    [request] = await read_requests(records.store, [approval.key])
    if request is None or request.approval.version != approval.version:
        return None
    precedent = request.content.precedent
    if precedent is not None and precedent.job is not None and await job_of(records.store, precedent.job) is None:
        raise steps_are_lost(precedent)
    request = decided(request, answer.user, answer.value, records.clock.now_ms())
    job = versioned(_answering_job(approval, answer, records.clock.now_us()))
    bound = replace(request.approval, job=JobRun.of(job))
    writes = [*records.insertion_of(job), bound.write(request.content)]
    return job if all(await records.store.transact([Transaction(writes)])) else None


def _answering_job(approval: Approval, answer: Answer, now_us: int) -> DurableMessage:
    """An ordinary turn of the requester, which a page can follow. The host takes the decision from the record."""
    turn_id = f"decision-{environment.current.token_hex(12)}"
    turn = msgspec.json.encode({"input": {"answers": {approval.name: answer.value}}, "id": turn_id})
    body = Body((_TURN_MESSAGE, "application/json", turn), trace=add_user(None, approval.guard.requester))
    return DurableMessage(
        Kind.JOB,
        approval.guard.agent,
        turn_id,
        type_name=_TURN_MESSAGE,
        created_us=now_us,
        due_ms=now_us // 1_000,
        size_bytes=len(turn),
        retry=answer.retry,
        retention_ms=answer.retention_ms,
        body=encode(body),
    )


async def send_signal(records: MessageStore, key: str, signal: Signal) -> DurableMessage:
    """As ``store_signal``, but a signal for an open request is a decision, and may raise as ``decide`` does.

    That only informs its sender: the wait itself skips every signal that is not an approver's.
    """
    job = await _header_of(records.store, key)
    if job is not None and job.has_approvals:
        approvals = [
            approval
            async for page in by_prefix(records.store.list_records, approvals_of(key), ends_at_short_page=True)
            for approval in map(_approval_in, page)
            if approval.name == signal.name
        ]
        if waiting := sorted(await _open_among(records, approvals), key=lambda one: one.id):
            approval = next((one for one in waiting if one.guard.admits(signal.user)), waiting[0])
            woken = await _decide_wait(records, approval, signal, digest_of(signal.id))
            if woken is None:
                raise already_decided(approval)
            return woken
    return await store_signal(records, key, signal)
