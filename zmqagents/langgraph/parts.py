"""LangChain callback handlers that stream a graph's output and count token usage.

The handlers convert model output and tool calls into parts of the turn's response.
"""

# ruff: noqa: ARG002, D102

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import count
from typing import Any, Protocol
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import ToolMessage, convert_to_messages
from langchain_core.outputs import LLMResult
from langgraph.constants import TAG_NOSTREAM
from langgraph.errors import GraphBubbleUp
from langgraph.types import Command

from zmqagents.conversations import CustomEvent, TextDelta, ToolCall, ToolResult, TurnContext, Usage
from zmqagents.conversations.messages import TurnPart, to_json, unstreamed_message
from zmqagents.conversations.model_streams import hint_at_stream
from zmqagents.langgraph import internals
from zmqagents.langgraph.tasks import Task, current_task


class PutPart(Protocol):
    """A function that streams one part of the response.

    If the part is a model's token, the argument ``model_call`` is LangChain's run id for that model call.
    """

    def __call__(self, part: TurnPart, model_call: UUID | None = None, /) -> None: ...


@dataclass
class _ModelCall:
    source: str
    busy_sources: set[str]
    has_streamed: bool = False


class PartCollector(BaseCallbackHandler):
    """A callback handler that converts model tokens, tool calls and custom events into response parts.

    Each part is passed to ``put``, the function given to the constructor. ``put`` runs in the thread that fired the
    callback, with the same context variables.
    """

    run_inline = True
    ignore_chain = True

    def __init__(self, put: PutPart) -> None:
        self._put = put
        self._models: dict[UUID, _ModelCall] = {}
        self._tools: dict[UUID, tuple[ToolCall, bool]] = {}

    def write(self, data: Any) -> None:
        """Stream data as a ``CustomEvent``. Nodes get this method from ``get_stream_writer()``."""
        self._put(CustomEvent(to_json(data), _source_of(None)))

    def on_custom_event(self, name: str, data: Any, **kwargs: Any) -> None:
        self._put(CustomEvent({"name": name, "data": to_json(data)}, _source_of(kwargs.get("metadata"))))

    def on_chat_model_start(self, *args: Any, run_id: UUID, tags: list[str] | None = None, **kwargs: Any) -> None:
        if TAG_NOSTREAM in (tags or ()):
            return
        task, own = current_task(), _source_of(kwargs.get("metadata"))
        busy = set() if task is None else task.busy_sources
        numbered = (own if number == 1 else f"{own} #{number}" for number in count(1))
        source = next(source for source in numbered if source not in busy)
        busy.add(source)
        self._models[run_id] = _ModelCall(source, busy)

    def on_llm_new_token(self, token: Any, *, run_id: UUID, chunk: Any = None, **kwargs: Any) -> None:
        call = self._models.get(run_id)
        if call is not None and (text := token if chunk is None else chunk.text):
            if not call.has_streamed:
                self._put(TextDelta("", call.source))
            call.has_streamed = True
            self._put(TextDelta(str(text), call.source), run_id)

    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **kwargs: Any) -> None:
        if (call := self._models.pop(run_id, None)) is None:
            return
        call.busy_sources.remove(call.source)
        if not call.has_streamed and (text := response.generations[0][0].text):
            self._put(TextDelta("", call.source))
            self._put(TextDelta(str(text), call.source))

    def on_llm_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        """Stop tracking a model call that has failed."""
        call = self._models.pop(run_id, None)
        # A call that has streamed text keeps its ``source`` label reserved. Clients join text by label, and would
        # otherwise append a fallback model's text to the failed model's text.
        if call is not None and not call.has_streamed:
            call.busy_sources.remove(call.source)

    def on_tool_start(self, serialized: dict[str, Any], input_str: str, *, run_id: UUID, **kwargs: Any) -> None:
        is_hidden = TAG_NOSTREAM in (kwargs.get("tags") or ())  # as when a guardrail has yet to redact its result
        arguments = None if is_hidden else kwargs.get("inputs", input_str)
        call_id = kwargs.get("tool_call_id") or str(run_id)
        call = ToolCall(call_id, serialized["name"], arguments, _source_of(kwargs.get("metadata")))
        self._tools[run_id] = call, is_hidden
        self._put(call)

    def on_tool_end(self, output: Any, *, run_id: UUID, **kwargs: Any) -> None:
        if isinstance(output, ToolMessage):
            self._end_tool(run_id, output.content, is_error=output.status == "error")
        else:
            self._end_tool(run_id, None if isinstance(output, Command) else output, is_error=False)

    def on_tool_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        if isinstance(error, Exception) and not isinstance(error, GraphBubbleUp):
            self._end_tool(run_id, str(error), is_error=True)

    def _end_tool(self, run_id: UUID, result: Any, *, is_error: bool) -> None:
        call, is_hidden = self._tools.pop(run_id)
        self._put(ToolResult(call.id, call.name, None if is_hidden else result, is_error, call.source))


