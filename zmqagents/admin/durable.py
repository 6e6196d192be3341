"""Durable messages for operators, read and changed directly in the store, so that no host needs to run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from typing import Any, NamedTuple, TypeAlias

import msgspec
from msgspec import UnsetType

from zmqagents.conversations.history.transcript import summary_of
from zmqagents.errors import JobError
from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.activations.summaries import summary_writes
from zmqagents.runtime.context import user_in
from zmqagents.runtime.durable.core.entries import FromStep
from zmqagents.runtime.durable.core.life_cycle import apply
from zmqagents.runtime.durable.core.message import DurableMessage, Kind, decode_body
from zmqagents.runtime.durable.core.transitions import (
    CancelRequested,
    Retried,
)
from zmqagents.runtime.durable.retention import BODIES_PAGE, UserDeletion, delete_agent
from zmqagents.runtime.durable.store.journal_records import read_children, read_jobs, resumption_of, wake_parent
from zmqagents.runtime.durable.store.redo import prepare_redo
from zmqagents.runtime.durable.store.schema import (
    BACKFILL,
    BACKLOG,
    BLOCKED,
    DEAD,
    MESSAGE,
    PENDING,
    POSITION,
    SUMMARY_INDEX,
    TALLY,
    kind_of,
    owned_by_agents,
    queue_of,
    split_key,
)
from zmqagents.runtime.durable.store.storage import (
    MessageStore,
    by_prefix,
    message_of,
    new_version,
    position_write,
    tally_writes,
)
from zmqagents.runtime.inspection.reports import Repeats
from zmqagents.runtime.inspection.runs import is_owner, read_user
from zmqagents.runtime.inspection.stored import agent_types, repeated_by_retry, repeats_in, unfinished
from zmqagents.runtime.inspection.turns import kept_turns
from zmqagents.runtime.legacy.reminders import ReminderRow
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import MAX_NUMBER, RecordStore, StoredRecord, Transaction, Write
from zmqagents.state.store import Change, Store

NOTICE_WAIT_S = 8.0  # a sweep, and the time that a cancelled handler has for its clean-up

PAGE = 100  # records read at a time; each may have megabytes
SUBMISSION_S = 0.5  # for a running job's ``submit`` to reach the store
_TURN_TYPES = ("ConversationTurn", "ExtendedConversationTurn")


class Rewritten(NamedTuple):
    """A message's replacement, the writes of its journal that go with it, and the finished work that it repeats."""

    message: DurableMessage | None
    others: Sequence[Write] = ()
    repeats: Repeats | None = None


Rewrite: TypeAlias = Callable[[RecordStore, DurableMessage, int], Awaitable[Rewritten]]
"""What a message becomes at this time; None deletes it. Raises JobError to refuse."""


class _Exported(msgspec.Struct):
    key: str
    queue: str
    due_ms: int
    header: bytes
    body: bytes


class Moment(NamedTuple):
    """A time since 1970, or an age, which depends on the store's clock."""

    ms: int
    is_age: bool = False

    def resolve_ms(self, now_ms: int) -> int:
        """As a time since 1970."""
        return now_ms - self.ms if self.is_age else self.ms


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageFilter:
    """Selects the messages that meet all conditions which are set."""

    prefix: str = ""
    """The start of the agents' ids, ``type/key``."""
    agent: str | None = None
    kind: Kind | None = None
    state: str | None = None
    message_type: str | None = None
    error: str | None = None
    """A part of the last error, in any case."""
    contains: str = ""
    """A part of the agent's key or of the message's id, in any case. With a slash, it may include the agent's type."""
    submitted_before: Moment | None = None
    submitted_after: Moment | None = None
    user: str | None = None
    """``matches`` only rules out the agents of other users; ``of_user`` does the rest."""

    def matches(self, message: DurableMessage, now_ms: int) -> bool:
        """Whether the message is selected. ``now_ms`` is the store's time."""
        submitted_ms = message.created_us // 1_000
        agent = message.agent if "/" in self.contains else message.agent.partition("/")[2]
        return (
            message.agent.startswith(self.prefix)
            and self.agent in (None, message.agent)
            and (self.user is None or is_owner(self.user, message.agent) is not False)
            and self.kind in (None, message.kind)
            and self.state in (None, message.status)
            and self.message_type in (None, message.type_name)
            and (self.error is None or self.error.casefold() in (message.error or "").casefold())
            and any(self.contains.casefold() in one.casefold() for one in (agent, message.id))
            and (self.submitted_before is None or submitted_ms < self.submitted_before.resolve_ms(now_ms))
            and (self.submitted_after is None or submitted_ms >= self.submitted_after.resolve_ms(now_ms))
        )


