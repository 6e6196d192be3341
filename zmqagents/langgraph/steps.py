"""Makes each node of a graph a step, and streams the parts of its model calls and tool calls.

A step's record is what its node wrote to the graph's channels, which includes where its edges lead. A retry runs the
graph again from the conversation's state, and finished nodes only repeat their writes. A node that interrupts leaves no
record, so a retry applies each answer to the question that it was given for.

*Rejected:* recording checkpoints, and resuming from the last. Each holds the whole state. And since finished nodes
would be skipped, a later node's ``ask`` or ``step`` would be counted as theirs, and get their result.
"""

from __future__ import annotations

import asyncio
import re
import uuid
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import BaseMessage, ToolMessage, convert_to_messages
from langchain_core.outputs import LLMResult
from langchain_core.runnables import Runnable, RunnableConfig
from langgraph.constants import TAG_NOSTREAM
from langgraph.errors import GraphBubbleUp, ParentCommand
from langgraph.graph.message import add_messages
from langgraph.pregel import Pregel
from langgraph.types import Command

from zmqagents.conversations import TextDelta, ToolCall, ToolResult, TurnContext
from zmqagents.conversations.messages import TurnPart
from zmqagents.langgraph.saver import TurnSaver

_SEND = "__pregel_send"  # in a task's config: the function that takes its writes
_TASK_ID = re.compile(r":[^|]*")  # in a namespace, such as "outer:<id>|1|inner:<id>"; ids differ between attempts


@dataclass(frozen=True)
class NodeScope:
    """The running node that is a step, or the turn around all nodes."""

    turn: TurnContext
    saver: TurnSaver
    namespace: str = ""
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    parts: asyncio.Queue[TurnPart | None] = field(default_factory=asyncio.Queue)

    async def emit_parts(self) -> None:
        """Until None. The queue decouples callbacks, which are sync and may run in any thread."""
        while (part := await self.parts.get()) is not None:
            await self.turn.emit(part)

    def put(self, part: TurnPart | None) -> None:
        """From any thread."""
        self.loop.call_soon_threadsafe(self.parts.put_nowait, part)


current_scope: ContextVar[NodeScope | None] = ContextVar("zmqagents_langgraph_node", default=None)


def graphs_in(graph: Pregel[Any, Any, Any, Any]) -> Iterator[Pregel[Any, Any, Any, Any]]:
    """The graph, and the subgraphs that LangGraph can find in it."""
    yield graph
    for node in graph.nodes.values():
        for subgraph in node.subgraphs:
            if isinstance(subgraph, Pregel):
                yield from graphs_in(subgraph)


def record_nodes(root: Pregel[Any, Any, Any, Any]) -> None:
    """Wrap the nodes in place, since a function that calls a subgraph can't be given a copy."""
    for graph in graphs_in(root):
        for node in graph.nodes.values():
            if node.node is not None and not isinstance(node.node, _RecordedNode):
                node.node = _RecordedNode(node.node, graph, is_retried=bool(node.retry_policy or graph.retry_policy))


@dataclass
class _Outcome:
    """How a node has ended."""

    writes: list[tuple[str, Any]] = field(default_factory=list)
    result: Any = None
    error: Exception | None = None
    """A ``ParentCommand``, or a failure that a retry policy may follow up. Other exceptions leave no record."""


