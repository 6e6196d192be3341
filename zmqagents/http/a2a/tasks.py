"""A2A's tasks, derived from a conversation: nothing is stored for them.

A context is a conversation. A task is a turn with a message, together with the turns that answer its requests. Those
follow it directly in the history, since a conversation with open requests takes nothing else. The task's id encodes the
context and the first turn's id, so any replica can find it.

Each turn's response is an artifact. The task's history also has all else that the turn has said and done.

*Rejected:* the SDK's task store, which would write each token, and could disagree with the conversation after a crash.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from a2a.types.a2a_pb2 import Artifact, Message, Part, Role, Task, TaskState, TaskStatus
from a2a.utils.errors import TaskNotFoundError
from google.protobuf.timestamp_pb2 import Timestamp

from zmqagents.conversations import HistoryEntry, InputRequest, TurnMessage, TurnResponse
from zmqagents.conversations.order import UNFINISHED
from zmqagents.errors import JobNotFoundError
from zmqagents.http.a2a.parts import input_parts, message_parts, request_parts, response_parts
from zmqagents.http.access import check_id
from zmqagents.http.pending import KEPT_FAILURE, RETRIABLE, PendingTurn, read_pending
from zmqagents.http.problems import ProblemError
from zmqagents.http.turns import MaskedConversation, history_since, open_requests, with_refusal_as_text
from zmqagents.runtime.api.jobs import Job

_STATES = {
    "queued": TaskState.TASK_STATE_SUBMITTED,
    "running": TaskState.TASK_STATE_WORKING,
    "waiting": TaskState.TASK_STATE_WORKING,
    "succeeded": TaskState.TASK_STATE_COMPLETED,
    "failed": TaskState.TASK_STATE_FAILED,
    "cancelled": TaskState.TASK_STATE_CANCELED,
}


_FAILED_ANSWER = "The answer's turn did not finish{}. Give the same answer again; no finished tool will run twice."


class TaskId(NamedTuple):
    """The ids of a task's context and first turn, without the user's prefix."""

    context: str
    turn: str

    def __str__(self) -> str:
        return base64.urlsafe_b64encode(f"{self.context}/{self.turn}".encode()).decode().rstrip("=")

    @classmethod
    def parse(cls, text: str) -> TaskId:
        """Parse a task's id. Raises TaskNotFoundError."""
        try:
            decoded = base64.b64decode(text, altchars=b"-_", padded=False, ignorechars=b"")
            context, _, turn = decoded.decode().partition("/")
            parsed = cls(check_id("context", context), check_id("turn", turn))
        except ValueError, ProblemError:
            raise TaskNotFoundError from None
        if str(parsed) != text:
            raise TaskNotFoundError
        return parsed


