"""Stores, lists and decides approval requests, with one record per request. Store failures raise StoreError.

Each group of approvers has its own queue of requests, called its *inbox*. A decision updates the request's record by
compare-and-set. The same transaction signals the waiting job, or submits a turn that gives the conversation the answer.

A request's record is not updated when a job ends, so whether the request is open also depends on the job in
``Approval.job``:

- A request from ``wait_for_signal`` is open until it is decided or times out, or the waiting job ends or is retried.
- A conversation's request is open until it is decided or expires. It reopens if the turn that acts on the decision
  fails, is cancelled, or is restarted with ``retry()``.

*Rejected:* keeping an approval valid after its turn has failed. The requester could then run the approved tool any
number of times, by cancelling each turn after the tool has run.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import compress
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
)
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.context import User, add_user
from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.core.message import (
    DAY_MS,
    NEVER_MS,
    Body,
    DurableMessage,
    Kind,
    Payload,
    RetryPolicy,
    encode,
)
from zmqagents.runtime.durable.store.journal_records import Guard, Signal, store_signal
from zmqagents.runtime.durable.store.storage import (
    PAGE,
    MessageStore,
    Position,
    by_prefix,
    check_fits,
    message_of,
    new_version,
    take_fitting,
    versioned,
)
from zmqagents.runtime.schema import (
    COLLECTED,
    DECIDED,
    TURN_APPROVAL,
    approvals_of,
    inbox_of,
)
from zmqagents.state.records import ABSENT, RecordStore, StoredRecord, Transaction, Write

MAX_REQUEST_BYTES = 256 << 10  # of a text with its arguments, so that one request can't make a page too large to send
ID_PATTERN = "^[0-9]{13}-[0-9a-f]{32}$"

_DECISION_KEYS = frozenset({"approved", "reason", "arguments"})
_TURN_MESSAGE = "ConversationTurn"


class JobRun(Struct, frozen=True, array_like=True, gc=False):
    """Identifies one run of a job.

    A run can include many attempts. It begins when the job is submitted, or when ``retry()`` starts the job over.
    """

    key: str
    created_us: int
    epoch: int

    @classmethod
    def of(cls, job: DurableMessage) -> JobRun:
        """Return the identity of the job's current run."""
        return cls(job.key, job.created_us, job.planned_ms)


class Verdict(Struct, frozen=True, array_like=True, gc=False):
    """The user who decided an approval request, the time of the decision, and a hash of the answer."""

    user: str
    decided_ms: int
    digest: str
    """A hash of the answer, used to recognize a repeat of the same decision."""


class Approval(Struct, frozen=True, omit_defaults=True, gc=False):
    """The header of an approval request's record: who may decide it, which job it concerns, and its verdict."""

    key: str
    guard: Guard
    kind: Literal["signal", "approval", "question"]
    name: str
    """The name by which the asking job or conversation knows this request.

    For a job, this is the name of the awaited signal. For a conversation, it is the conversation's own request id.
    """
    is_editable: bool = False
    deadline_ms: int = NEVER_MS
    job: JobRun | None = None
    verdict: Verdict | None = None
    stage: Literal["inbox", "collected", "closed"] = "inbox"
    """The approval request's processing stage, which selects the store queue that holds it.

    - "inbox": the request is in its approvers' queue.
    - "collected": the decision is final, but the conversation still awaits answers to other requests.
    - "closed": the request is finished, and its record is kept until it expires.
    """
    version: int = ABSENT

    @property
    def id(self) -> str:
        """The request id that is shown to approvers.

        The id is enough to find the request, and doesn't reveal which agent asked.
        """
        return self.guard.id

    @property
    def queue(self) -> str:
        """The name of the store queue that holds the request at its current stage."""
        if self.stage == "inbox":
            return inbox_of(self.guard.group)
        return COLLECTED.name if self.stage == "collected" else DECIDED.name

    def write(self, content: Content | None = None, *, is_conditional: bool = True) -> Write:
        """Build a ``Write`` that stores this request.

        If ``content`` is None, the request keeps its stored content. With ``is_conditional``, the write applies only if
        the stored request is unchanged since it was read.
        """
        body = None if content is None else msgspec.json.encode(content)
        record = StoredRecord(self.key, new_version(), self.queue, opened_ms(self.id), encode(self), body)
        return Write(self.key, self.version if is_conditional else None, record)

    def deletion(self) -> Write:
        """Build a ``Write`` that deletes this request.

        The write applies only if the stored request is unchanged since it was read.
        """
        return Write(self.key, self.version, None)


