"""Delays a graph task's exception until concurrent work is finished and recorded, so a rerun doesn't repeat the work.

Without the delay, work would finish unrecorded in two cases:

- When a task fails, LangGraph cancels the other tasks of the superstep, but a tool in a thread keeps running.
- When a task fails or interrupts, whatever it has started concurrently keeps running, such as the other calls of a
  ``ToolNode``, or the other subgraphs and tools in an ``asyncio.gather``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any
from uuid import UUID

from langchain_core.callbacks import AsyncCallbackHandler
from langgraph.errors import GraphBubbleUp, GraphInterrupt

from zmqagents._logging import Log
from zmqagents.conversations.context import MAX_SETTLE_S
from zmqagents.langgraph import internals
from zmqagents.langgraph.recorder import Recorder
from zmqagents.langgraph.tasks import Task, TaskTracker, current_task

logger = Log()

POLL_S = 0.02  # for other tasks, which are committed in any thread


class _PausedWithItsCallerError(GraphInterrupt):
    """An interrupt that pauses a subgraph whose calling task has failed or paused.

    The subgraph resumes when the calling task runs again. Users see this class's name in LangChain's log messages.
    """


class ErrorDelay(AsyncCallbackHandler):
    """A callback handler that delays a graph task's exception until concurrent tools and subgraphs have finished.

    Only async graphs need this, since a sync graph waits for its threads anyway. In the list of handlers, this handler
    must precede ``TaskTracker``, which marks the failed task as ended.
    """

    # ruff: noqa: ARG002, D102

    run_inline = True
    raise_error = True
    ignore_chat_model = ignore_custom_event = ignore_llm = ignore_retriever = ignore_retry = True

    def __init__(self, tracker: TaskTracker, recorder: Recorder) -> None:
        self._tracker = tracker
        self._recorder = recorder
        self._raising: set[Task] = set()
        self._left: set[str] = set()
        """The namespaces of the tasks that have raised. Later work in one is unrecorded, so a rerun may repeat it."""
        self._tools: dict[UUID, tuple[Task, asyncio.Task[Any]]] = {}
        """The running tools by run id, each with its graph task and its asyncio task.

        Only the asyncio task shows that a tool was cancelled, since LangChain has no callback for that.
        """

    @property
    def ignore_chain(self) -> bool:
        return not self._recorder.is_on_loop()

    ignore_agent = ignore_chain  # LangChain uses this flag for tool callbacks

    async def on_chain_start(self, *args: Any, metadata: Mapping[str, Any] | None = None, **kwargs: Any) -> None:
        if not self._left or not metadata or kwargs.get("name") != metadata.get(internals.TASK_NODE):
            return
        namespace = metadata.get(internals.TASK_NAMESPACE, "")
        self._left.discard(namespace)  # its retry policy tries again
        if internals.ERROR_HANDLER in metadata.get(internals.TASK_PATH, ()):  # it runs within the task that has failed
            self._left.discard(namespace.rpartition("|")[0])
        if self._is_left_behind(metadata):
            raise _PausedWithItsCallerError

    async def on_chain_error(self, error: BaseException, *, run_id: UUID, **kwargs: Any) -> None:
        task = self._tracker.task_of(run_id)
        if task is None or not isinstance(error, Exception):
            return
        cancels_siblings = task.namespace is not None and not isinstance(error, GraphBubbleUp)
        self._raising.add(task)
        try:
            for _ in range(round(MAX_SETTLE_S / POLL_S)):
                # ``ask`` or a stop has ended the run. Its cancellation no longer reaches the tools that this task left
                # behind.
                if self._recorder.has_ended:
                    for runner in self._tools_within(task):
                        runner.cancel()
                    break
                would_cut_off_work = self._has_branches(task) or (cancels_siblings and self._has_tools_beside(task))
                if not would_cut_off_work:
                    break
                await asyncio.sleep(POLL_S)
            else:
                self._recorder.warn(
                    "tool-cut-off",
                    f"{task.name!r} has ended while work in or beside it was still running after {MAX_SETTLE_S:g} s,"
                    " which the graph's next run repeats: give that an idempotency key, or run it in an earlier node",
                )
        finally:
            self._raising.discard(task)
        self._left.add(task.own_namespace)

    async def on_tool_start(self, serialized: dict[str, Any], *args: Any, run_id: UUID, **kwargs: Any) -> None:
        if (task := current_task()) is not None and (runner := asyncio.current_task()) is not None:
            self._tools[run_id] = task, runner
        if self._left and self._is_left_behind(kwargs.get("metadata") or {}):
            logger.warning(
                "tool-outlived-node",
                "the tool %r started after its node had raised or interrupted, so the node's next run may repeat it:"
                " call it through a ToolNode or in a @task",
                serialized["name"],
            )

    async def on_tool_end(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:
        self._tools.pop(run_id, None)

    on_tool_error = on_tool_end

    def _is_left_behind(self, metadata: Mapping[str, Any]) -> bool:
        """Return whether a node or tool is running inside a graph task that has already raised an exception."""
        namespace = f"{metadata.get(internals.TASK_NAMESPACE)}|"
        return any(namespace.startswith(f"{left}|") for left in self._left)

    def _open_tasks(self) -> list[Task]:
        """Return the uncommitted tasks, except those whose exceptions are being delayed."""
        # A failing task waits for the tasks in this list, so two failing tasks would otherwise wait for each other.
        return [task for task in self._recorder.uncommitted_tasks() if task not in self._raising]

    def _has_branches(self, task: Task) -> bool:
        """Return whether a tool or a nested graph task is still running inside ``task``."""
        return bool(self._tools_within(task)) or any(task in other.and_outer() for other in self._open_tasks())

    def _tools_within(self, task: Task) -> list[asyncio.Task[Any]]:
        return [runner for owner, runner in self._tools.values() if task in owner.and_outer() and not runner.done()]

    def _has_tools_beside(self, task: Task) -> bool:
        """Return whether another task of the same graph and superstep uses a tool, and has not yet saved its result."""
        superstep = task.namespace, task.superstep
        with_tools = (other for other in self._open_tasks() if other.has_call_as_input or "tool" in other.running_calls)
        return any(
            (outer.namespace, outer.superstep) == superstep for other in with_tools for outer in other.and_outer()
        )