class _RecordedNode(Runnable[Any, Any]):
    """A node's function with its edges. Outside a turn it only delegates."""

    # ruff: noqa: A002

    def __init__(self, inner: Runnable[Any, Any], graph: Pregel[Any, Any, Any, Any], *, is_retried: bool) -> None:
        self._inner = inner
        self._is_retried = is_retried
        self._message_channels = {
            name
            for name, channel in graph.channels.items()
            if getattr(channel, "operator", None) is add_messages
            or (name == "messages" and hasattr(channel, "reducer"))  # a DeltaChannel
        }

    def invoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:
        return self._inner.invoke(input, config, **kwargs)

    def stream(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Iterator[Any]:
        return self._inner.stream(input, config, **kwargs)

    def astream(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> AsyncIterator[Any]:
        stream = self._inner.astream if current_scope.get() is None else super().astream  # that calls ainvoke
        return stream(input, config, **kwargs)

    async def ainvoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:
        outer = current_scope.get()
        if outer is None or config is None or (name := _step_name(outer, input, config)) is None:
            return await self._inner.ainvoke(input, config, **kwargs)
        scope = NodeScope(outer.turn, outer.saver, config["configurable"]["checkpoint_ns"])
        outcome = None
        while outcome is None:  # an earlier attempt has failed here, and its retry may have a record
            outcome = await scope.turn.step(
                name,
                lambda: self._run(scope, input, config),
                dump=lambda outcome: _dump(scope, outcome),
                load=lambda record: _load(scope, record, config),
            )
        if outcome.error is not None:
            raise outcome.error
        return outcome.result

    async def _run(self, scope: NodeScope, input: Any, config: RunnableConfig) -> _Outcome | None:
        outcome, send = _Outcome(), config["configurable"][_SEND]

        def record(writes: Any) -> None:
            writes = [(channel, _with_ids(value, channel in self._message_channels)) for channel, value in writes]
            outcome.writes += writes
            send(writes)

        emitting, previous = asyncio.create_task(scope.emit_parts()), current_scope.set(scope)
        try:
            try:
                recording: RunnableConfig = {**config, "configurable": {**config["configurable"], _SEND: record}}
                outcome.result = await self._inner.ainvoke(input, recording)
            except Exception as error:  # noqa: BLE001
                outcome.error = error
            scope.put(None)
            await emitting
        finally:
            emitting.cancel()
            current_scope.reset(previous)
        if outcome.error is None or isinstance(outcome.error, ParentCommand):
            return outcome
        if self._is_retried and not isinstance(outcome.error, GraphBubbleUp):
            return outcome
        raise outcome.error


def _step_name(outer: NodeScope, given: Any, config: RunnableConfig) -> str | None:
    """None for a graph that a ``@task`` runs, or that is no subgraph: nothing identifies its run in a retry."""
    namespace, metadata = config["configurable"]["checkpoint_ns"], config["metadata"]
    if not namespace.startswith(outer.namespace) or config["configurable"].get("thread_id") != _thread_of(outer):
        return None
    *calls, _ = _TASK_ID.sub("", namespace.removeprefix(outer.namespace)).lstrip("|").split("|")
    if not all(map(str.isdigit, calls)):
        return None
    sends = [str(index) for index in metadata["langgraph_path"] if type(index) is int]
    position = ".".join([str(metadata["langgraph_step"]), *sends])
    return " ".join([metadata["langgraph_node"], *_tools_in(given), position, *(f"of call {call}" for call in calls)])


def _tools_in(given: Any) -> list[str]:
    """The name of the tool, if this is the input that a ToolNode gets by ``Send``."""
    call = given[0] if isinstance(given, list) and len(given) == 1 else given
    call = call.get("tool_call", call) if isinstance(call, dict) else None
    return [call["name"]] if isinstance(call, dict) and call.get("type") == "tool_call" else []


def _thread_of(scope: NodeScope) -> str:
    return scope.turn.identity.conversation


def _with_ids(value: Any, holds_messages: bool) -> Any:  # noqa: FBT001
    """Otherwise the reducer draws new ids in a replay, and later records refer to messages that don't exist."""
    items = value if isinstance(value, list) else [value]
    if holds_messages and all(isinstance(item, BaseMessage | dict | tuple | str) for item in items):
        try:
            value = items = convert_to_messages(items)
        except (ValueError, NotImplementedError):  # for example an Overwrite in the form of a dictionary
            return value
    for item in items:
        if isinstance(item, BaseMessage) and item.id is None:
            item.id = str(uuid.uuid4())
    return value


def _dump(scope: NodeScope, outcome: _Outcome | None) -> dict[str, Any] | None:
    if outcome is None or not isinstance(outcome.error, ParentCommand | None):
        return None
    saver, own = scope.saver, _TASK_ID.sub("", scope.namespace) + "|"
    stateful = [name for name in saver.namespaces(_thread_of(scope)) if ":" not in name and f"{name}|".startswith(own)]
    record = {"writes": saver.dump(outcome.writes), "subgraphs": saver.snapshot(_thread_of(scope), stateful)}
    if outcome.error is not None:
        record["command"] = saver.dump(outcome.error.args[0])
    return record


def _load(scope: NodeScope, record: dict[str, Any] | None, config: RunnableConfig) -> _Outcome | None:
    if record is None:
        return None
    scope.saver.restore(_thread_of(scope), record["subgraphs"])
    config["configurable"][_SEND]([tuple(write) for write in scope.saver.load(record["writes"])])
    if "command" not in record:
        return _Outcome()
    command = scope.saver.load(record["command"])
    is_for_parent = command.graph == Command.PARENT  # else a subgraph has addressed it to this task, by its old id
    return _Outcome(error=ParentCommand(command if is_for_parent else replace(command, graph=scope.namespace)))


class PartCollector(BaseCallbackHandler):
    """Passes the text of models and the calls of tools to the node in which they occur."""

    # ruff: noqa: ARG002, D102

    run_inline = True

    def __init__(self) -> None:
        self._has_streamed: dict[UUID, bool] = {}
        self._calls: dict[UUID, ToolCall] = {}

    def on_chat_model_start(self, *args: Any, run_id: UUID, tags: list[str] | None = None, **kwargs: Any) -> None:
        if TAG_NOSTREAM not in (tags or ()):
            self._has_streamed[run_id] = False

    def on_llm_new_token(self, token: Any, *, run_id: UUID, chunk: Any = None, **kwargs: Any) -> None:
        if run_id in self._has_streamed and (text := token if chunk is None else chunk.text):
            self._has_streamed[run_id] = True
            _put(TextDelta(str(text)))

    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **kwargs: Any) -> None:
        if not self._has_streamed.pop(run_id, True) and (text := response.generations[0][0].text):
            _put(TextDelta(str(text)))

    def on_tool_start(self, serialized: dict[str, Any], input_str: str, *, run_id: UUID, **kwargs: Any) -> None:
        call = ToolCall(kwargs.get("tool_call_id") or str(run_id), serialized["name"], kwargs.get("inputs", input_str))
        self._calls[run_id] = call
        _put(call)

    def on_tool_end(self, output: Any, *, run_id: UUID, **kwargs: Any) -> None:
        call = self._calls.pop(run_id)
        if isinstance(output, ToolMessage):
            _put(ToolResult(call.id, call.name, output.content, is_error=output.status == "error"))
        else:
            _put(ToolResult(call.id, call.name, None if isinstance(output, Command) else output))

    def on_tool_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        call = self._calls.pop(run_id)
        if not isinstance(error, GraphBubbleUp):
            _put(ToolResult(call.id, call.name, str(error), is_error=True))


def _put(part: TurnPart) -> None:
    if (scope := current_scope.get()) is not None:
        scope.put(part)