class UsedDecision(Struct, frozen=True):
    """An earlier decision on an approval request, kept because the agent may already have run the approved tools.

    A request reopens if the turn that acts on its decision fails. If the request has a precedent, approvers can only
    repeat that decision. The new turn then reuses the failed turn's stored steps, and no finished tool runs twice.

    A precedent is stored before the agent runs, in case the process crashes. It is removed if the turn fails before any
    tool has finished.
    """

    verdict: Verdict
    answer: Any
    job: JobRun | None
    """The most recent job that continued the conversation with this decision.

    None if the conversation was continued by a plain call instead of a job.
    """


class Content(Struct, frozen=True, omit_defaults=True):
    """The body of an approval request's record: the question or tool call shown to approvers, and the answer."""

    text: str = ""
    tool: str | None = None
    arguments: Any = None
    answer: Any = None
    """The approver's answer to a conversation's request; None until the request is decided."""
    used_decision: UsedDecision | None = msgspec.field(default=None, name="precedent")
    message: str | None = None
    """The text of the user's message that has led to a conversation's request, if its host shows that."""

    def checked(self) -> Content:
        """Return this content, or raise MessageTooLargeError if its JSON exceeds ``MAX_REQUEST_BYTES``."""
        check_fits(len(msgspec.json.encode(self)), MAX_REQUEST_BYTES)
        return self


class OpenRequest(Struct):
    """An approval request's header together with its content.

    Despite the class's name, the request may already be decided.
    """

    approval: Approval
    content: Content


class ApprovalAsked(Struct):
    """The details of an approval that a job asks for with ``wait_for_signal``.

    ``approval_for`` turns these details into an ``Approval`` that can be stored.
    """

    group: str
    requester: User | None
    content: Content
    identity: Any
    """JSON data that identifies what is being approved.

    The data is hashed into the request's id. So different data in a replay creates a new request, which needs a new
    decision.
    """

    def approval_for(self, job: DurableMessage, entry: Entry) -> Approval:
        """Build the approval request for one ``wait_for_signal`` call of ``job``.

        ``entry`` is that call's journal entry. The request has the same id in every attempt of the job.
        """
        run = JobRun.of(job)
        identifier = approval_id(entry.started_ms, msgspec.to_builtins(run), entry.path, self.group, self.identity)
        guard = Guard(identifier, self.group, self.requester, job.agent)
        key = approvals_of(job.key) + digest_of(entry.path)
        return Approval(key, guard, "signal", entry.path[-1][0], deadline_ms=entry.deadline_ms, job=run)


class Answer(Struct):
    """An approver's answer to an approval request.

    If the request comes from a conversation, a new job delivers the answer. ``retry`` and ``retention_ms`` configure
    that job.
    """

    id: str
    user: User
    value: Any
    """The approver's answer as JSON data."""
    payload: Payload
    """The answer serialized as a signal's value, used if the request comes from a waiting job."""
    retry: RetryPolicy
    retention_ms: int


_decode_approval = msgspec.msgpack.Decoder(Approval).decode
_decode_content = msgspec.json.Decoder(Content).decode


def to_json(value: Any) -> Any:
    """Convert a value to JSON data.

    Models and dataclasses become objects, bytes become Base64, and unknown objects become strings.
    """
    return to_jsonable_python(value, bytes_mode="base64", inf_nan_mode="null", fallback=str)


def digest_of(*values: Any) -> str:
    """Return a hexadecimal hash of the JSON-compatible ``values``.

    The order of keys in a dict doesn't affect the hash.
    """
    return hashlib.blake2b(json.dumps(values, sort_keys=True).encode(), digest_size=16).hexdigest()


