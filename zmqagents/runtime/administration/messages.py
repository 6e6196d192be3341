"""Selects, rewrites and deletes durable messages for an operator, while hosts may be changing them too."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, TypeAlias

from msgspec import UnsetType

from zmqagents.errors import JobError
from zmqagents.runtime.durable.core.entries import FromStep
from zmqagents.runtime.durable.core.life_cycle import apply
from zmqagents.runtime.durable.core.message import Changed, DurableMessage, Kind
from zmqagents.runtime.durable.core.transitions import CancelRequested, Retried
from zmqagents.runtime.durable.retention import BODIES_PAGE, delete_agent
from zmqagents.runtime.durable.store.journal_records import read_children, read_jobs, resumption_of, wake_parent
from zmqagents.runtime.durable.store.redo import prepare_redo, read_retry_cut
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.durable.user_data import UserDeletion, keys_of_user
from zmqagents.runtime.inspection.readers import turns
from zmqagents.runtime.inspection.reports import Repeats
from zmqagents.runtime.inspection.runs import is_owner, read_user
from zmqagents.runtime.inspection.stored import agent_types, repeats_in, unfinished
from zmqagents.runtime.schema import DEAD, MESSAGE
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import RecordStore, Write
from zmqagents.state.store import Store, read_value

NOTICE_WAIT_S = 8.0  # a sweep, and the time that a cancelled handler has for its clean-up

PAGE = 100  # records read at a time; each may have megabytes
SUBMISSION_S = 0.5  # for a running job's ``submit`` to reach the store


class MessageChange(NamedTuple):
    """A message's replacement, the writes of its journal that go with it, and the finished work that it repeats."""

    message: DurableMessage | None
    others: Sequence[Write] = ()
    repeats: Repeats | None = None


Rewrite: TypeAlias = Callable[[RecordStore, DurableMessage, int], Awaitable[MessageChange]]
"""A function that returns what a message becomes at a given time; None deletes it. It raises JobError to refuse."""


class Moment(NamedTuple):
    """A time since 1970, or an age, which depends on the store's clock."""

    ms: int
    is_age: bool = False

    def resolve_ms(self, now_ms: int) -> int:
        """Return this moment as a time since 1970."""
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
    """A substring of the last error, ignoring case."""
    contains: str = ""
    """A substring of the agent's key or the message's id, ignoring case. With a slash, it may include the type."""
    submitted_before: Moment | None = None
    submitted_after: Moment | None = None
    user: str | None = None
    """The id of a user. ``matches`` only rules out the agents of other users; ``of_user`` does the rest."""

    def matches(self, message: DurableMessage, now_ms: int) -> bool:
        """Return whether the message is selected. ``now_ms`` is the store's time."""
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
            and any(self.contains.casefold() in text.casefold() for text in (agent, message.id))
            and (self.submitted_before is None or submitted_ms < self.submitted_before.resolve_ms(now_ms))
            and (self.submitted_after is None or submitted_ms >= self.submitted_after.resolve_ms(now_ms))
        )


async def users_of(store: RecordStore, jobs: Sequence[DurableMessage]) -> list[str | UnsetType]:
    """Return the user whom each job runs for."""
    users: list[str | UnsetType] = []
    for start in range(0, len(jobs), BODIES_PAGE):
        users += await asyncio.gather(*(read_user(store, job) for job in jobs[start : start + BODIES_PAGE]))
    return users


async def of_user(store: RecordStore, user: str, jobs: AsyncIterator[DurableMessage]) -> AsyncIterator[DurableMessage]:
    """Yield the jobs of a user's own agents, and then those that run for the user at shared agents."""
    others: list[DurableMessage] = []
    async for job in jobs:
        if is_own := is_owner(user, job.agent):
            yield job
        elif is_own is None:  # an approver's answer runs in another user's conversation
            others.append(job)
    for job, name in zip(others, await users_of(store, others), strict=True):
        if name == user:
            yield job


async def dead_letters(store: RecordStore) -> AsyncIterator[DurableMessage]:
    """Yield all dead letters, without bodies."""
    async for page in MessageStore(store).in_queue(DEAD.name):
        for message in page:
            yield message


async def pending_messages(store: RecordStore, prefix: str) -> AsyncIterator[DurableMessage]:
    """Yield the unfinished messages of the agent types that have this prefix, without bodies.

    No finished one is read.
    """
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
) -> MessageChange | None:
    """Replace or delete a message that hosts may be changing too. Returns None once it is not eligible."""
    latest: DurableMessage | None = message
    while latest is not None and is_eligible(latest):
        rewritten = await rewrite(records.store, latest, now_ms)
        if await records.swap_with_notice(latest, rewritten.message, rewritten.others):
            return rewritten
        latest = await records.get(message.key)
    return None


