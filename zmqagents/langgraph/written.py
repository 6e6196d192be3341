"""Corrects a turn's messages by what its nodes write to ``messages``.

A model's text is streamed before its node has decided what to do with it. So when a task ends:

- A message that the task has written without streaming it is added.
- If the task has written or removed messages, its models' other texts are withdrawn: drafts, JSON, or a summary.
  So are those of a middleware's hook, such as a guardrail's verdict. Text before a tool call stays.
- If the task has changed a message or removed the latest one, as a guardrail does, the history follows. Removing
  earlier messages only shortens the prompt.
- If the task has failed, its texts are withdrawn, since a retry starts anew.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from langchain_core.messages import BaseMessage, ToolMessage, convert_to_messages
from langgraph.errors import GraphBubbleUp
from langgraph.types import Command

from zmqagents.conversations.history.message_log import MessageLog, StoredMessage, is_same_text
from zmqagents.conversations.messages import (
    EmittedPart,
    ReasoningDelta,
    TextDelta,
    TextEdit,
    ToolCall,
    ToolResult,
    shows_dialogue,
    unstreamed_message,
)
from zmqagents.langgraph.tasks import Task

HIDDEN_CALL = TextEdit()
"""Marks the tasks around a ``nostream`` model. As one of their parts, it is restored in a retry."""
_HOOKS = (".before_agent", ".before_model", ".after_model", ".after_agent")  # as ``create_agent`` names their nodes


class WrittenMessages:
    """Follows the tasks of one attempt, and passes the corrections to ``put``."""

    def __init__(self, put: Callable[[EmittedPart], None]) -> None:
        self._put = put
        self._known: dict[object, object] = {}
        """The messages in the inputs of all tasks so far, by identity. A subgraph returns them again."""
        self._latest: dict[Task, tuple[Any, str]] = {}
        """The last message in each running task's input, and its text at the start."""

    def try_started(self, task: Task) -> None:
        """Note the messages that a task has got."""
        if messages := messages_in(task.input):
            self._known.update(zip(map(_identity_of, messages), messages, strict=True))
            self._latest[task] = messages[-1], _speech_of(messages[-1])

    def try_ended(self, task: Task, outputs: Any, error: BaseException | None) -> None:
        """Correct the messages by what a task has returned or raised."""
        latest, text = self._latest.pop(task, (None, ""))
        written = messages_in(outputs)
        # A node that summarizes writes an empty list if the conversation is too short to remove anything.
        is_silent = task.node.endswith(_HOOKS) or (isinstance(outputs, dict) and "messages" in outputs and not written)
        if text:
            now = next((one for one in reversed(written) if _identity_of(one) == _identity_of(latest)), latest)
            is_cleared = sum(map(_is_removal, written)) > 1 and _is_removal(now)
            if _speech_of(now) != text and not is_cleared:
                self._put(TextEdit(_speech_of(now), old=text))
        for edit in list(self._rewrites(task, written, latest)):
            self._put(edit)
        if isinstance(error, Exception) and not isinstance(error, GraphBubbleUp):
            for message in _own_texts(task):
                self._put(TextEdit(source=message["source"], old=message["text"]))
        elif written or is_silent:
            for part in list(self._corrections(task, written, is_silent=is_silent)):
                self._put(part)

    def _rewrites(self, task: Task, written: list[Any], latest: Any) -> Iterator[TextEdit]:
        """Follow middleware that has redacted a tool's result, or a message before the latest."""
        results = {part.id: part.result for part in task.parts.joined() if isinstance(part, ToolResult)}
        for message in written:
            earlier = self._known.get(_identity_of(message), message)
            if isinstance(message, ToolMessage):
                is_new = _identity_of(message) not in self._known  # providers may reuse the ids of calls
                result = results.get(message.tool_call_id)  # None if it is hidden
                if is_new and isinstance(result, str | list) and result != message.content:
                    yield TextEdit(str(message.text), call_id=message.tool_call_id)
            elif earlier is not message and earlier is not latest and not _is_removal(message):
                old, new = _speech_of(earlier), _speech_of(message)
                if old and old != new:
                    yield TextEdit(new, old=old)

    def _corrections(self, task: Task, written: list[Any], *, is_silent: bool) -> Iterator[EmittedPart]:
        has_removals = any(map(_is_removal, written))
        candidates = written[-1:] if has_removals else written  # a summary comes before the messages that it leaves
        texts = [text for one in candidates if _identity_of(one) not in self._known and (text := _speech_of(one))]
        said = [one for one in _texts_of(task) if one["kind"] == "text"]
        # Reasoning may have divided a model's text.
        is_joined = is_same_text({"text": "".join(one["text"] for one in said)}, "".join(texts))
        if is_joined or not (texts or has_removals or is_silent):
            return
        parts = task.parts.joined()
        last_call = max((index for index, part in enumerate(parts) if isinstance(part, ToolCall)), default=0)
        unsaid = [text for text in texts if not any(is_same_text(one, text) for one in said)]
        own = _own_texts(task, last_call)
        # A node that calls an agent may write something else in place of that agent's answer.
        inner_answer = [one for one in _texts_of(task, last_call)[-1:] if unsaid and one not in own]
        for message in [*own, *inner_answer]:
            is_written = any(is_same_text(message, _speech_of(one)) for one in reversed(written))
            is_reasoning_of_answer = message["kind"] == "reasoning" and bool(texts)
            if not (is_written or is_reasoning_of_answer):
                yield TextEdit(source=message["source"], old=message["text"])
        for text in () if HIDDEN_CALL in parts else unsaid:
            yield TextEdit(text, task.source)
            if shows_dialogue():
                yield unstreamed_message(text, task.source)


def _texts_of(task: Task, first_part: int = 0) -> list[StoredMessage]:
    """Return the texts and the reasoning of a task and of the tasks inside it."""
    log = MessageLog()
    for part in task.parts.joined()[first_part:]:
        if isinstance(part, TextDelta | ReasoningDelta | TextEdit):
            log.add(part)
    return log.within()


def _own_texts(task: Task, first_part: int = 0) -> list[StoredMessage]:
    return [one for one in _texts_of(task, first_part) if one["source"].partition(" #")[0] == task.source]


def messages_in(values: Any) -> list[Any]:
    """Return the ``messages`` of a node's input or output. An output may be a ``Command``, or a list of those."""
    if isinstance(values, list):
        return [message for one in values if isinstance(one, Command) for message in messages_in(one)]
    if isinstance(values, Command):
        values = values.update
    given = values.get("messages", []) if isinstance(values, dict) else getattr(values, "messages", [])
    return given if isinstance(given, list) else [given]


def _identity_of(message: Any) -> object:
    # Messages may lack ids unless their channel uses the ``add_messages`` reducer.
    given = message.get("id") if isinstance(message, dict) else getattr(message, "id", None)
    return given if given and isinstance(given, str) else id(message)


def _is_removal(message: Any) -> bool:
    return isinstance(message, BaseMessage) and message.type == "remove"


def _speech_of(given: Any) -> str:
    """Return the text of an agent's message, and an empty string for any other."""
    try:
        [message] = convert_to_messages([given])
    except (NotImplementedError, ValueError, TypeError, KeyError):  # the key may hold anything
        return ""
    # Supervisor graphs pass on their agents' messages as named ``HumanMessage`` objects.
    is_from_agent = message.type == "ai" or (message.type == "human" and message.name)
    return str(message.text) if is_from_agent else ""
