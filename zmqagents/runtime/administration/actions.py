"""What an operator can do to one job, reminder, dead letter or request, from the command line or the dashboard.

Both act on the store itself, so that they need no host, and INSPECT stays read-only. The dashboard names a job's time
of submission too, and so can't hit a namesake in another store.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from enum import Enum
from functools import partial
from typing import NamedTuple

from msgspec import Struct

from zmqagents.errors import JobError, JobNotFoundError, NotApproverError
from zmqagents.runtime.administration import messages
from zmqagents.runtime.context import User
from zmqagents.runtime.durable.core.entries import Entry, FromStep, label_of
from zmqagents.runtime.durable.core.message import DAY_MS, DurableMessage, Kind, Payload, RetryPolicy
from zmqagents.runtime.durable.store.approvals import Answer, OpenRequest, decide, read_all, send_signal
from zmqagents.runtime.durable.store.journal_records import Signal
from zmqagents.runtime.durable.store.redo import prepare_redo
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.inspection.reports import Repeats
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

    def applies(self, subject: Subject, message: DurableMessage) -> bool:
        """Return whether this action can change a message."""
        return message.status in self.states and subject.covers(message)


CANCEL = OperatorAction("cancelled", ("queued", "running", "waiting"), messages.cancelled)
RETRY = OperatorAction("retried", ("failed", "cancelled"), messages.retried)
CHANGES = {
    "cancel": CANCEL,
    "retry": RETRY,
    "resume": OperatorAction("resumed", ("failed",), messages.resumed),
    "delete": OperatorAction("deleted", ("failed",), messages.deleted),
}


def change_for(name: str, subject: Subject, *, rerun: Collection[str] = ()) -> OperatorAction:
    """Return the change with this name. A cancelled reminder leaves no outcome, as after ``cancel_reminder``."""
    change = CHANGES[name]
    if name == "resume":
        return change._replace(rewrite=partial(messages.resumed, rerun=rerun))
    return change._replace(rewrite=messages.deleted) if change is CANCEL and subject is Subject.REMINDERS else change


def redo_from(step: str, *, force: bool, includes_succeeded: bool = True) -> OperatorAction:
    """Return the change that redoes a job from a step, which is named as in its timeline."""
    states = (*RETRY.states, "succeeded") if includes_succeeded else RETRY.states
    return RETRY._replace(states=states, rewrite=partial(messages.redone, start=FromStep(step), force=force))


class Changed(NamedTuple):
    """The result of ``Operator.change``."""

    message: DurableMessage
    is_changed: bool
    descendants: int
    """The number of descendants that were cancelled with the message."""


class RedoPreview(Struct):
    """The steps, waits and messages that a redo would repeat, and the reasons why it would need ``force``."""

    repeats: Repeats
    risks: list[str]


def _is_listed(entry: Entry) -> bool:
    return len(entry.path) == 1 and (entry.kind == "step" or entry.is_wait or entry.is_operation)


class Operator:
    """Acts directly on a store that has been opened, so that no host needs to run. Methods raise StoreError."""

    def __init__(self, store: GroupCommit, store_name: str) -> None:
        self._records = MessageStore(store)
        self._store_name = store_name

    async def find(self, subject: Subject, agent: str, message_id: str, kind: Kind | None = None) -> DurableMessage:
        """Return the message of this subject with this agent and id. Raises JobNotFoundError."""
        for candidate in Kind if kind is None else [kind]:
            message = await self._records.get(key_of(agent, candidate, message_id))
            if message is not None and subject.covers(message):
                return message
        raise JobNotFoundError(f"{self._store_name} has no {subject.value} {message_id!r} of {agent}")

    async def change(
        self, change: OperatorAction, subject: Subject, message: DurableMessage, *, children: bool
    ) -> Changed:
        """Apply an action to one message.

        Raises JobError if it is refused. With ``children``, a job that has finished is no error.
        """
        records = self._records

        def is_eligible(latest: DurableMessage) -> bool:
            return change.applies(subject, latest)

        is_changed = await messages.change(records, message, is_eligible, change.rewrite, records.clock.now_ms())
        if not is_changed:
            message = await self.find(subject, message.agent, message.id, message.kind)
            if not children:
                raise JobError(f"{message.label} can't be {change.done}: its state is {message.status}")
        descendants = await messages.cancel_descendants(records, [message] if children else [])
        if change is CANCEL and is_changed:
            await messages.wake_parents(records, [message])
        return Changed(message, is_changed, len(descendants))

    async def preview_redo(self, job: DurableMessage, step: str) -> RedoPreview:
        """Describe what a redo from this step would do, without changing anything. Raises JobError."""
        cut = (await prepare_redo(self._records.store, job, FromStep(step), 0, force=True)).cut
        again = sorted(filter(_is_listed, cut.repeated), key=lambda entry: entry.started_ms)
        return RedoPreview(Repeats(len(again), [label_of(entry) for entry in again[:MAX_PREVIEWED]]), cut.risks)

    async def signal(self, job: DurableMessage, signal: Signal) -> DurableMessage:
        """Send a signal to a job, and return the updated job.

        Raises JobError, or NotApproverError if the wait has approvers.
        """
        job = await send_signal(self._records, job.key, signal)
        await messages.announce_woken(self._records, job)
        return job

    async def answer(self, identifier: str, value: Payload, user: str, *, agent: str | None = None) -> OpenRequest:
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
        job = await decide(self._records, answer)
        if job is not None and job.is_idle:
            await self._records.swap_with_notice(job, job)  # fails only if a host has got ahead of us
        return request