class WrittenMessages(BaseCallbackHandler):
    """A callback handler that streams the agent messages that nodes return under the ``messages`` key.

    A message is skipped if its text has already been streamed, for example as model tokens.
    """

    run_inline = True

    def __init__(self, put: PutPart) -> None:
        self._put = put
        self._inputs: dict[UUID, list[Any]] = {}
        """The input messages of each LangChain run, by run id.

        If a node returns one of its input messages, that message is not streamed.
        """
        self._silent: set[Task] = set()
        """The graph tasks that have called a model tagged ``nostream``. Their messages are not streamed."""

    def on_chain_start(self, serialized: Any, inputs: Any, *, run_id: UUID, **kwargs: Any) -> None:
        self._inputs[run_id] = _messages_in(inputs)

    def on_chat_model_start(self, *args: Any, tags: list[str] | None = None, **kwargs: Any) -> None:
        if TAG_NOSTREAM in (tags or ()) and (task := current_task()) is not None:
            self._silent.update(task.and_outer())

    def task_returned(self, task: Task, run_id: UUID, outputs: Any) -> None:
        """Stream the new agent messages in a graph task's return value, ``outputs``.

        A message is skipped if it was in the task's input, or if its text has already been streamed. ``run_id`` is
        LangChain's run id for the task.
        """
        # ``TaskTracker`` calls this just before it marks the task as ended. An ``on_chain_end`` callback in this class
        # could run too late, since callback handlers have no fixed order in a subgraph.
        earlier = self._inputs.pop(run_id, [])
        if task in self._silent:
            return
        known = {_identity_of(one) for one in earlier}
        texts = [_speech_of(one) for one in _messages_in(outputs) if _identity_of(one) not in known]
        parts = task.parts.joined()
        streamed: dict[str, str] = defaultdict(str)
        for part in parts:
            if isinstance(part, TextDelta):
                streamed[part.source] += part.text
        for text in filter(None, texts):
            said = unstreamed_message(text, task.source)
            # A nested task or a model may have streamed this text already, and it must not appear twice.
            if said not in parts and not any(text in one for one in streamed.values()):
                self._put(said)


def _messages_in(values: Any) -> list[Any]:
    """Return the ``messages`` item of a node's input or output, as a list.

    An item that is not a list is wrapped in one. A missing item counts as None, so the result is then ``[None]``.
    """
    if isinstance(values, Command):
        values = values.update
    given = values.get("messages") if isinstance(values, dict) else getattr(values, "messages", None)
    return list(given) if isinstance(given, list) else [given]


def _identity_of(message: Any) -> object:
    """Return ``message.id``, or ``id(message)`` if the message has no id."""
    # Messages may lack ids unless their channel uses the ``add_messages`` reducer.
    return getattr(message, "id", None) or id(message)


def _speech_of(given: Any) -> str:
    """Return the text of the message ``given`` if an agent wrote the message. Otherwise return an empty string.

    An ``AIMessage`` counts as written by an agent. So does a ``HumanMessage`` that has a ``name``.
    """
    try:
        [message] = convert_to_messages([given])
    except (NotImplementedError, ValueError, TypeError, KeyError):  # the key may hold anything
        return ""
    # Supervisor graphs pass on their agents' messages as named ``HumanMessage`` objects.
    is_from_agent = message.type == "ai" or (message.type == "human" and message.name)
    return str(message.text) if is_from_agent else ""


def _source_of(metadata: Mapping[str, Any] | None) -> str:
    """Return the label that tells clients which node a streamed part comes from."""
    task = current_task()
    return (metadata or {}).get(internals.TASK_NODE, "") if task is None else task.source


class UsageCounter(BaseCallbackHandler):
    """A callback handler that counts the tokens of chat model calls.

    Each call's usage is passed to ``add``, the function given to the constructor. ``add`` may be called from any
    thread. Responses from LangChain's cache are not counted.
    """

    run_inline = True
    ignore_chain = True
    ignore_chat_model = True  # only its start, for which LangChain would render the whole history as a text

    def __init__(self, add: Callable[[Usage], None]) -> None:
        self._add = add

    def on_llm_end(self, response: LLMResult, **kwargs: Any) -> None:
        for candidates in filter(None, response.generations):  # each candidate has the tokens of the whole call
            tokens = getattr(getattr(candidates[0], "message", None), "usage_metadata", None)
            if tokens and tokens.get("total_cost") != 0:  # which marks a response from LangChain's cache
                self._add(Usage(tokens["input_tokens"], tokens["output_tokens"]))

    def on_llm_error(self, error: BaseException, *, response: LLMResult | None = None, **kwargs: Any) -> None:
        """Count any tokens that a failed model call has used.

        If the error suggests that the provider accepts only streaming requests, a note on how to enable streaming is
        added to the exception.
        """
        hint_at_stream(error, "create the model with streaming=True")
        if response is not None:
            self.on_llm_end(response)


class StreamUsageCheck(BaseCallbackHandler):
    """A callback handler that warns if a streaming chat model reports no token usage."""

    # The adapter doesn't request usage itself, since some OpenAI-compatible servers reject ``stream_options``.
    # LangChain requests it wherever that is known to be safe.

    run_inline = True
    ignore_chain = True
    ignore_chat_model = True  # as in UsageCounter

    def __init__(self, turn: TurnContext) -> None:
        self._turn = turn
        self._streaming: set[UUID] = set()

    def on_llm_new_token(self, token: Any, *, run_id: UUID, **kwargs: Any) -> None:
        self._streaming.add(run_id)

    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **kwargs: Any) -> None:
        if run_id not in self._streaming:
            return
        message = getattr(response.generations[0][0], "message", None)
        if message is None or (message.usage_metadata or {}).get("total_tokens"):
            return
        name = message.response_metadata.get("model_name")
        model = f"the model {name!r}" if name else "a model"
        self._turn.warn_once(
            f"usage of {model}",
            f"{model} has streamed without reporting its tokens, so they count as 0: create it with stream_usage=True,"
            " or pass stream=False to host()",
        )