@dataclass
class TaskView:
    """One task at one moment."""

    id: TaskId
    entries: list[HistoryEntry] = field(default_factory=list)
    """The history entries of the task's finished turns."""
    current: PendingTurn | None = None
    """The task's turn that the history lacks, or no longer has."""
    failure: list[HistoryEntry] = field(default_factory=list)
    """The two entries of a failed turn that has finished tools, until it is kept."""

    @property
    def requests(self) -> tuple[InputRequest, ...]:
        """The requests of its last finished turn, unless they were dismissed."""
        return open_requests(self.entries)

    @property
    def active(self) -> Job | None:
        """The task's unfinished turn."""
        return self.current.job if self.current is not None and self.current.state in UNFINISHED else None

    @property
    def is_terminal(self) -> bool:
        """Whether it will never change again."""
        return self.active is None and not self.requests

    def responses(self) -> dict[str, TurnResponse]:
        """Return the responses of the finished turns, by turn id."""
        found = {entry.turn_id: TurnResponse(entry.text, entry.data, entry.files) for entry in self.entries[1::2]}
        if self.current is not None and self.current.response is not None:
            found[self.current.job.id] = self.current.response
        return found

    def artifacts(self) -> dict[str, list[Part]]:
        """Return the parts of each finished turn's artifact, by turn id; empty for a turn that has none."""
        artifacts = {turn_id: response_parts(response) for turn_id, response in self.responses().items()}
        for entry in self.entries[1::2]:
            if not entry.text and (answer := _answer_in(entry)) is not None:
                artifacts[entry.turn_id] += message_parts(answer)
        return artifacts

    def messages_beside_artifact(self, turn_id: str) -> list[Message]:
        """Return what a finished turn has added to the history, without its requests and the text of its artifact."""
        entry = next(
            (response for response in [*self.entries, *self.failure][1::2] if response.turn_id == turn_id), None
        )
        if entry is None:
            return []
        answer = _answer_in(entry)
        # A workflow's response joins the texts of its agents.
        joined = [message for message in entry.messages if message.kind == "text" and message.text in entry.text]
        return self._messages_of(entry, without=joined if answer is None else [answer])

    def _messages_of(self, entry: HistoryEntry, without: Sequence[TurnMessage] = ()) -> list[Message]:
        return [
            self.message(f"{entry.turn_id}:message:{number}", Role.ROLE_AGENT, message_parts(message), message.source)
            for number, message in enumerate(entry.messages, 1)
            if not any(message is other for other in without)
        ]

    def status(self) -> TaskStatus:
        """Return the task's status. After a failed answer, the task needs input again."""
        current = self.current
        message, error = None, current.problem["detail"] if current is not None and current.problem else ""
        if self.requests and self.active is None:
            state = TaskState.TASK_STATE_INPUT_REQUIRED
            last = self.entries[-1]
            failure = [Part(text=_FAILED_ANSWER.format(f": {error}" if error else ""))] if error or self.failure else []
            message = self.message(f"{last.turn_id}:requests", Role.ROLE_AGENT, failure + request_parts(last.requests))
        elif current is not None:
            # A queued answer must not take its task back to SUBMITTED.
            is_resuming = current.state == "queued" and bool(self.entries)
            state = TaskState.TASK_STATE_WORKING if is_resuming else _STATES[current.state]
            if current.state == "failed":
                message = self.message(f"{current.job.id}:error", Role.ROLE_AGENT, [Part(text=error)])
        elif self.entries[-1].failed and self.entries[-2].answers is None:  # a failed answer's task was cancelled
            state = TaskState.TASK_STATE_FAILED
            message = self.message(f"{self.id.turn}:error", Role.ROLE_AGENT, [Part(text=KEPT_FAILURE)])
        else:
            last = self.entries[-1]
            state = _STATES["cancelled" if last.cancelled or last.stopped else "succeeded"]
        timestamp = Timestamp()
        timestamp.FromDatetime(self.entries[-1].finished if current is None else current.updated)
        return TaskStatus(state=state, message=message, timestamp=timestamp)

    def task(self) -> Task:
        """Return the task in A2A's form. Each turn's response is an artifact, with the turn's id."""
        history = []
        for given, response in zip(self.entries[::2], self.entries[1::2], strict=True):
            history += [self.message(given.turn_id, Role.ROLE_USER, input_parts(given)), *self._messages_of(response)]
            if response.requests:
                parts = request_parts(response.requests)
                history.append(self.message(f"{response.turn_id}:requests", Role.ROLE_AGENT, parts))
        if self.current is not None:
            history.append(self.message(self.current.job.id, Role.ROLE_USER, input_parts(self.current.given)))
        elif self.failure:
            history.append(self.message(self.failure[0].turn_id, Role.ROLE_USER, input_parts(self.failure[0])))
        history += [message for response in self.failure[1:] for message in self._messages_of(response)]
        artifacts = [Artifact(artifact_id=turn_id, parts=parts) for turn_id, parts in self.artifacts().items() if parts]
        return Task(
            id=str(self.id), context_id=self.id.context, status=self.status(), artifacts=artifacts, history=history
        )

    def message(self, message_id: str, role: Role, parts: Iterable[Part], source: str = "") -> Message:
        """Return a message of this task. ``source`` is the node, subagent or team member that has said it."""
        ids: dict[str, Any] = {"message_id": message_id, "task_id": str(self.id), "context_id": self.id.context}
        return Message(role=role, parts=parts, metadata={"source": source} if source else None, **ids)