async def cancelled(_store: RecordStore, job: DurableMessage, now_ms: int) -> MessageChange:
    """Rewrite a job as cancelled. A job with steps stays queued until a host has run its clean-up."""
    return MessageChange(apply(job, CancelRequested(), now_ms=now_ms).message)


async def retried(store: RecordStore, message: DurableMessage, now_ms: int, *, force: bool = False) -> MessageChange:
    """Rewrite a message for a retry. It refuses during a clean-up, since there may be no host to finish that."""
    _refuse_during_cleanup(message)
    await _refuse_kept_turn(store, message)
    cut = await read_retry_cut(store, message)
    if not force:
        cut.check(message)
    return MessageChange(apply(message, Retried(), now_ms=now_ms).message, repeats=repeats_in(cut.discarded))


async def redone(
    store: RecordStore, job: DurableMessage, now_ms: int, *, start: FromStep, force: bool
) -> MessageChange:
    """Rewrite a finished job to run again from the step ``start``."""
    _refuse_during_cleanup(job)
    cut, event, writes = await prepare_redo(store, job, start, now_ms, force=force)
    return MessageChange(apply(job, event, now_ms=now_ms).message, writes, repeats_in(cut.discarded))


def _refuse_during_cleanup(job: DurableMessage) -> None:
    if job.is_cleaning_up:
        state = job.error if job.is_blocked else job.state
        raise JobError(f"{job.label} can't be retried yet: its clean-up is still {state}")


async def resumed(
    store: RecordStore, message: DurableMessage, now_ms: int, *, rerun: Collection[str] = (), changed: Changed = ""
) -> MessageChange:
    """Rewrite a job to continue with its journal. Reminders and events have no journal, and are retried."""
    if message.kind is not Kind.JOB:
        return MessageChange(apply(message, Retried(), now_ms=now_ms).message)
    resumption, others = await resumption_of(store, message, rerun, changed)
    await _refuse_kept_turn(store, message)
    return MessageChange(apply(message, resumption, now_ms=now_ms).message, others)


async def _refuse_kept_turn(store: RecordStore, job: DurableMessage) -> None:
    """Raise JobError for a turn that is already in its conversation's history: another attempt could only fail."""
    if job.type_name not in turns.MESSAGE_TYPES or not isinstance(store, GroupCommit):
        return
    if job.id in turns.kept_turns(await read_value(store, job.agent)):
        raise JobError(f"{job.label} is a turn that was stopped and kept: continue with a new turn")


async def deleted(_store: RecordStore, _message: DurableMessage, _now_ms: int) -> MessageChange:
    """Return the rewrite that deletes a message."""
    return MessageChange(None)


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
            if await change(records, child, lambda latest: not latest.has_outcome, cancelled, now_ms):
                done.append(child)
    return done


async def wake_parents(records: MessageStore, children: Iterable[DurableMessage]) -> None:
    """Wake the suspended parents of cancelled jobs, which would otherwise find out only at their next check."""
    for child in children:
        if (parent := await wake_parent(records, child)) is not None:
            await announce_woken(records, parent)


async def announce_woken(records: MessageStore, job: DurableMessage) -> None:
    """Notify a job's host, for its next sweep, if a signal or a child has made the job due."""
    if job.status == "queued" and job.has_steps:
        await records.swap_with_notice(job, job)  # fails only if a host has got ahead of us


async def messages_of(store: RecordStore, prefix: str) -> AsyncIterator[DurableMessage]:
    """Yield the messages of the agents whose ids have this prefix, without bodies."""
    async for page in MessageStore(store).with_prefix(MESSAGE.of_agents(prefix)):
        for message in page:
            yield message


async def candidates_of(store: RecordStore, user: str, prefix: str) -> AsyncIterator[DurableMessage]:
    """Yield the messages from which ``of_user`` selects. Without a complete index, those are all of ``prefix``."""
    if (keys := await keys_of_user(store, user)) is None:
        async for message in messages_of(store, prefix):
            yield message
        return
    for start in range(0, len(keys), PAGE):
        for message in await MessageStore(store).headers(keys[start : start + PAGE]):
            yield message


async def forget(store: Store, records: MessageStore, agent: str) -> None:
    """Delete all that an agent owns. If it has running jobs, this waits for the sweep in which hosts cancel them."""
    await delete_agent(store, records, agent, with_state=True, on_deleted=partial(_cancel_running, records))


async def forget_user(store: GroupCommit, user_id: str) -> int:
    """Delete all that a user owns, and return the number of items. It waits for running jobs as ``forget`` does."""
    return await UserDeletion(store, user_id, partial(_cancel_running, MessageStore(store))).run()


async def _cancel_running(records: MessageStore, deleted: list[DurableMessage]) -> None:
    """Notify hosts of the deleted messages that are running, and wait for their cancellation.

    The notices name their agents, and are deleted next.
    """
    if running := [message for message in deleted if message.is_running]:
        await records.notify_hosts(running)
        await asyncio.sleep(NOTICE_WAIT_S)