def approval_id(now_ms: int, *identity: Any) -> str:
    """Build an approval request's id from ``now_ms`` and a hash of ``identity``.

    ``identity`` is JSON data that distinguishes the request from other requests. The ids sort by creation time.
    """
    return f"{now_ms:013d}-{digest_of(*identity)}"


def opened_ms(identifier: str) -> int:
    """Return the creation time that is encoded in an approval request's id."""
    return int(identifier.partition("-")[0])


def check_group(group: object) -> str:
    """Check that ``group`` is a valid name for a group of approvers, and return the name.

    Raises TypeError if it is not a string, or ValueError if it is empty or has unprintable characters.
    """
    if not isinstance(group, str):
        raise TypeError(f"approvers={group!r:.80}: write the name of a group, such as 'managers'")
    if not group or not group.isprintable():
        raise ValueError(f"approvers={group!r:.80}: write the name of a group, such as 'managers'")
    return group


def turn_approval_key(agent: AgentKey, request_id: str) -> str:
    """Return the key under which a conversation's approval request is stored."""
    return TURN_APPROVAL.of(agent) + digest_of(request_id)


def check_approval(answer: Any, request_id: str, *, is_editable: bool) -> None:
    """Raise InvalidAnswerError unless ``answer`` is a valid way to approve or reject a conversation's request.

    A valid answer is a bool, or a dict with ``approved`` and an optional ``reason``. With ``is_editable``, a dict that
    approves may also have new ``arguments`` for the tool.
    """
    if isinstance(answer, bool):
        return
    has_decision = isinstance(answer, dict) and isinstance(answer.get("approved"), bool)
    if not has_decision or answer.keys() - _DECISION_KEYS:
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
    # Ignoring the edit would run the tool with arguments that the approver has not approved.
    if arguments is not None and not is_editable:
        raise InvalidAnswerError(
            f"the arguments of request {request_id!r} can't be edited: that works for the tool approvals of Pydantic AI"
            " and LangGraph, on workers of zmqagents 0.4.0 or later, and not for ask()"
        )


# -- reading -------------------------------------------------------------------------------------------------------


def _approval_in(record: StoredRecord) -> Approval:
    return replace(_decode_approval(record.header), version=record.version)


async def read_requests(store: RecordStore, keys: Sequence[str]) -> list[OpenRequest | None]:
    """Read the approval requests with these keys, whether open or decided. A missing request gives None."""
    records = await store.get_records(keys) if keys else []
    return [record and OpenRequest(_approval_in(record), _decode_content(record.body or b"{}")) for record in records]


async def _header_of(store: RecordStore, key: str) -> DurableMessage | None:
    """Read a job without its potentially large body. Return None if it is missing or unreadable."""
    records = await store.list_records(key, "", 1)
    return message_of(records[0]) if records and records[0].key == key else None


async def job_of(store: RecordStore, run: JobRun | None) -> DurableMessage | None:
    """Read the job that ``run`` refers to, without its body.

    Return None if ``run`` is None or the job no longer exists. A newer job that reuses the id is not returned.
    """
    if run is None:
        return None
    job = await _header_of(store, run.key)
    return job if job is not None and job.created_us == run.created_us else None


async def is_open(records: MessageStore, approval: Approval) -> bool:
    """Return whether an approval request can still be decided."""
    return records.clock.now_ms() <= approval.deadline_ms and await is_undecided(records, approval)


async def is_undecided(records: MessageStore, approval: Approval) -> bool:
    """Return whether an approval request awaits a decision, disregarding its deadline.

    This also reads the request's job from the store. A request from ``wait_for_signal`` closes when the waiting job
    ends. A conversation's request reopens if the job that delivers its answer fails.
    """
    if approval.stage != "inbox":
        return False
    job = await job_of(records.store, approval.job)
    # Nothing updates a request when its job is deleted or retried. That ends a job's wait, but reopens a
    # conversation's request, as does the failure of the turn that carried its decision.
    if job is None or JobRun.of(job) != approval.job:
        return approval.kind != "signal"
    if approval.kind == "signal":
        return not job.has_outcome
    return job.status in ("failed", "cancelled")


