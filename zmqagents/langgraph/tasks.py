"""Follows the tasks of a graph and of the graphs within it through LangChain's callbacks.

A task is one run of a node or of a ``@task``, or one call of a ``ToolNode``. Its name comes from its position, since
LangGraph's ids are random.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol, TypeAlias
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langgraph.pregel import Pregel

from zmqagents._tasks import setting
from zmqagents.conversations.messages import TextDelta, TurnPart
from zmqagents.conversations.turn import digest_of
from zmqagents.langgraph import internals
from zmqagents.langgraph.branches import RunTree, is_spawned_by_application
from zmqagents.langgraph.memos import Memo, text_of

Graph: TypeAlias = Pregel[Any, Any, Any, Any]


def graphs_in(graph: Graph) -> Iterator[Graph]:
    """The graph, and the subgraphs that LangGraph can find in it."""
    yield graph
    for node in graph.nodes.values():
        for subgraph in node.subgraphs:
            if isinstance(subgraph, Pregel):
                yield from graphs_in(subgraph)


class _Text(NamedTuple):
    tokens: list[str]
    source: str


class TaskParts:
    """What a task has streamed, as its log entry stores it. Any thread may add to it.

    The tokens of a model call make one part, also if those of concurrent calls have come in between.
    """

    def __init__(self) -> None:
        self._parts: list[TurnPart | _Text] = []
        self._open: dict[UUID, _Text] = {}

    def add(self, part: TurnPart, model_call: UUID | None) -> None:
        """See ``Recorder.put``."""
        if model_call is None or not isinstance(part, TextDelta):  # no text may overtake it
            self._open.clear()
            self._parts.append(part)
        elif (text := self._open.get(model_call)) is not None:
            text.tokens.append(part.text)
        else:
            text = self._open[model_call] = _Text([part.text], part.source)
            self._parts.append(text)

    def joined(self) -> list[TurnPart]:
        """The parts so far."""
        return [TextDelta("".join(one.tokens), one.source) if isinstance(one, _Text) else one for one in self._parts]


@dataclass(eq=False)
class Task:
    """A task, in all tries of its retry policy."""

    id: str
    node: str
    outer: Task | None
    namespace: str | None
    """That of its graph; None for a ``@task`` or a call, which belongs to the graph of its caller."""
    superstep: int
    caller_run_id: UUID | None
    own_namespace: str = ""
    """What the namespaces of the tasks within it start with."""
    name: str = ""
    """Such as ``tools ask_clerk 2.0/model 1``. It is the same in every attempt."""
    source: str = ""
    """For its parts, such as ``ask_clerk/model``."""
    inner_source: str = ""
    """What the sources of the tasks within it start with."""
    is_foreign: bool = False
    """Whether it belongs to a graph that is no subgraph, because it was called with a thread of its own."""
    is_call: bool = False
    """Whether it is a call of a ``ToolNode``, which LangGraph regards as a part of the task around it."""
    has_call_as_input: bool = False
    """Whether its input is a single tool call, as ``create_agent`` sends it."""
    input: Any = None
    input_items: dict[Any, Any] | None = None
    """A shallow copy, if the input is a dictionary."""
    run_id: UUID | None = None
    """None unless a try is running."""
    output: Any = None
    parts: TaskParts = field(default_factory=TaskParts)
    """Including those of the tasks within it."""
    busy_sources: set[str] = field(default_factory=set)
    running_calls: Counter[str] = field(default_factory=Counter)
    """By ``"model"`` or ``"tool"``. It has a key for each kind of call that the task itself has made."""
    has_ended_call: bool = False
    is_committed: threading.Event = field(default_factory=threading.Event)
    is_spawned: bool = False
    """Whether it is a call whose ``ToolNode`` runs in an asyncio task or a thread of the application."""
    last_tool: str | None = None
    """Names the latest tool that has finished in it."""
    call_count: int = 0
    """The calls of its ``ToolNode``s in this try."""
    task_count: int = 0
    """The index for its next new ``@task``."""
    unused_tasks: dict[int, Memo] | None = None
    """The ``@task``s of its earlier runs, by index; None until it calls one."""
    repeated_tasks: set[str] = field(default_factory=set)
    """The ids of those that it has called again with equal arguments."""
    used_answers: list[tuple[str, Memo]] = field(default_factory=list)
    """In this try, each with the name of the task or call that has got it."""
    used_subgraphs: list[Memo] = field(default_factory=list)

    @property
    def owner(self) -> Task:
        """The task that LangGraph knows, and that has the memos: this one, unless it is a call."""
        return next(task for task in self.and_outer() if not task.is_call)

    @property
    def is_one_call(self) -> bool:
        """Whether it ends with its tool."""
        return self.is_call or self.has_call_as_input

    def has_input(self, given: Any) -> bool:
        """Whether this is its own, unchanged input, which its checkpoint determines."""
        items = self.input_items
        if given is not self.input or items is None or given.keys() != items.keys():
            return False
        return all(given[key] is value for key, value in items.items())

    def and_outer(self) -> Iterator[Task]:
        """This task, and those around it."""
        task: Task | None = self
        while task is not None:
            yield task
            task = task.outer


_task: ContextVar[Task | None] = ContextVar("zmqagents_langgraph_task", default=None)


def current_task() -> Task | None:
    """The innermost running task.

    LangGraph runs a superstep's only task in the context of the graph's caller, and reports its end in a copy. So the
    variable can't be reset, and may still have a task that has ended.
    """
    task = _task.get()
    while task is not None and task.run_id is None:
        task = task.outer
    return task


def current_prefix() -> str:
    """Precedes the names of the steps and questions in the running task."""
    task = current_task()
    return "" if task is None else f"{task.name}/"


def call_within(outer: Task, tool: str) -> Task:
    """The task for the next call of a ``ToolNode``. Its parts have the source of the node."""
    position = outer.owner.call_count
    outer.owner.call_count += 1
    outer.running_calls.setdefault("tool", 0)
    task = Task(f"{outer.run_id} {position}", outer.node, outer, None, outer.superstep, None, is_call=True)
    task.name = f"{outer.name}/{tool} call {position}"
    task.is_spawned = is_spawned_by_application()
    task.source = outer.source
    task.inner_source = outer.inner_source
    task.busy_sources = outer.busy_sources
    task.run_id = outer.run_id
    return task


def running(call: Task) -> AbstractContextManager[None]:
    """Surrounds a call of a ``ToolNode``, which has no callbacks of its own."""
    return setting(_task, call)


def leave_tasks() -> None:
    """A turn begins, whose context may stem from a task of another."""
    _task.set(None)


class TaskListener(Protocol):
    """Called in any thread."""

    def task_started(self, task: Task) -> None:
        """Its first try is about to run."""

    def run_ended(self, run_id: UUID) -> None:
        """A graph, a task or any other runnable has ended."""

    def calls_overlap(self, task: Task) -> None:
        """The task goes on, though one of its model or tool calls has ended or may end first."""

    def tool_started(self, task: Task, tool: str, digest: str) -> None:
        """The digest covers its name and arguments."""

    def tool_finished(self, task: Task, tool: str, digest: str) -> None:
        """It has returned."""


class TaskTracker(BaseCallbackHandler):
    """Maintains ``current_task``."""

    # ruff: noqa: ARG002, D102

    run_inline = True  # so that it sets the variable in the context that the task inherits
    raise_error = True

    def __init__(self, listener: TaskListener, returned: Callable[[Task, UUID, Any], None] | None = None) -> None:
        self._listener = listener
        self._returned = returned
        self._tasks: dict[str, Task] = {}
        self._tries: dict[UUID, Task] = {}
        self._calls: dict[UUID, tuple[Task, str]] = {}
        self._failures: list[tuple[BaseException, Task]] = []
        self._tools: dict[UUID, tuple[Task, str, str]] = {}
        self._runs = RunTree()

    def is_alone(self, task: Task, run_id: UUID | None) -> bool:
        """Whether the caller, in this run, is on the main path of its task, rather than in a concurrent branch."""
        # A concurrent @task may take the place of another, so the way from its caller counts too.
        root = next((one for one in task.and_outer() if one.is_call or one.namespace is not None), task)
        return not root.is_spawned and self._runs.is_on_main_path(run_id, root.run_id)

    def is_placed(self, task: Task, run_id: UUID | None) -> bool:
        """Whether the caller is on the main path of a ``@task`` that its arguments tell from concurrent ones."""
        is_repeated = task.outer is not None and task.id in task.outer.repeated_tasks
        return is_repeated and self._runs.is_on_main_path(run_id, task.run_id)

    def on_chain_start(
        self,
        serialized: Any,
        inputs: Any,
        *,
        run_id: UUID,
        parent_run_id: UUID | None = None,
        metadata: Mapping[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        self._runs.start(run_id, parent_run_id, current_task())
        if (
            not metadata
            or internals.TASK_NAMESPACE not in metadata
            or kwargs.get("name") != metadata[internals.TASK_NODE]
        ):
            return
        known = self._tasks.get(metadata[internals.TASK_NAMESPACE])
        if known is not None and known in running_tasks():
            return  # a runnable within the task has the name of its node
        is_retry = known is not None and known.caller_run_id == parent_run_id
        task = known if known is not None and is_retry else _new_task(metadata, inputs, parent_run_id)
        task.run_id = run_id
        task.input = inputs
        task.input_items = dict(inputs) if isinstance(inputs, dict) else None
        task.call_count = 0
        task.used_answers = []
        self._tasks[metadata[internals.TASK_NAMESPACE]] = self._tries[run_id] = task
        _task.set(task)
        if not is_retry:
            self._listener.task_started(task)

    def on_chain_end(self, outputs: Any, *, run_id: UUID, **kwargs: Any) -> None:
        self._runs.end(run_id)
        task = self._tries.pop(run_id, None)
        if task is not None and task.run_id == run_id:  # a try that has timed out may end after the next has begun
            if self._returned is not None:
                self._returned(task, run_id, outputs)
            task.output = outputs
            task.input = task.input_items = None
            task.run_id = None
        self._listener.run_ended(run_id)

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        if run_id in self._tries:
            self._failures.append((error, self._tries[run_id]))
        self.on_chain_end(None, run_id=run_id)

    def task_of(self, run_id: UUID) -> Task | None:
        """None unless the run is a try of a task."""
        return self._tries.get(run_id)

    def origin_of(self, error: BaseException) -> Task | None:
        """The innermost task that has raised an exception."""
        return next((task for raised, task in self._failures if raised is error), None)

    def on_chat_model_start(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:
        self._start_call(run_id, "model")

    def on_llm_start(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:
        self._start_call(run_id, "model")

    def on_tool_start(self, serialized: dict[str, Any], input_str: str, *, run_id: UUID, **kwargs: Any) -> None:
        self._runs.start(run_id, kwargs.get("parent_run_id"), current_task())
        self._start_call(run_id, "tool")
        if (task := current_task()) is not None:
            name, arguments = serialized["name"], kwargs.get("inputs")
            self._tools[run_id] = task, name, digest_of_tool(name, input_str if arguments is None else arguments)
            self._listener.tool_started(*self._tools[run_id])

    def on_tool_end(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:
        if run_id in self._tools:
            self._listener.tool_finished(*self._tools[run_id])
        self.on_tool_error(run_id=run_id)

    def on_tool_error(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:
        self._tools.pop(run_id, None)
        self._runs.end(run_id)
        self._end_call(run_id=run_id)

    def _start_call(self, run_id: UUID, kind: str) -> None:
        if (task := current_task()) is None:
            return
        self._calls[run_id] = task, kind
        task.running_calls[kind] += 1
        for one in task.and_outer():
            if one.has_ended_call:
                self._listener.calls_overlap(one)

    def _end_call(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:
        if run_id not in self._calls:
            return
        task, kind = self._calls.pop(run_id)
        task.running_calls[kind] -= 1
        task.has_ended_call = True
        if task.running_calls[kind]:
            self._listener.calls_overlap(task)

    on_llm_end = on_llm_error = _end_call


def digest_of_tool(name: str, arguments: Any) -> str:
    """Identifies a call, although a model that is asked again gives it another id."""
    return digest_of([name, text_of(arguments)])


def running_tasks() -> Iterator[Task]:
    """The innermost running task, and those around it."""
    task = current_task()
    return iter(()) if task is None else task.and_outer()


def _new_task(metadata: Mapping[str, Any], given: Any, caller_run_id: UUID | None) -> Task:
    """Its namespace is like ``outer:<id>|1|node:<id>``, where 1 stands for the outer task's second subgraph."""
    namespace, _, own = metadata[internals.TASK_NAMESPACE].rpartition("|")
    node, path, outer = metadata[internals.TASK_NODE], metadata[internals.TASK_PATH], current_task()
    is_function = path[-1] is True
    task = Task(
        own.rpartition(":")[2],
        node,
        outer,
        None if is_function else namespace,
        metadata[internals.TASK_SUPERSTEP],
        caller_run_id,
        own_namespace=metadata[internals.TASK_NAMESPACE],
    )
    last = namespace.rpartition("|")[2]
    subgraph = int(last) if last.isdigit() and not is_function else 0
    index = next((one for one in path if type(one) is int), None)  # among the Sends, or among the caller's tasks
    tools = tools_in(given)

    position = str(task.superstep) if index is None else f"{task.superstep}.{index}"
    task.name = " ".join([node, *tools, position, *([f"of call {subgraph}"] if subgraph else [])])
    task.has_call_as_input = bool(tools)
    task.source = _indexed(node, index)
    task.inner_source = _indexed(tools[0] if tools else node, index)
    if outer is not None:
        task.is_foreign = outer.is_foreign or not namespace
        # The supersteps of another thread go on from its earlier runs, so they don't identify a task.
        task.name = outer.name if task.is_foreign else f"{outer.name}/{task.name}"
        around = _indexed(outer.inner_source, subgraph)
        task.source = f"{around}/{task.source}"
        task.inner_source = f"{around}/{task.inner_source}"
    return task


def tools_in(given: Any) -> list[str]:
    """The name of the tool, if this is the input that a ToolNode gets by ``Send``."""
    call = given[0] if isinstance(given, list) and len(given) == 1 else given
    call = call.get("tool_call", call) if isinstance(call, dict) else None
    is_call = isinstance(call, dict) and isinstance(call.get("type"), str) and call["type"] == "tool_call"
    return [str(call.get("name"))] if is_call and call is not None else []


def _indexed(name: str, index: int | None) -> str:
    return f"{name}[{index}]" if index else name
