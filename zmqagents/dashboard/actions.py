"""The page's actions. Each is logged, whether it succeeds or not, but without its value, which may be a secret."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import Annotated, Literal, NamedTuple, TypeAlias

from msgspec import Meta, Struct

from zmqagents._text import MAX_TEXT_CHARS, counted, printable
from zmqagents.admin.inspection import StoreOpener
from zmqagents.admin.raw import json_payload
from zmqagents.dashboard.shown import ShownMessage, ShownRequest
from zmqagents.errors import AlreadyDecidedError, InvalidAnswerError, JobError, JobNotFoundError, ZmqAgentsError
from zmqagents.runtime.api.administration import Operator, Preview, Subject, change_for, redo_from
from zmqagents.runtime.api.inspection import summary_of
from zmqagents.runtime.api.jobs import MAX_NAME_CHARS
from zmqagents.runtime.api.records import Kind, Payload, Signal

Name = Annotated[str, Meta(min_length=1, max_length=MAX_TEXT_CHARS)]
"""A name that the page supplies. What a person types is checked by ``_typed_name``, for a plain message."""

_DECISIONS = {"": "", "keep": ", keeping its stored results", "run": ", running its changed steps"}
_JSON = 'JSON, such as true, 42 or "text" with its quotes'


class _Action(Struct, tag_field="action", forbid_unknown_fields=True):
    store: str
    """The name of the store that the page has shown."""
    agent: Name
    id: Name


class ChangeAction(_Action, tag="change"):
    """Runs the subcommand ``change`` of ``zmqagents jobs``, ``reminders`` or ``dead-letters``."""

    change: Literal["resume", "retry", "cancel", "delete"]
    shown: ShownMessage
    kind: Kind = Kind.JOB
    children: bool = False
    force: bool = False
    changed: Literal["", "keep", "run"] = ""


class RedoAction(_Action, tag="redo"):
    """Redoes a job from a step, as ``zmqagents jobs retry --from-step`` does."""

    shown: ShownMessage
    step: Name
    force: bool = False


class SignalAction(_Action, tag="signal"):
    """Sends a signal, as ``zmqagents jobs signal`` does."""

    shown: ShownMessage
    name: str
    value: str
    """JSON text, since a browser would round large integers."""
    signal_id: Name
    message_type: str = ""


class AnswerAction(_Action, tag="answer"):
    """Decides a request, as ``zmqagents approvals answer`` does."""

    shown: ShownRequest
    value: str
    user: str


class PreviewRequest(_Action, tag="preview"):
    """Asks what a redo from ``step`` would do to a job, or else what a retry would."""

    shown: ShownMessage
    step: Name | None = None


Action: TypeAlias = ChangeAction | RedoAction | SignalAction | AnswerAction


class _Done(NamedTuple):
    """What an action has done."""

    text: str
    work: str = ""
    """What it has left for a worker, such as "the job"."""


class StoreActions:
    """Performs actions on the dashboard's own store: hosts only read for it."""

    def __init__(self, open_store: StoreOpener, is_hosted: Callable[[str], bool], log: Callable[[str], None]) -> None:
        self._open_store = open_store
        self._is_hosted = is_hosted
        self._log = log

    async def perform(self, action: Action, client: str) -> str:
        """Perform and log an action, and return what was done.

        Raises ZmqAgentsError, or ValueError for invalid input.
        """
        outcome = "interrupted, so it may or may not have happened"
        try:
            outcome, work = await self._with_operator(_apply, action)
            agent_type = action.agent.partition("/")[0]
            if work and not self._is_hosted(agent_type):
                outcome += f"; no process hosts {agent_type} now, so {work} waits for one"
        except (InvalidAnswerError, AlreadyDecidedError) as error:  # their texts quote answers
            outcome = f"failed: {type(error).__name__}"
            raise
        except (ZmqAgentsError, ValueError) as error:
            outcome = f"failed: {error}"
            raise
        finally:
            verb = action.change if isinstance(action, ChangeAction) else action.__struct_config__.tag
            now = datetime.now().astimezone().isoformat(timespec="seconds")
            self._log(printable(f"{now} {client} {verb} {action.agent} {action.id}: {outcome}"))
        return outcome

    async def preview(self, request: PreviewRequest) -> Preview:
        """Describe what a retry or a redo would do, without doing it. Raises ZmqAgentsError."""
        return await self._with_operator(_preview, request)

    async def _with_operator[ActionT: _Action, T](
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


async def _preview(operator: Operator, request: PreviewRequest) -> Preview:
    job = await operator.find(Subject.JOBS, request.agent, request.id, Kind.JOB)
    request.shown.check_unchanged(job)
    if request.step is None:
        return await operator.preview_retry(job)
    return await operator.preview_redo(job, request.step)


async def _apply(operator: Operator, action: Action) -> _Done:
    match action:
        case ChangeAction():
            return await _change(operator, action)
        case RedoAction():
            return await _redo(operator, action)
        case SignalAction():
            return await _signal(operator, action)
        case AnswerAction():
            return await _answer(operator, action)


async def _change(operator: Operator, action: ChangeAction) -> _Done:
    is_cancellation = action.change == "cancel"
    if action.children and not is_cancellation:
        raise JobError("only a cancellation can include a job's children")
    if action.changed and (action.change, action.kind) != ("resume", Kind.JOB):
        raise JobError("only a job that is resumed takes a decision about its replay")
    subject = _subject_of(action)
    change = change_for(action.change, subject, changed=action.changed, force=action.force)
    check = action.shown.check_same_run if is_cancellation else action.shown.check_unchanged
    message = await operator.find(subject, action.agent, action.id, action.kind)
    changed = await operator.change(change, subject, message, children=action.children, check=check)
    done = [message.label] if changed.is_changed else []
    if action.children:
        done.append(counted(changed.descendants, "descendant"))
    text = f"{change.done} {' and '.join(done)}{_DECISIONS[action.changed]}"
    if action.change in ("resume", "retry"):
        return _Done(text, f"the {message.kind.value}")
    if is_cancellation and changed.is_changed and message.has_steps and subject is Subject.JOBS:
        return _Done(text, "its clean-up")
    return _Done(text)


def _subject_of(action: ChangeAction) -> Subject:
    if action.kind is Kind.REMINDER and action.change == "cancel":
        return Subject.REMINDERS
    return Subject.JOBS if action.kind is Kind.JOB and action.change != "delete" else Subject.DEAD_LETTERS


async def _redo(operator: Operator, action: RedoAction) -> _Done:
    job = await operator.find(Subject.JOBS, action.agent, action.id, Kind.JOB)
    change = redo_from(action.step, force=action.force)
    await operator.change(change, Subject.JOBS, job, children=False, check=action.shown.check_unchanged)
    return _Done(f"retried {job.label} from step {action.step!r}", "the job")


async def _signal(operator: Operator, action: SignalAction) -> _Done:
    name = _typed_name("the signal's name", action.name, MAX_NAME_CHARS)
    if not name.isprintable():
        raise ValueError("the signal's name has an invisible character, such as a tab: type it again")
    message_type = action.message_type and _typed_name("the message class", action.message_type, MAX_TEXT_CHARS)
    signal = Signal(name, action.signal_id, _typed_value(action.value, message_type))
    job = await operator.find(Subject.JOBS, action.agent, action.id, Kind.JOB)
    job = await operator.signal(job, signal, check=action.shown.check_same_run)
    if job.status == "waiting" and not job.is_waiting_for("signal", name):
        return _Done(f"stored the signal {name!r}, but the job still waits for {summary_of(job).waits_for}")
    return _Done(f"sent the signal {name!r}", "the job")


async def _answer(operator: Operator, action: AnswerAction) -> _Done:
    value = _typed_value(action.value)
    user = _typed_name("your name", action.user, MAX_TEXT_CHARS)
    decided = await operator.answer(action.id, value, user, agent=action.agent, check=action.shown.check_unchanged)
    return _Done(f"{decided.outcome} by {user!r}", "the answer")


def _typed_name(label: str, text: str, max_chars: int) -> str:
    if not text.strip():
        raise ValueError(f"enter {label}")
    if len(text) > max_chars:
        raise ValueError(f"{label} is too long: it can have {max_chars:,} characters")
    return text


def _typed_value(text: str, type_name: str = "") -> Payload:
    if not text.strip():
        raise ValueError(f"enter a value as {_JSON}")
    try:
        return json_payload(text, type_name or None)
    except json.JSONDecodeError as error:
        raise ValueError(f"the value must be {_JSON}: check line {error.lineno}, column {error.colno}") from None
    except RecursionError:
        raise ValueError("the value is nested too deeply") from None
    except ValueError:
        raise ValueError("the value has NaN, Infinity or a number that is too long") from None