async def _open_among(records: MessageStore, approvals: Sequence[Approval]) -> list[Approval]:
    """Return the requests in ``approvals`` that still await a decision.

    If a job has stopped waiting for an undecided request, also delete that request from the store.
    """
    are_open = await asyncio.gather(*(is_open(records, one) for one in approvals))
    over = [one for one, is_it in zip(approvals, are_open, strict=True) if not is_it and one.kind == "signal"]
    if deletions := [Transaction([one.deletion()]) for one in over if one.stage == "inbox"]:
        await records.store.transact(deletions)
    return list(compress(approvals, are_open))


async def _with_contents(store: RecordStore, approvals: Sequence[Approval]) -> list[OpenRequest]:
    """Read the content of each approval request, and return the requests with their contents.

    A request is omitted if it was deleted or replaced after the caller read ``approvals``.
    """
    found = await read_requests(store, [one.key for one in approvals])
    # A record that has changed meanwhile may hold another request.
    return [new for old, new in zip(approvals, found, strict=True) if new is not None and new.approval.id == old.id]


async def read_inbox(
    records: MessageStore, user: User, after: str, limit: int, max_bytes: int
) -> tuple[list[OpenRequest], str | None]:
    """Read one page of the open approval requests that the user may decide, oldest first.

    The page starts after the request with the id ``after``. ``limit`` caps the number of requests, and ``max_bytes``
    caps their total size.

    Return the requests and a cursor to pass as ``after`` for the next page. On the last page, the cursor is None.
    """
    by_group = await asyncio.gather(*(_read_group(records, user, group, after, limit) for group in user.groups))
    found = sorted((one for group in by_group for one in group), key=lambda one: one.id)
    requests = await _with_contents(records.store, found[:limit])
    page = take_fitting(requests, lambda request: len(msgspec.json.encode(request)), max_bytes)
    if len(page) < len(requests):
        return page, page[-1].approval.id
    return page, found[limit - 1].id if len(found) > limit else None


async def _read_group(records: MessageStore, user: User, group: str, after: str, limit: int) -> list[Approval]:
    """Read the open approval requests in a group's inbox that the user may decide.

    Only requests with ids greater than ``after`` are read. ``limit`` is the caller's page size. Reading continues past
    ``limit`` requests, so the caller can tell whether another page follows. The caller must sort the result by id and
    truncate it.
    """
    found: list[Approval] = []
    position: Position = (opened_ms(after) if after else 0, "")
    while page := await records.store.queued_records(inbox_of(group), position, limit + 2):
        candidates = [one for one in map(_approval_in, page) if one.id > after and one.guard.admits(user)]
        found += await _open_among(records, candidates)
        position = page[-1].due_ms, page[-1].key
        # Never stop within one millisecond: the store orders its requests by key, but the caller sorts them by id.
        if len(found) > limit and opened_ms(found[limit].id) < page[-1].due_ms:
            break
    return found


async def read_all(records: MessageStore, prefixes: Iterable[str]) -> list[OpenRequest]:
    """Return all open approval requests under these key prefixes, oldest first, without changing the store."""
    found: list[OpenRequest] = []
    for prefix in prefixes:
        async for page in by_prefix(records.store.list_records, prefix):
            approvals = [one for one in map(_approval_in, page) if await is_open(records, one)]
            found += await _with_contents(records.store, approvals)
    return sorted(found, key=lambda one: one.approval.id)


async def find(store: RecordStore, groups: Iterable[str], identifier: str) -> Approval | None:
    """Return the approval request with this id, open or decided, or None if none of these groups has it."""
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
    """Build the error to raise when someone answers a request that is already decided."""
    by = "" if approval.verdict is None else f" by {approval.verdict.user!r}"
    return AlreadyDecidedError(f"the request was decided{by} already, and the first decision stands")