async def users_of(store: RecordStore, jobs: Sequence[DurableMessage]) -> list[str | UnsetType]:
    """The user whom each job runs for."""
    users: list[str | UnsetType] = []
    for start in range(0, len(jobs), BODIES_PAGE):
        users += await asyncio.gather(*(read_user(store, job) for job in jobs[start : start + BODIES_PAGE]))
    return users


async def of_user(store: RecordStore, user: str, jobs: AsyncIterator[DurableMessage]) -> AsyncIterator[DurableMessage]:
    """Those of the user's own agents, and then those that run for the user at other agents."""
    others: list[DurableMessage] = []
    async for job in jobs:
        if is_owner(user, job.agent):
            yield job
        else:
            others.append(job)
    for job, name in zip(others, await users_of(store, others), strict=True):
        if name == user:
            yield job


async def dead_letters(store: RecordStore) -> AsyncIterator[DurableMessage]:
    """All dead letters, without bodies."""
    async for page in MessageStore(store).in_queue(DEAD.name):
        for message in page:
            yield message


async def pending_messages(store: RecordStore, prefix: str) -> AsyncIterator[DurableMessage]:
    """The unfinished messages of the agent types that have this prefix, without bodies. No finished one is read."""
    async for agent_type in agent_types(store, prefix):
        async for page in unfinished(store, agent_type):
            for message in page:
                yield message


async def change(
    records: MessageStore,
    message: DurableMessage,
    is_eligible: Callable[[DurableMessage], bool],
    rewrite: Rewrite,
    now_ms: int,
) -> bool:
    """Replace or delete a message that hosts may be changing too. Returns False once it is not eligible."""
    latest: DurableMessage | None = message
    while latest is not None and is_eligible(latest):
        rewritten = await rewrite(records.store, latest, now_ms)
        if await records.swap_with_notice(latest, rewritten.message, rewritten.others):
            return True
        latest = await records.get(message.key)
    return False


async def cancelled(_store: RecordStore, job: DurableMessage, now_ms: int) -> Rewritten:
    """A ``Rewrite``. A job with steps stays queued until a host has run its clean-up."""
    return Rewritten(apply(job, CancelRequested(), now_ms=now_ms).message)


async def retried(store: RecordStore, message: DurableMessage, now_ms: int) -> Rewritten:
    """A ``Rewrite``. It doesn't wait for a clean-up, since there may be no host to run that."""
    _refuse_during_cleanup(message)
    await _refuse_kept_turn(store, message)
    return Rewritten(apply(message, Retried(), now_ms=now_ms).message, repeats=await repeated_by_retry(store, message))


async def redone(store: RecordStore, job: DurableMessage, now_ms: int, *, start: FromStep, force: bool) -> Rewritten:
    """A ``Rewrite`` that redoes a finished job from the step ``start``."""
    _refuse_during_cleanup(job)
    cut, event, writes = await prepare_redo(store, job, start, now_ms, force=force)
    return Rewritten(apply(job, event, now_ms=now_ms).message, writes, repeats_in(cut.discarded))


def _refuse_during_cleanup(job: DurableMessage) -> None:
    if job.is_cleaning_up:
        state = job.error if job.is_blocked else job.state
        raise JobError(f"{job.label} can't be retried yet: its clean-up is still {state}")


