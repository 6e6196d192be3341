"""Continues a turn in the format of release 0.3.0, which has steps instead of a progress log.

Each node runs as a durable step, which stores the node's channel writes. A retry reruns the graph from the
conversation's state. For a finished node, the retry applies the stored writes instead of executing the node.

The nodes of a subgraph get no steps if a tool, a ``@task`` or a sync node calls that subgraph.
"""

from __future__ import annotations

import asyncio
import re
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from typing import Any

from langchain_core.messages import BaseMessage, convert_to_messages
from langchain_core.runnables import Runnable, RunnableConfig
from langgraph.errors import GraphBubbleUp, ParentCommand
from langgraph.graph.message import add_messages
from langgraph.types import Command

from zmqagents._tasks import setting
from zmqagents.conversations import TurnContext
from zmqagents.conversations.messages import EmittedPart
from zmqagents.langgraph.blobs import Blob
from zmqagents.langgraph.internals import CHECKPOINTER, SEND, TASK_NODE, TASK_PATH, TASK_SUPERSTEP
from zmqagents.langgraph.saver import TurnSaver
from zmqagents.langgraph.tasks import Graph, graphs_in, tools_in

_TASK_ID = re.compile(r":[^|]*")  # in a namespace, such as "outer:<id>|1|inner:<id>"; ids differ between attempts


@dataclass(frozen=True)
class NodeScope:
    """The turn, checkpointer and output queue of a running node, or of the root graph for code outside any node."""

    turn: TurnContext
    saver: TurnSaver
    namespace: str = ""
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    parts: asyncio.Queue[EmittedPart | None] = field(default_factory=asyncio.Queue)

    async def emit_parts(self) -> None:
        """Stream the queued parts, up to a None."""
        # LangChain's callbacks can't stream parts themselves, since they are synchronous and may run in any thread.
        while (part := await self.parts.get()) is not None:
            await self.turn.emit(part)

    def put(self, part: EmittedPart | None) -> None:
        """Queue a part for streaming, or None to end the stream. Safe to call from any thread."""
        self.loop.call_soon_threadsafe(self.parts.put_nowait, part)


current_scope: ContextVar[NodeScope | None] = ContextVar("zmqagents_langgraph_node", default=None)


@asynccontextmanager
async def recording(root: Graph, turn: TurnContext, saver: TurnSaver) -> AsyncIterator[None]:
    """Make each node of ``root`` and its subgraphs run as a step of ``turn`` during the block.

    The nodes are wrapped in place. The wrappers remain, but have no effect outside a turn.
    """
    why = "the turn has begun in the format of release 0.3.0"
    await turn.unrecorded("the calls in any subagent, @task or sync subgraph", why)
    # Wrapping copies would not work, since a node's code refers directly to the subgraph that it calls.
    for graph in graphs_in(root):
        for node in graph.nodes.values():
            if node.node is not None and not isinstance(node.node, _RecordedNode):
                node.node = _RecordedNode(node.node, graph, is_retried=bool(node.retry_policy or graph.retry_policy))
    with setting(current_scope, NodeScope(turn, saver)):
        yield


def put(part: EmittedPart, _model_call: object = None) -> None:
    """Queue a part in the running node's scope. The signature is that of ``PutPart``."""
    if (scope := current_scope.get()) is not None:
        scope.put(part)


@dataclass
class _Outcome:
    """What one run of a node has produced: channel writes, and a return value or an exception."""

    writes: list[tuple[str, Any]] = field(default_factory=list)
    result: Any = None
    error: Exception | None = None
    """The node's exception. Its step completes all the same for a ``ParentCommand``, or under a retry policy."""


class _RecordedNode(Runnable[Any, Any]):
    """Runs a node and its outgoing edges as one step. Outside a turn, it just calls the node."""

    # ruff: noqa: A002

    def __init__(self, inner: Runnable[Any, Any], graph: Graph, *, is_retried: bool) -> None:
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
                is_tool=False,
            )
        if outcome.error is not None:
            raise outcome.error
        return outcome.result

    async def _run(self, scope: NodeScope, input: Any, config: RunnableConfig) -> _Outcome | None:
        outcome, send = _Outcome(), config["configurable"][SEND]

        def record(writes: Any) -> None:
            writes = [(channel, _with_ids(value, channel in self._message_channels)) for channel, value in writes]
            outcome.writes += writes
            send(writes)

        emitting, previous = asyncio.create_task(scope.emit_parts()), current_scope.set(scope)
        try:
            try:
                recording: RunnableConfig = {**config, "configurable": {**config["configurable"], SEND: record}}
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
        scope.turn.decline()
        raise outcome.error