def steps_are_lost(precedent: UsedDecision) -> AlreadyDecidedError:
    """Build the error to raise when a failed turn can't continue because its stored steps are gone.

    ``precedent`` is the approver's decision that started the failed turn. Without the stored steps, answering the
    request again could repeat tool calls that have already run.
    """
    return AlreadyDecidedError(
        f"{described(precedent)}. Its steps are no longer stored, so it can't continue without repeating them: check"
        " their effects, and have the requester dismiss the request"
    )


def described(precedent: UsedDecision) -> str:
    """Describe an earlier decision on an approval request, for use in an error message.

    The text names the approver and the answer, and warns that tools may already have run.
    """
    return (
        f"{precedent.verdict.user!r} has answered {json.dumps(precedent.answer):.200}, and tools may have finished"
        " before that turn failed or was cancelled"
    )


def _effect_of(approval: Approval, answer: Any) -> Any:
    """Reduce an answer to the values that matter when comparing two decisions.

    For a yes-or-no approval, return ``(approved, edited tool arguments or None)``. The approver's stated reason is
    dropped. For other kinds of request, return the answer unchanged.
    """
    if approval.kind != "approval":
        return answer
    return (answer, None) if isinstance(answer, bool) else (answer["approved"], answer.get("arguments"))


def decided(request: OpenRequest, user: User | None, answer: Any, now_ms: int) -> OpenRequest:
    """Return a copy of a conversation's request with the user's decision added. Nothing is stored.

    Raises NotApproverError if the user may not decide, and InvalidAnswerError if the answer doesn't fit the request.
    Raises AlreadyDecidedError if the answer contradicts an earlier decision that may already have made tools run.
    """
    approval = request.approval
    approver = approval.guard.check(user)
    if approval.kind == "approval":
        check_approval(answer, approval.name, is_editable=approval.is_editable)
    precedent = request.content.used_decision
    if precedent is not None and _effect_of(approval, answer) != _effect_of(approval, precedent.answer):
        raise AlreadyDecidedError(
            f"{described(precedent)}: give the same answer and arguments to continue it, or have the requester dismiss"
            " the request"
        )
    verdict = Verdict(approver.id, now_ms, digest_of(answer))
    return OpenRequest(replace(approval, verdict=verdict), replace(request.content, answer=answer))


async def decide(records: MessageStore, answer: Answer) -> DurableMessage | None:
    """Store an approver's decision on a request.

    Return the job that will act on the decision: either the job that was waiting, or a new turn of the conversation.
    Return None if this user's identical decision was already stored.

    Raises:
        JobNotFoundError: The user's groups have no such request.
        NotApproverError: The user is the requester, and so may not decide.
        AlreadyDecidedError: The request already has a different decision. Also raised for a request that reopened after
            tools may have run, if the answer differs from the earlier answer or the tools' results are gone.
        InvalidAnswerError: The answer doesn't fit the request.
    """
    while True:
        approval = await find(records.store, answer.user.groups, answer.id)
        if approval is None:
            raise _not_found(answer.id)
        approval.guard.check(answer.user)
        if not await is_undecided(records, approval):
            if approval.verdict is None:
                raise _not_found(answer.id)
            # The same answer from the same user is a retry after a lost response, and succeeds.
            if (approval.verdict.user, approval.verdict.digest) != (answer.user.id, digest_of(answer.value)):
                raise already_decided(approval)
            return None
        now_us = records.clock.now_us()  # a conversation compares this same time with the deadline
        if now_us // 1_000 > approval.deadline_ms:
            raise _not_found(answer.id)
        if approval.kind == "signal":
            signal = Signal(approval.name, environment.current.token_hex(8), answer.payload, user=answer.user)
            try:
                job = await _decide_wait(records, approval, signal, digest_of(answer.value))
            except JobFinishedError:  # the job ended after it was read; the next iteration reports the reason
                continue
        else:
            job = await _decide_turn(records, approval, answer, now_us)
        if job is not None:
            return job


def _not_found(identifier: str) -> JobNotFoundError:
    return JobNotFoundError(f"there is no open request {identifier!r:.80}: it may have been withdrawn, or timed out")