async def resumed(
    store: RecordStore, message: DurableMessage, now_ms: int, *, rerun: Collection[str] = ()
) -> Rewritten:
    """A ``Rewrite``. Reminders and events have no journal, and are retried."""
    if message.kind is not Kind.JOB:
        return Rewritten(apply(message, Retried(), now_ms=now_ms).message)
    resumption, others = await resumption_of(store, message, rerun)
    await _refuse_kept_turn(store, message)
    return Rewritten(apply(message, resumption, now_ms=now_ms).message, others)


async def _refuse_kept_turn(store: RecordStore, job: DurableMessage) -> None:
    """Its conversation has the turn in its history already, so another attempt could only fail."""
    if job.type_name not in _TURN_TYPES or not isinstance(store, GroupCommit):
        return
    for row in await store.rows(job.agent, "", 1):
        if row.key == job.agent and job.id in kept_turns(row.value or b""):
            raise JobError(f"{job.label} is a turn that was stopped and kept: continue with a new turn")


async def deleted(_store: RecordStore, _message: DurableMessage, _now_ms: int) -> Rewritten:
    """A ``Rewrite``."""
    return Rewritten(None)


async def cancel_descendants(records: MessageStore, jobs: list[DurableMessage]) -> list[DurableMessage]:
    """Cancel all that these finished or cancelled jobs have submitted, and theirs. Returns those that were unfinished.

    ``jobs`` are as they were before their cancellation.
    """
    done: list[DurableMessage] = []
    seen = {job.key for job in jobs}
    while jobs:
        if any(job.is_running for job in jobs):  # a child is in its parent's journal before it is stored
            await asyncio.sleep(SUBMISSION_S)
        keys: list[str] = []
        for parent in filter(None, await read_jobs(records.store, [job.key for job in jobs])):
            keys += (key for key in await read_children(records.store, parent) if key not in seen)
        seen.update(keys)
        jobs = [child.header() for child in await read_jobs(records.store, keys) if child is not None]
        for child in jobs:
            now_ms = records.clock.now_ms()
            if await change(records, child, lambda one: not one.has_outcome, cancelled, now_ms):
                done.append(child)
    return done


async def wake_parents(records: MessageStore, children: Iterable[DurableMessage]) -> None:
    """These jobs have been cancelled. A suspended parent would find out only when it next checks on them."""
    for child in children:
        if (parent := await wake_parent(records, child)) is not None:
            await announce_woken(records, parent)


async def announce_woken(records: MessageStore, job: DurableMessage) -> None:
    """If a signal or a child has made the job due, have its host look at it with the next sweep."""
    if job.status == "queued" and job.has_steps:
        await records.swap_with_notice(job, job)  # fails only if a host has got ahead of us


async def messages_of(store: RecordStore, prefix: str) -> AsyncIterator[DurableMessage]:
    """The messages of the agents whose ids have this prefix, without bodies."""
    async for page in MessageStore(store).with_prefix(MESSAGE.of_agents(prefix)):
        for message in page:
            yield message


async def reminders_of(store: RecordStore, prefix: str) -> AsyncIterator[ReminderRow]:
    """The pending reminders among them that a row can hold."""
    async for record in _records(store, MESSAGE.of_agents(prefix), _is_reminder):
        if (row := _as_row(record)) is not None:
            yield row


async def forget(store: Store, records: MessageStore, agent: str) -> None:
    """Delete all that an agent owns. If it has running jobs, this waits for the sweep in which hosts cancel them."""
    await delete_agent(store, records, agent, with_state=True, on_deleted=partial(_cancel_running, records))


async def forget_user(store: GroupCommit, user_id: str) -> int:
    """As ``UserDeletion.run``. It waits for running jobs as ``forget`` does."""
    return await UserDeletion(store, user_id, partial(_cancel_running, MessageStore(store))).run()


async def _cancel_running(records: MessageStore, deleted: list[DurableMessage]) -> None:
    """The notices name their agents, and are deleted next."""
    if running := [message for message in deleted if message.is_running]:
        await records.notify_hosts(running)
        await asyncio.sleep(NOTICE_WAIT_S)


