"""The page's actions. Each is logged, whether it succeeds or not, but without its value, which may be a secret."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct

from zmqagents._text import MAX_TEXT_CHARS, counted, printable
from zmqagents.admin.inspection import StoreOpener
from zmqagents.admin.raw import json_payload
from zmqagents.errors import JobError, JobNotFoundError, ZmqAgentsError
from zmqagents.runtime.api.administration import Operator, RedoPreview, Subject, change_for, redo_from
from zmqagents.runtime.api.inspection import summary_of
from zmqagents.runtime.api.jobs import check_name
from zmqagents.runtime.api.records import DurableMessage, Kind, Payload, Signal

Name = Annotated[str, Meta(min_length=1, max_length=MAX_TEXT_CHARS)]
_DECISIONS = {"": "", "keep": ", keeping its stored results", "run": ", running its changed steps"}


class _Action(Struct, tag_field="action", forbid_unknown_fields=True):
    store: str
    """The name of the store that the page has shown."""
    agent: Name
    id: Name


class ChangeAction(_Action, tag="change"):
    """Runs the subcommand ``change`` of ``zmqagents jobs``, ``reminders`` or ``dead-letters``."""

    change: Literal["resume", "retry", "cancel", "delete"]
    submitted: str
    """The time of submission that the page has shown. An id may be used again, and another store may have it too."""
    kind: Kind = Kind.JOB
    children: bool = False
    force: bool = False
    changed: Literal["", "keep", "run"] = ""
    difference: str = ""
    """The difference that the page has shown, which ``changed`` decides."""


class RedoAction(_Action, tag="redo"):
    """Redoes a job from a step, as ``zmqagents jobs retry --from-step`` does."""

    submitted: str
    step: Name
    force: bool = False
    is_preview: bool = False
    """Whether the page only asks what the redo would do."""


class SignalAction(_Action, tag="signal"):
    """Sends a signal, as ``zmqagents jobs signal`` does."""

    submitted: str
    name: str
    value: str
    """JSON text, since a browser would round large integers."""
    signal_id: Name
    message_type: str = ""


class AnswerAction(_Action, tag="answer"):
    """Decides a request, as ``zmqagents approvals answer`` does."""

    value: str
    user: Name


Action: TypeAlias = ChangeAction | RedoAction | SignalAction | AnswerAction


class StoreActions:
    """Performs actions on the dashboard's own store: hosts only read for it."""

    def __init__(self, open_store: StoreOpener, log: Callable[[str], None]) -> None:
        self._open_store = open_store
        self._log = log

    async def perform(self, action: Action, client: str) -> str:
        """Perform and log an action, and return what was done.

        Raises ZmqAgentsError, or ValueError for invalid input.
        """
        outcome = "interrupted, so it may or may not have happened"
        try:
            outcome = await self._with_operator(_apply, action)
        except (ZmqAgentsError, ValueError) as error:
            outcome = f"failed: {error}"
            raise
        finally:
            verb = action.change if isinstance(action, ChangeAction) else action.__struct_config__.tag
            now = datetime.now().astimezone().isoformat(timespec="seconds")
            self._log(printable(f"{now} {client} {verb} {action.agent} {action.id}: {outcome}"))
        return outcome

    async def preview(self, action: RedoAction) -> RedoPreview:
        """Describe what a redo would do, without doing it. Raises ZmqAgentsError."""
        return await self._with_operator(_preview, action)

    async def _with_operator[ActionT: Action, T](
        self, work: Callable[[Operator, ActionT], Awaitable[T]], action: ActionT
    ) -> T:
        async with self._open_store() as (store, name):
            await store.open()  # reads its clock
            try:
                return await work(Operator(store, name), action)
            except JobNotFoundError as error:
                if action.store == store.name:
                    raise
                advice = f"the workers use {action.store}: start the dashboard with that as --state"
                raise JobNotFoundError(f"{error}; {advice}") from None


async def _preview(operator: Operator, action: RedoAction) -> RedoPreview:
    return await operator.preview_redo(await _find(operator, action, Subject.JOBS, Kind.JOB), action.step)


async def _apply(operator: Operator, action: Action) -> str:
    if isinstance(action, RedoAction):
        job = await _find(operator, action, Subject.JOBS, Kind.JOB)
        await operator.change(redo_from(action.step, force=action.force), Subject.JOBS, job, children=False)
        return f"retried {job.label} from step {action.step!r}"
    if isinstance(action, AnswerAction):
        await operator.answer(action.id, _payload(action.value), action.user, agent=action.agent)
        return f"answered as {action.user!r}"
    if isinstance(action, SignalAction):
        signal = Signal(check_name(action.name), action.signal_id, _payload(action.value, action.message_type))
        job = await operator.signal(await _find(operator, action, Subject.JOBS, Kind.JOB), signal)
        if job.status == "waiting" and not job.is_waiting_for("signal", signal.name):
            return f"stored the signal {signal.name!r}, but the job still waits for {summary_of(job).waits_for}"
        return f"sent the signal {signal.name!r}"
    if action.children and action.change != "cancel":
        raise JobError("only a cancellation can include a job's children")
    if action.changed and (action.change, action.kind) != ("resume", Kind.JOB):
        raise JobError("only a job that is resumed takes a decision about its replay")
    subject = _subject_of(action)
    change = change_for(action.change, subject, changed=action.changed, force=action.force)
    message = await _find(operator, action, subject, action.kind)
    if action.changed and summary_of(message).difference not in (None, action.difference):
        raise JobError(f"{message.label} has stopped at another difference than the page has shown: look at it again")
    changed = await operator.change(change, subject, message, children=action.children)
    done = [changed.message.label] if changed.is_changed else []
    if action.children:
        done.append(counted(changed.descendants, "descendant"))
    return f"{change.done} {' and '.join(done)}{_DECISIONS[action.changed]}"


def _subject_of(action: ChangeAction) -> Subject:
    if action.kind is Kind.REMINDER and action.change == "cancel":
        return Subject.REMINDERS
    return Subject.JOBS if action.kind is Kind.JOB and action.change != "delete" else Subject.DEAD_LETTERS


async def _find(
    operator: Operator, action: ChangeAction | RedoAction | SignalAction, subject: Subject, kind: Kind
) -> DurableMessage:
    message = await operator.find(subject, action.agent, action.id, kind)
    if summary_of(message).submitted != action.submitted:
        raise JobNotFoundError(f"the stored {message.label} is not the one that the page has shown")
    return message


def _payload(text: str, type_name: str = "") -> Payload:
    try:
        return json_payload(text, type_name or None)
    except (ValueError, RecursionError) as error:
        raise ValueError(f'the value must be JSON, such as true or "text": {error}') from None