async def _decide_wait(records: MessageStore, approval: Approval, signal: Signal, digest: str) -> DurableMessage | None:
    """Store an approver's decision on the request of a waiting job.

    One transaction closes the request and adds ``signal`` to the job's mailbox. ``digest`` is a hash that identifies
    the answer.

    Return the job. If the stored request has changed since ``approval`` was read, store nothing and return None.
    """
    verdict = Verdict(approval.guard.check(signal.user).id, records.clock.now_ms(), digest)
    closing = replace(approval, verdict=verdict, stage="closed").write(Content())
    job_key = "" if approval.job is None else approval.job.key
    try:
        return await store_signal(records, job_key, replace(signal, approval=approval.id), closing)
    except AlreadyDecidedError:
        return None


async def _decide_turn(records: MessageStore, approval: Approval, answer: Answer, now_us: int) -> DurableMessage | None:
    """Store an approver's decision on a conversation's request.

    The same transaction stores a new job, which delivers the answer to the conversation. Return that job. If the stored
    request has changed since ``approval`` was read, store nothing and return None.
    """
    [request] = await read_requests(records.store, [approval.key])
    if request is None or request.approval.version != approval.version:
        return None
    precedent = request.content.used_decision
    if precedent is not None and precedent.job is not None and await job_of(records.store, precedent.job) is None:
        raise steps_are_lost(precedent)
    request = decided(request, answer.user, answer.value, now_us // 1_000)
    turn_id = f"decision-{environment.current.token_hex(12)}"
    # The host doesn't trust this message. It takes the decision from the stored approval request.
    job = answering_turn(approval.guard.agent, turn_id, {approval.name: answer.value}, approval.guard.requester, now_us)
    job = versioned(replace(job, retry=answer.retry, retention_ms=answer.retention_ms))
    bound = replace(request.approval, job=JobRun.of(job))
    writes = [*records.insertion_of(job), bound.write(request.content)]
    return job if all(await records.store.transact([Transaction(writes)])) else None


def answering_turn(
    agent: AgentKey, turn_id: str, answers: Mapping[str, Any], requester: User | None, now_us: int
) -> DurableMessage:
    """Build the job that delivers answers to a conversation, with the default retry policy and retention.

    The job is an ordinary turn. It runs as the user who asked for approval, so that user's client can watch its
    progress.
    """
    turn = msgspec.json.encode({"input": {"answers": answers}, "id": turn_id})
    body = Body((_TURN_MESSAGE, "application/json", turn), trace=add_user(None, requester))
    return DurableMessage(
        Kind.JOB,
        agent,
        turn_id,
        type_name=_TURN_MESSAGE,
        created_us=now_us,
        due_ms=now_us // 1_000,
        size_bytes=len(turn),
        retry=RetryPolicy(),
        retention_ms=DAY_MS,
        body=encode(body),
    )


async def send_signal(records: MessageStore, key: str, signal: Signal) -> DurableMessage:
    """Store a signal for the job with this key, and return the job.

    If the job has an open approval request with the signal's name, the signal also decides that request. Raises
    NotApproverError if the sender may not decide it, or AlreadyDecidedError if someone else has just decided it.
    """
    job = await _header_of(records.store, key)
    # Access control doesn't depend on this check: the waiting job also ignores signals from anyone but an approver.
    if job is not None and job.has_approvals:
        approvals = [
            approval
            async for page in by_prefix(records.store.list_records, approvals_of(key), ends_at_short_page=True)
            for approval in map(_approval_in, page)
            if approval.name == signal.name
        ]
        if waiting := sorted(await _open_among(records, approvals), key=lambda one: one.id):
            # Concurrent waits may share a name. If the sender may decide none, the first raises NotApproverError.
            approval = next((one for one in waiting if one.guard.admits(signal.user)), waiting[0])
            woken = await _decide_wait(records, approval, signal, digest_of(signal.id))
            if woken is None:
                raise already_decided(approval)
            return woken
    return await store_signal(records, key, signal)