async def export_records(store: RecordStore, prefix: str) -> AsyncIterator[Any]:
    """Records as JSON values, byte for byte: all of them, or those of the agents whose ids have this prefix."""
    for start in [kind.of_agents(prefix) for kind in owned_by_agents()] if prefix else [""]:
        async for record in _records(store, start, partial(_is_exported, prefix)):
            if _as_row(record) is not None:  # such reminders have an export format of their own
                continue
            queue = record.queue
            if BACKLOG.matches(queue):  # hosts rebuild backlogs, and 0.2.0 reads none
                queue = queue_of(agent_type_of(queue.removeprefix(BACKLOG.name)))
            yield msgspec.to_builtins(_Exported(record.key, queue, record.due_ms, record.header, record.body or b""))


def _is_exported(prefix: str, record: StoredRecord) -> bool:
    kind = kind_of(record.key)
    if kind is None:  # a backup must not lose what a later release has written
        return True
    if prefix and not kind.agent_in(record.key).startswith(prefix):
        return False
    return kind.is_exported


def parse_record(exported: Any) -> StoredRecord:
    """The record for a value of ``export_records``. Raises ValueError."""
    try:
        one = msgspec.convert(exported, _Exported)
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None
    if not one.key or not one.queue.isprintable() or not 0 <= one.due_ms <= MAX_NUMBER:
        raise ValueError("its key, queue or due time is invalid")
    return StoredRecord(one.key, new_version(), one.queue, one.due_ms, one.header, one.body)


async def import_records(store: RecordStore, records: Iterable[StoredRecord]) -> None:
    """Write records in place of any others with their keys, and index the jobs among them."""
    # An export by an earlier release has the positions or the tallies too, since it doesn't know them.
    wanted = [record for record in records if not record.key.startswith((POSITION.prefix, TALLY.prefix))]
    await store.transact([Transaction([Write(record.key, None, record), *_index(record)]) for record in wanted])


def _index(record: StoredRecord) -> list[Write]:
    message = message_of(record) if record.key.startswith(MESSAGE.prefix) else None
    is_job = message is not None and message.kind is Kind.JOB and message.key == record.key
    return [position_write(message, None), *tally_writes(message)] if message is not None and is_job else []


async def import_states(store: GroupCommit, changes: Sequence[Change]) -> list[bool]:
    """As ``Store.commit``, with the summaries of the conversations among them."""
    if store.engine is None:
        return await store.commit(changes)
    agent_types = list({agent_type_of(change.key) for change in changes})
    backfills = await store.get_records([BACKFILL.prefix + SUMMARY_INDEX + name for name in agent_types])
    indexed = set(compress(agent_types, backfills))

    def summary(change: Change) -> list[Write]:
        state = change.value or b""
        # The first backfill of a type may start during the import, and pass this row before it is written.
        is_conversation = agent_type_of(change.key) in indexed or summary_of(state)[0]
        return summary_writes(change.key, state, summary_of) if is_conversation else []

    return await store.transact([Transaction(summary(change), [change]) for change in changes])


async def _records(
    store: RecordStore, prefix: str, is_wanted: Callable[[StoredRecord], bool]
) -> AsyncIterator[StoredRecord]:
    """The wanted records whose keys have this prefix, with their bodies."""
    async for page in by_prefix(store.list_records, prefix, PAGE):
        for record in filter(None, await store.get_records([one.key for one in page if is_wanted(one)])):
            yield record


def _is_reminder(record: StoredRecord) -> bool:
    is_pending = PENDING.matches(record.queue) or BLOCKED.matches(record.queue)
    return record.key.startswith(MESSAGE.prefix) and is_pending and split_key(record.key)[1] == Kind.REMINDER.value


def _as_row(record: StoredRecord) -> ReminderRow | None:
    """The row of a pending reminder. None for any other record, and if a row would lose the schedule or the user."""
    reminder = message_of(record) if _is_reminder(record) else None
    if reminder is None or reminder.cron is not None:
        return None
    has_user = user_in(decode_body(reminder.body or b"").trace) is not None
    return None if has_user else ReminderRow.of(reminder)
