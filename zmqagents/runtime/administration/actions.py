"""What an operator can do to durable messages, requests and agents, from the command line or the dashboard.

Both act on the store itself, so that they need no host, and INSPECT stays read-only. The dashboard passes a ``check``,
which raises unless its argument is what the page has shown. It sees each version that a compare-and-set would replace.
"""

from __future__ import annotations

import asyncio
import heapq
import json
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import AbstractContextManager
from enum import Enum
from functools import partial
from typing import Literal, NamedTuple

from msgspec import UNSET, Struct, UnsetType

from zmqagents.errors import JobError, JobNotFoundError, NotApproverError
from zmqagents.runtime.administration import messages
from zmqagents.runtime.administration.messages import MessageFilter
from zmqagents.runtime.context import User
from zmqagents.runtime.durable.core.entries import Entry, FromStep, label_of
from zmqagents.runtime.durable.core.message import DAY_MS, DurableMessage, Kind, Payload, RetryPolicy
from zmqagents.runtime.durable.hosts.heartbeats import live_clusters
from zmqagents.runtime.durable.hosts.ownership import CLAIM_KEY, owner_in, set_owner
from zmqagents.runtime.durable.retention import owns_anything
from zmqagents.runtime.durable.store.approvals import (
    Answer,
    Approval,
    OpenRequest,
    decide,
    decide_by_signal,
    outcome_of,
    read_all,
)
from zmqagents.runtime.durable.store.journal_records import difference_of, is_resumable
from zmqagents.runtime.durable.store.mailboxes import Signal
from zmqagents.runtime.durable.store.redo import prepare_redo, read_retry_cut
from zmqagents.runtime.durable.store.signals import store_signal
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.inspection.reports import Repeats
from zmqagents.runtime.inspection.stored import repeats_in
from zmqagents.runtime.schema import APPROVALS, key_of
from zmqagents.state.group_commit import GroupCommit

MAX_PREVIEWED = 200  # of the steps that a redo would repeat


class Subject(Enum):
    """What an action is about."""

    JOBS = "job"
    DEAD_LETTERS = "dead letter"
    EVENTS = "waiting event"
    REMINDERS = "reminder"

    def covers(self, message: DurableMessage) -> bool:
        """Return whether a message belongs to this subject."""
        if self is Subject.EVENTS:
            return message.kind is Kind.EVENT and message.is_pending
        if self is Subject.REMINDERS:
            return message.kind is Kind.REMINDER and message.is_pending
        return message.dead if self is Subject.DEAD_LETTERS else message.kind is Kind.JOB


class OperatorAction(NamedTuple):
    """What an action does to a message."""

    done: str
    states: tuple[str, ...]
    """The states to which the action applies, as applications see them."""
    rewrite: messages.Rewrite
    is_redo: bool = False
    condition: Callable[[DurableMessage], object] | None = None
    """What a message in one of these states must meet too."""

    def applies(self, subject: Subject, message: DurableMessage) -> bool:
        """Return whether this action can change a message."""
        if self.condition is not None and not self.condition(message):
            return False
        return message.status in self.states and subject.covers(message)


CANCEL = OperatorAction("cancelled", ("queued", "running", "waiting"), messages.cancelled)
RETRY = OperatorAction("retried", ("failed", "cancelled"), messages.retried)
CHANGES = {
    "cancel": CANCEL,
    "retry": RETRY,
    "resume": OperatorAction("resumed", ("failed", "queued"), messages.resumed, condition=is_resumable),
    "delete": OperatorAction("deleted", ("failed",), messages.deleted),
}


def change_for(
    name: str,
    subject: Subject,
    *,
    rerun: Collection[str] = (),
    changed: Literal["", "keep", "run"] = "",
    force: bool = False,
    is_bulk: bool = False,
) -> OperatorAction:
    """Return the change with this name. A cancelled reminder leaves no outcome, as after ``cancel_reminder``.

    With ``is_bulk``, ``changed`` leaves out the jobs that have no difference, instead of being refused for each.
    """
    change = CHANGES[name]
    if name == "resume":
        condition = difference_of if changed and is_bulk else change.condition
        return change._replace(rewrite=partial(messages.resumed, rerun=rerun, changed=changed), condition=condition)
    if name == "retry":
        return change._replace(rewrite=partial(messages.retried, force=force))
    return change._replace(rewrite=messages.deleted) if change is CANCEL and subject is Subject.REMINDERS else change


def redo_from(step: str, *, force: bool, includes_succeeded: bool = True) -> OperatorAction:
    """Return the change that redoes a job from a step, which is named as in its timeline."""
    states = (*RETRY.states, "succeeded") if includes_succeeded else RETRY.states
    return RETRY._replace(
        states=states, rewrite=partial(messages.redone, start=FromStep(step), force=force), is_redo=True
    )


class Changed(NamedTuple):
    """The result of ``Operator.change``."""

    message: DurableMessage
    is_changed: bool
    descendants: int
    """The number of descendants that were cancelled with the message."""
    repeats: list[tuple[DurableMessage, Repeats]]
    """The message with the finished steps that it will repeat, if there are any."""