def _answer_in(entry: HistoryEntry) -> TurnMessage | None:
    """Return the message whose text the turn's artifact has."""
    texts = [message for message in reversed(entry.messages) if message.kind == "text"]
    if entry.text:
        return next((message for message in texts if message.text == entry.text), None)
    # A supervisor ends without a text of its own, after a worker's. A dict is the rest of its graph's state.
    has_other_result = entry.requests or entry.output_type not in ("", "dict")
    return None if has_other_result else next(iter(texts), None)


async def read_task(chat: MaskedConversation, task_id: TaskId) -> TaskView:
    """Read a task from the history and the jobs. Raises TaskNotFoundError."""
    unfinished, entries = await read_pending(chat, lambda _: history_since(chat, task_id.turn))
    if not entries:  # the task's first turn is at most a job
        try:
            current = next((turn for turn in unfinished if turn.job.id == task_id.turn), None)
            current = await (current or await PendingTurn.of(await chat.turn(task_id.turn).job())).refreshed()
        except JobNotFoundError:
            raise TaskNotFoundError from None
        # The turn may have succeeded since the history was read.
        entries = await history_since(chat, task_id.turn) if current.state == "succeeded" else []
        if not entries and current.given.answers is None:
            return await with_failure(chat, TaskView(task_id, current=current))
    if not entries or entries[0].answers is not None:  # an answer continues a task, so its id names none
        raise TaskNotFoundError
    view = finished_tasks(task_id.context, entries)[0]
    _add_answer(view, unfinished)
    return await with_failure(chat, view)


async def read_tasks(chat: MaskedConversation, context: str) -> list[TaskView]:
    """Return all tasks of a context."""
    pending, history = await read_pending(chat, lambda _: chat.history(), (*UNFINISHED, *RETRIABLE))
    views = finished_tasks(context, history)
    if views:
        _add_answer(views[-1], [turn for turn in pending if not turn.is_over])
    # A message that is not in the history is a task of its own; an answer never is.
    messages = [turn for turn in pending if turn.given.answers is None]
    views += [TaskView(TaskId(context, turn.job.id), current=await turn.refreshed()) for turn in messages]
    return [await with_failure(chat, view) for view in views]


async def with_failure(chat: MaskedConversation, view: TaskView) -> TaskView:
    """Add the finished tools of the task's failed message, or of a failed answer to its open requests."""
    has_failed = view.current is not None and view.current.state == "failed"
    if view.active is not None or not (has_failed or view.requests):
        return view
    failure = (await chat.history_and_failure(0)).failure
    is_own = bool(failure) and (failure[0].turn_id == view.id.turn or bool(view.requests and failure[0].answers))
    return replace(view, failure=failure) if is_own else view


def finished_tasks(context: str, entries: Sequence[HistoryEntry]) -> list[TaskView]:
    """Return the tasks that have turns among these entries, oldest first."""
    views: list[TaskView] = []
    for entry in entries:
        if entry.role == "user" and entry.answers is None:
            views.append(TaskView(TaskId(context, entry.turn_id)))
        if views:  # else the task's first turn has left the history
            views[-1].entries.append(with_refusal_as_text(entry))
    return views


def _add_answer(view: TaskView, unfinished: list[PendingTurn]) -> None:
    """Set the view's current turn to the one that is answering its open requests, if any."""
    ids = {request.id for request in view.requests}
    view.current = next((turn for turn in unfinished if ids and (turn.given.answers or {}).keys() == ids), None)