def _step_name(outer: NodeScope, given: Any, config: RunnableConfig) -> str | None:
    """Return the step name for this run of a node, which is the same in every attempt.

    Returns None if no name is stable: in a graph that a ``@task`` calls, or an independent one, as with its own
    ``thread_id``.
    """
    namespace, metadata = config["configurable"]["checkpoint_ns"], config["metadata"]
    if not namespace.startswith(outer.namespace) or config["configurable"].get("thread_id") != _thread_of(outer):
        return None
    *calls, _ = _TASK_ID.sub("", namespace.removeprefix(outer.namespace)).lstrip("|").split("|")
    if not all(map(str.isdigit, calls)):
        return None
    sends = [str(index) for index in metadata[TASK_PATH] if type(index) is int]
    position = ".".join([str(metadata[TASK_SUPERSTEP]), *sends])
    return " ".join([metadata[TASK_NODE], *tools_in(given), position, *(f"of call {call}" for call in calls)])


def _thread_of(scope: NodeScope) -> str:
    return scope.turn.identity.conversation


def _with_ids(value: Any, holds_messages: bool) -> Any:  # noqa: FBT001
    """Return a node's write with an id on each message. If the channel ``holds_messages``, convert its items first."""
    # The ids must be stored with the node's writes, or each replay would generate different ones.
    items = value if isinstance(value, list) else [value]
    # The reducer would convert dictionaries, tuples and strings to messages later, with ids that aren't recorded.
    if holds_messages and all(isinstance(item, BaseMessage | dict | tuple | str) for item in items):
        try:
            value = items = convert_to_messages(items)
        except ValueError, NotImplementedError:  # for example an Overwrite in the form of a dictionary
            return value
    for item in items:
        if isinstance(item, BaseMessage) and item.id is None:
            item.id = str(uuid.uuid4())
    return value


def _dump(scope: NodeScope, outcome: _Outcome | None) -> dict[str, Any] | None:
    """Return a node's outcome as JSON data for its step, or None if the node has failed."""
    if outcome is None or not isinstance(outcome.error, ParentCommand | None):
        return None
    saver, own = scope.saver, _TASK_ID.sub("", scope.namespace) + "|"
    # A replay skips the node, so the checkpoints of its subgraphs with ``checkpointer=True`` would be lost.
    stateful = [
        thread_namespace
        for thread_namespace in saver.thread_namespaces(_thread_of(scope))
        if thread_namespace.has_memory and f"{thread_namespace.namespace}|".startswith(own)
    ]
    record = {
        "writes": Blob.of(outcome.writes, saver.serde).stored(),
        "subgraphs": {
            thread_namespace.namespace: [
                checkpoint.stored(Blob.stored) for checkpoint in saver.needed(thread_namespace)
            ]
            for thread_namespace in stateful
        },
    }
    if outcome.error is not None:
        record["command"] = Blob.of(outcome.error.args[0], saver.serde).stored()
    return record


def _load(scope: NodeScope, record: dict[str, Any] | None, config: RunnableConfig) -> _Outcome | None:
    """Apply a node's stored writes to the graph's channels, and return its outcome; None if it had failed."""
    if record is None:
        return None
    saver = config["configurable"][CHECKPOINTER] or scope.saver  # a copy that knows the types of this graph
    scope.saver.restore(_thread_of(scope), {"checkpoints": record["subgraphs"]})
    config["configurable"][SEND]([tuple(write) for write in saver.loaded(Blob.restored(record["writes"], {}))])
    if "command" not in record:
        return _Outcome()
    command = saver.loaded(Blob.restored(record["command"], {}))
    is_for_parent = command.graph == Command.PARENT  # else a subgraph has addressed it to this task, by its old id
    return _Outcome(error=ParentCommand(command if is_for_parent else replace(command, graph=scope.namespace)))