class BulkChange(Struct):
    """The result of ``Operator.change_all``. ``descendants`` and ``repeats`` are as in ``Changed``."""

    changed: list[DurableMessage] = []
    refused: list[dict[str, str]] = []
    """The agent, the id and the reason of each refusal."""
    skipped: int = 0
    """The number of selected messages that were no longer eligible when their turn came."""
    descendants: int = 0
    repeats: list[tuple[DurableMessage, Repeats]] = []


class Preview(Struct):
    """The steps, waits and messages that a retry or a redo would repeat, and the reasons why it needs ``force``."""

    repeats: Repeats
    risks: list[str]


class Decided(Struct):
    """A request that an operator has decided, and whether it was ``approved``, ``rejected`` or ``answered``."""

    request: OpenRequest
    outcome: str


def _is_listed(entry: Entry) -> bool:
    return len(entry.path) == 1 and (entry.kind == "step" or entry.is_wait or entry.is_operation)


def _accept(_version: object) -> None:
    """Let an action apply to whatever is stored."""


class Operator:
    """Acts directly on a store, so that no host needs to run. Methods raise StoreError.

    Open the store before changing a single message or request, since that needs the store's clock.
    """

    def __init__(self, store: GroupCommit, store_name: str) -> None:
        self._store = store
        self._records = MessageStore(store)
        self._store_name = store_name

    async def find(self, subject: Subject, agent: str, message_id: str, kind: Kind | None = None) -> DurableMessage:
        """Return the message of this subject with this agent and id. Raises JobNotFoundError."""
        for candidate in Kind if kind is None else [kind]:
            message = await self._records.get(key_of(agent, candidate, message_id))
            if message is not None and subject.covers(message):
                return message
        raise JobNotFoundError(f"{self._store_name} has no {subject.value} {message_id!r} of {agent}")

    async def newest(
        self, subject: Subject, selection: MessageFilter, limit: int
    ) -> tuple[list[DurableMessage], Sequence[str | UnsetType], int]:
        """Return the newest ``limit`` selected messages, oldest first, their users, and how many are selected in all.

        A limit of 0 returns them all. The messages have no bodies, and users are read only for jobs.
        """
        newest: list[tuple[int, int, DurableMessage]] = []
        total = 0
        async for message in self._select(subject, selection):
            total += 1
            heapq.heappush(newest, (message.created_us, total, message))
            if 0 < limit < total:
                heapq.heappop(newest)
        found = [message for _, _, message in sorted(newest)]
        users = await messages.users_of(self._store, found) if subject is Subject.JOBS else [UNSET] * len(found)
        return found, users, total

    async def _select(
        self, subject: Subject, selection: MessageFilter, *, is_pending: bool = False
    ) -> AsyncIterator[DurableMessage]:
        await self._store.open()  # reads its clock
        now_ms = self._store.now_ms()
        if subject is Subject.DEAD_LETTERS:
            candidates = messages.dead_letters(self._store)
        elif selection.user is not None:
            candidates = messages.candidates_of(self._store, selection.user, selection.prefix)
        elif is_pending or subject is not Subject.JOBS or selection.state in ("queued", "running", "waiting"):
            candidates = messages.pending_messages(self._store, selection.prefix)
        else:
            candidates = messages.messages_of(self._store, selection.prefix)
        matches = (
            candidate
            async for candidate in candidates
            if subject.covers(candidate) and selection.matches(candidate, now_ms)
        )
        async for message in (
            matches if selection.user is None else messages.of_user(self._store, selection.user, matches)
        ):
            yield message

    async def change(
        self,
        change: OperatorAction,
        subject: Subject,
        message: DurableMessage,
        *,
        children: bool,
        check: Callable[[DurableMessage], None] = _accept,
    ) -> Changed:
        """Apply an action to one message.

        Raises JobError if it is refused. With ``children``, a job that has finished is no error.
        """

        def is_eligible(latest: DurableMessage) -> bool:
            check(latest)
            return change.applies(subject, latest)

        made = await messages.change(self._records, message, is_eligible, change.rewrite, self._records.clock.now_ms())
        if made is None:
            message = await self.find(subject, message.agent, message.id, message.kind)
            check(message)  # its children may be those of another run
            if not children:
                raise JobError(f"{message.label} can't be {change.done}: its state is {message.status}")
        descendants = await messages.cancel_descendants(self._records, [message] if children else [])
        if change is CANCEL and made is not None:
            await messages.wake_parents(self._records, [message])
        repeats = [(message, made.repeats)] if made is not None and made.repeats else []
        return Changed(message, made is not None, len(descendants), repeats)

    async def change_all(
        self,
        change: OperatorAction,
        subject: Subject,
        selection: MessageFilter,
        progress: AbstractContextManager[Callable[[int], None]],
        *,
        children: bool,
    ) -> BulkChange:
        """Apply an action to the selected messages that are eligible. Requeued messages keep their order.

        ``progress`` is entered once they are selected. It yields a function that takes the size of each finished batch.
        """
        is_pending = change is CANCEL and not children  # a finished job may have unfinished children
        matches = [message async for message in self._select(subject, selection, is_pending=is_pending)]
        start_ms = self._store.now_ms()
        result = BulkChange()

        def is_eligible(message: DurableMessage) -> bool:
            return change.applies(subject, message) and selection.matches(message, start_ms)

        async def change_or_refuse(message: DurableMessage, now_ms: int) -> None:
            try:
                if made := await messages.change(self._records, message, is_eligible, change.rewrite, now_ms):
                    result.changed.append(message)
                    if made.repeats:
                        result.repeats.append((message, made.repeats))
                else:
                    result.skipped += 1
            except JobError as refusal:
                result.refused.append({"agent": message.agent, "id": message.id, "reason": str(refusal)})

        found = sorted(filter(is_eligible, matches), key=lambda message: message.created_us)
        page_ms = 0
        with progress as advance:
            for start in range(0, len(found), messages.PAGE):
                # Hosts restore the order of submission only among a page of messages with one due time.
                page_ms = max(self._records.clock.now_ms(), page_ms + 1)
                batch = found[start : start + messages.PAGE]
                await asyncio.gather(*(change_or_refuse(message, page_ms) for message in batch))
                advance(len(batch))
        ancestors = [*result.changed, *(message for message in matches if message.has_outcome)] if children else []
        result.descendants = len(await messages.cancel_descendants(self._records, ancestors))
        if change is CANCEL:  # only now, or a parent that is about to be cancelled could act on its child's end
            await messages.wake_parents(self._records, result.changed)
        return result

    async def preview_retry(self, job: DurableMessage) -> Preview:
        """Describe what a retry would do, without changing anything."""
        cut = await read_retry_cut(self._records.store, job)
        return Preview(repeats_in(cut.discarded) or Repeats(0, []), [cut.risk] if cut.risk else [])

    async def preview_redo(self, job: DurableMessage, step: str) -> Preview:
        """Describe what a redo from this step would do, without changing anything. Raises JobError."""
        cut = (await prepare_redo(self._records.store, job, FromStep(step), 0, force=True)).cut
        again = sorted(filter(_is_listed, cut.repeated), key=lambda entry: entry.started_ms)
        return Preview(Repeats(len(again), [label_of(entry) for entry in again[:MAX_PREVIEWED]]), cut.risks)

    async def signal(
        self, job: DurableMessage, signal: Signal, *, check: Callable[[DurableMessage], None] = _accept
    ) -> DurableMessage:
        """Send a signal to a job, and return the updated job.

        Raises JobError, or NotApproverError if the wait has approvers.
        """
        decided = await decide_by_signal(self._records, job.key, signal)
        job = decided or await store_signal(self._records, job.key, signal, check=check)
        await messages.announce_woken(self._records, job)
        return job

    async def answer(
        self,
        identifier: str,
        value: Payload,
        user: str,
        *,
        agent: str | None = None,
        check: Callable[[Approval], None] = _accept,
    ) -> Decided:
        """Decide a request as a member of its group. Raises JobError or InvalidAnswerError.

        Without ``agent``, the requests of all agents are searched.
        """
        prefixes = [kind.prefix if agent is None else kind.of(agent) for kind in APPROVALS]
        request = next(
            (pending for pending in await read_all(self._records, prefixes) if pending.approval.id == identifier), None
        )
        if request is None:
            raise JobNotFoundError(
                f"{self._store_name} has no open request {identifier!r}: it may have been decided or withdrawn"
            )
        guard = request.approval.guard
        approver = User(user, {guard.group})
        if not guard.admits(approver):
            raise NotApproverError(f"{user!r} has made this request, and can't decide it")
        answer = Answer(identifier, approver, json.loads(value[2]), value, RetryPolicy(), DAY_MS)
        job = await decide(self._records, answer, check=check)
        if job is not None and job.is_idle:
            await self._records.swap_with_notice(job, job)  # fails only if a host has got ahead of us
        return Decided(request, outcome_of(request.approval.kind, answer.value))

    async def forget(self, agents: Sequence[str]) -> list[str]:
        """Delete all that the agents own. If some own nothing, return those instead, and delete nothing."""
        unknown = [agent for agent in agents if not await owns_anything(self._store, agent)]
        if not unknown:
            for agent in agents:
                await messages.forget(self._store, self._records, agent)
        return unknown

    async def claim(self, cluster: str | None, *, release: bool) -> tuple[str | None, str | None, list[str]]:
        """Give the store to ``cluster``, if one is named, or release it, unless another than that one owns it.

        Returns the previous owner, the present one, and the clusters that are running on the store.
        """
        owner = earlier = owner_in(await self._store.get_records([CLAIM_KEY]))
        if release and (cluster is None or earlier in (None, cluster)):
            await set_owner(self._store, owner := None)
        elif not release and cluster is not None:
            await set_owner(self._store, owner := cluster)
        return earlier, owner, await live_clusters(self._store)
