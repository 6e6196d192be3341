"""Records a running graph: opens a durable step for each graph task, streams the output, and logs the progress.

A task's step stays open while the task runs, which keeps the job from being paused or handed over mid-task. Ending the
step persists the turn's log. The step itself stores no result: in a retry, LangGraph skips a finished task because the
task's writes are restored from the log.

LangChain callbacks and sync subgraphs may call the recorder from any thread. A single queue passes their work to the
event loop in order.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any
from uuid import UUID

from langchain_core.callbacks import AsyncCallbackHandler

from zmqagents._tasks import create_task, setting
from zmqagents.conversations import ToolCall, ToolResult, TurnContext
from zmqagents.conversations.messages import ConversationPart, TurnPart
from zmqagents.conversations.replay.notes import warn_of_unread_refusal
from zmqagents.errors import MessageTooLargeError
from zmqagents.langgraph.context import ContextLog, paths_in
from zmqagents.langgraph.memos import Kind, Memo, Memos, without
from zmqagents.langgraph.tasks import Task, TaskParts, current_prefix, current_task, digest_of_tool, running_tasks
from zmqagents.runtime.durable.jobs.steps import warn_of_tool_change
from zmqagents.runtime.events.storage import step_prefix

MAX_THREAD_WAIT_S = 1.0  # for the event loop, which may itself be waiting for this thread


@dataclass
class _OpenStep:
    has_begun: asyncio.Event
    is_logged: asyncio.Future[bool]
    """Resolves when the graph task ends: to True if the task's result was added to the turn's log, else to False."""
    holder: asyncio.Task[None]


class Recorder:
    """Records a graph's tasks as durable steps and log entries, and streams their output, for one attempt at a turn."""

    def __init__(self, turn: TurnContext) -> None:
        self._turn = turn
        self._loop = asyncio.get_running_loop()
        self._queue: asyncio.Queue[Callable[[], Awaitable[None] | None]] = asyncio.Queue()
        self._runner: asyncio.Task[Any] | None = None
        self._has_ended: asyncio.Future[None] = self._loop.create_future()
        """A future that resolves when the hosted graph's run ends. Graphs started in the background may outlive it."""
        self._error: BaseException | None = None
        self._namespaces: set[str] = set()
        """The checkpoint namespaces of the graphs whose tasks are recorded."""
        self._tasks: dict[str, Task] = {}
        """The graph tasks being recorded that have yet to log a result or fail, by task id."""
        self._steps: dict[Task, _OpenStep] = {}
        self._ending: set[asyncio.Task[None]] = set()
        self._earlier_parts: dict[tuple[str, str | None], list[TurnPart]] = {}
        self._reported: set[str] = set()
        self._is_log_full = False
        self._is_loop_blocked = False
        self._earlier_tools: Counter[tuple[str, str]] = Counter()
        """How many times each tool call had finished before this attempt, used to warn if the call is repeated.

        Each key is a pair: (name of the unfinished graph task, hash of the tool's name and arguments).
        """
        self.memos = Memos()
        self.context: ContextLog | None = None
        """The tracker of changes to ``runtime.context``; None if the run has no context."""
        self.finished_tools: dict[str, dict[str, tuple[ToolCall, ToolResult]]] = {}
        """The finished tool calls of unfinished graph tasks, as ``{task name: {call id: (call, result)}}``."""

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the background worker that logs and streams the graph's progress, for the duration of the block.

        On exit, this finishes the queued work and ends any durable steps that are still open.
        """
        self._runner = asyncio.current_task()
        worker = create_task(self._work())
        try:
            try:
                yield
            finally:
                # Also after a cancellation: a step that is cancelled would not run in the next attempt.
                self._submit(self._end_all_steps)
                await self._settled()
                if self._ending:
                    await asyncio.wait(self._ending)
        except asyncio.CancelledError:
            if self._error is None:
                raise
            raise self._error from None
        finally:
            self._runner = None
            self._has_ended.set_result(None)
            for task in (worker, *self._ending, *(step.holder for step in self._steps.values())):
                task.cancel()

    # -- the queue ---------------------------------------------------------------------------------------------

    def _submit(self, action: Callable[[], Awaitable[None] | None]) -> None:
        """Queue an action to run on the event loop, after all earlier ones. Safe to call from any thread."""
        # Both keep the order, but waking the loop would cost each token a system call.
        schedule = self._loop.call_soon if self.is_on_loop() else self._loop.call_soon_threadsafe
        with suppress(RuntimeError):  # a sync node has outlived its turn and the event loop
            schedule(self._queue.put_nowait, action)

    async def _work(self) -> None:
        while True:
            action = await self._queue.get()
            try:
                if (pending := action()) is not None:
                    await pending
            except (Exception, asyncio.CancelledError) as error:  # the journal raises either
                if self._runner is None:
                    raise
                self._abort(error)

    def _abort(self, error: BaseException) -> None:
        """Cancel the graph's run, and raise ``error`` from the ``running()`` block around the run."""
        # Raising the error inside a node would be unreliable: the node could catch it, or have a retry policy.
        if self._error is None and self._runner is not None and not self._turn.token.is_cancelled():
            self._error = error
            self._runner.cancel()

    async def _settled(self) -> None:
        """Wait until all actions queued so far have run."""
        reached = asyncio.Event()
        self._submit(reached.set)
        await reached.wait()

    async def wait_until_ready(self, task: Task) -> None:
        """Wait until the results of finished graph tasks are persisted, and the durable step for ``task`` has begun.

        Returns early if the graph's run ends.
        """
        ready = create_task(self._until_ready(task))
        try:
            await asyncio.wait([ready, self._has_ended], return_when=asyncio.FIRST_COMPLETED)
        finally:
            ready.cancel()

    async def _until_ready(self, task: Task) -> None:
        await asyncio.sleep(0)  # LangGraph has only scheduled their writes
        await self._settled()
        if self._ending:
            await asyncio.wait(self._ending)
        if task in self._steps:
            await self._steps[task].has_begun.wait()

    def _block_until_ready(self, task: Task) -> None:
        """Block this worker thread until earlier results are persisted and the durable step for ``task`` has begun.

        Gives up if the event loop doesn't respond, since the loop may be waiting for this very thread.
        """
        for other in list(self._tasks.values()):
            is_finished_sibling = other.outer is task.outer and other.run_id is None
            if is_finished_sibling and other.superstep < task.superstep:
                other.is_committed.wait(MAX_THREAD_WAIT_S)  # by another thread of the subgraph
        is_loop_running = threading.Event()
        self._loop.call_soon_threadsafe(is_loop_running.set)
        if not is_loop_running.wait(MAX_THREAD_WAIT_S):
            self.note_blocked_loop()
            return
        ready = asyncio.run_coroutine_threadsafe(self.wait_until_ready(task), self._loop)
        while not ready.done() and self._loop.is_running():
            concurrent.futures.wait([ready], MAX_THREAD_WAIT_S)

    def note_blocked_loop(self) -> None:
        """Mark the event loop as blocked by a sync call, until the loop runs again.

        Meanwhile, graph tasks in worker threads start without waiting for the loop, since waiting would deadlock.
        """
        self._is_loop_blocked = True
        self._submit(partial(setattr, self, "_is_loop_blocked", False))

    def is_on_loop(self) -> bool:
        """Return whether the caller runs in the turn's event loop."""
        return _running_loop() is self._loop

    # -- steps -------------------------------------------------------------------------------------------------

    def graph_started(self, namespace: str) -> None:
        """Start recording the tasks of the graph in this namespace, and replay its output from earlier attempts."""
        self._namespaces.add(namespace)
        self._replay_parts(namespace)

    def task_started(self, task: Task) -> None:
        """Open a durable step for a task that is about to run, or report that the task can't be recorded.

        In a worker thread, this blocks until the task may run. Raises CancelledError if the turn is cancelled.
        """
        # A graph that a node has started in the background may outlive the turn, and is no longer recorded.
        if self._has_ended.done() and not self._turn.token.is_cancelled():
            return
        if task.outer is not None and not self._is_recorded(task):
            caller = next((one for one in task.outer.and_outer() if one.id in self._tasks), task.outer)
            why = "it has checkpointer=False, durability='exit' or a thread of its own, or didn't get the node's config"
            self.report(f"the graph that {caller.node!r} calls", why)
            return
        self._tasks[task.id] = task
        if self.context is not None:
            self.context.task_started(task)
        self._submit(partial(self._begin_step, task))
        self._replay_parts(None)
        may_block_thread = _running_loop() is None and not self._is_loop_blocked
        if may_block_thread and not self._has_ended.done():
            self._block_until_ready(task)
        # Cancellation doesn't reach a sync subgraph's thread, which would go on to run nodes that a retry repeats.
        if self._turn.token.is_cancelled():
            raise asyncio.CancelledError

    def _is_recorded(self, task: Task) -> bool:
        if task.namespace is None and task.outer is not None:
            return task.outer.id in self._tasks
        return task.namespace in self._namespaces and not task.is_foreign

    def task_with(self, task_id: str) -> Task | None:
        """Return the graph task with this id if it is being recorded and its result is not yet logged; else None."""
        # LangGraph's internal tasks, such as the one that copies the graph's input, fire no callbacks and are absent.
        return self._tasks.get(task_id)

    def uncommitted_tasks(self) -> list[Task]:
        """Return the graph tasks being recorded that have yet to log a result or fail, including those of subgraphs."""
        return list(self._tasks.values())

    @property
    def has_ended(self) -> bool:
        """Whether the graph's run is over."""
        return self._has_ended.done()

    def commit(self, task_id: str, entry: dict[str, Any] | None, memo: Memo | None = None) -> None:
        """Append a graph task's result to the turn's log, and end the task's durable step.

        ``entry`` is the log entry with the result, or None if there is nothing to log and a retry must rerun the task.
        For a ``ToolNode`` call, ``memo`` is the record of the call's output. If the call has modified
        ``runtime.context``, ``memo["changed"]`` is set to the modified fields.
        """
        task = self._tasks.pop(task_id, None)
        changes = {}
        if task is not None and self.context is not None:
            changes = self.context.task_ended(task, is_logged=entry is not None)
        if memo is not None and changes:
            memo["changed"] = paths_in(changes["context"])
        if entry is not None:
            self.log(entry if task is None else entry | self._description_of(task) | changes)
        if task is not None:
            if entry is not None:
                self._warn_of_unread_refusal(task)
                self.finished_tools.pop(task.name, None)
                self.memos.forget(task.name)
            # ``tool_finished`` has left its memo for this step to persist, which the step won't do if the task isn't
            # logged.
            if task.is_one_call:
                self._submit(partial(self._persist_unlogged_tools, task, is_logged=entry is not None))
            self._submit(partial(self._end_step, task, is_logged=entry is not None))
            task.is_committed.set()

    def _warn_of_unread_refusal(self, task: Task) -> None:
        """Warn if a person declined a graph task's request, but the resumed task finished without reading the answer.

        Such a task may have done what the person declined. If a question was asked more than once, only the latest
        answer is checked.
        """
        with self.memos.lock:
            own = [one for one in self.memos.of(task.owner.name, "questions") if one["scope"] == task.name]
            latest = {one["position"]: one for one in own}
            unread = without(latest.values(), (one for _, one in task.owner.used_answers))
        if any(one.get("answer") is False for one in unread):
            self._submit(partial(warn_of_unread_refusal, task.name))

    def commit_call(self, call: Task, memo: Memo | None) -> None:
        """Log a ``ToolNode`` call's result, and end its durable step.

        ``memo`` is the record of the call's output, or None if the call must run again.
        """
        if memo is not None:
            self.memos.of(call.owner.name, "calls").append(memo)
        self.commit(call.id, None if memo is None else {"memo": [call.owner.name, "calls", memo]}, memo)

    def skip_call(self, call: Task, memo: Memo) -> None:
        """Warn if skipping an already finished tool call loses the changes that the call made to ``runtime.context``.

        ``memo`` is the record of the finished call. Context changes are restored in a retry, but not when the graph
        resumes after a person's answer.
        """
        is_change_lost = "changed" in memo and not (self.context is not None and call.name in self.context.replayed)
        if is_change_lost:
            self.warn(
                f"{call.name!r} is not repeated, so the answer's context may lack its change of {memo['changed']}:"
                " move that into the state"
            )

    def run_ended(self, run_id: UUID) -> None:
        """End the durable steps that are still open for the nodes of the finished graph run ``run_id``.

        A step normally ends when LangGraph saves the node's writes. LangGraph saves none for a node that is cancelled,
        or that jumps to the parent graph with a ``Command``.
        """
        for task in list(self._tasks.values()):
            if task.caller_run_id == run_id and task.namespace is not None:
                self.commit(task.id, None)

    def _begin_step(self, task: Task) -> None:
        """Start a durable step in the background, which stays open until the task ends."""
        has_begun, is_logged = asyncio.Event(), self._loop.create_future()

        async def wait_for_task() -> None:
            has_begun.set()
            if not await is_logged:
                self._turn.decline()

        async def hold() -> None:
            prefix = "" if task.outer is None else f"{task.outer.name}/"
            try:
                while not has_begun.is_set():  # the task runs again, though it had finished in an earlier attempt
                    await _within(prefix, self._step, task.name.removeprefix(prefix), wait_for_task)
            except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - the job is cancelled, or is full
                if has_begun.is_set() or not is_logged.done():
                    self._abort(error)

        self._steps[task] = _OpenStep(has_begun, is_logged, create_task(hold()))

    async def _step(self, name: str, function: Callable[[], Awaitable[None]]) -> None:
        await self._turn.step(name, function, is_tool=False, is_ordered=False)

    def _end_step(self, task: Task, *, is_logged: bool) -> None:
        if (step := self._steps.pop(task, None)) is not None:
            step.is_logged.set_result(is_logged and not self._is_log_full)
            self._ending.add(step.holder)
            step.holder.add_done_callback(self._ending.discard)

    def _end_all_steps(self) -> None:
        for task, step in list(self._steps.items()):
            self._end_step(task, is_logged=False)
            if not step.has_begun.is_set():
                step.holder.cancel()

    # -- the log -----------------------------------------------------------------------------------------------

    def log(self, entry: dict[str, Any]) -> None:
        """Append an entry to the turn's log. It is persisted when the next durable step ends."""
        self._submit(partial(self._log, entry))

    def _log(self, entry: dict[str, Any]) -> None:
        if self._is_log_full and "memo" not in entry:  # other entries refer to the missing one
            return
        try:
            self._turn.log(entry)
        except MessageTooLargeError as error:
            self._is_log_full = True
            self.report("the nodes after one with large writes", str(error))

    def restore(self, entries: Iterable[Mapping[str, Any]]) -> None:
        """Load what earlier attempts have logged: graph tasks' progress, finished tool calls and streamed output."""
        for entry in entries:
            if "memo" in entry:
                owner, kind, memo = entry["memo"]
                self.memos.of(owner, kind).append(memo)
            if "tool" in entry:
                call, result = map(_part_of, entry["tool"])
                assert isinstance(call, ToolCall) and isinstance(result, ToolResult)  # noqa: PT018, S101
                self.finished_tools.setdefault(entry["task"], {})[call.id] = call, result
            elif "task" in entry:
                self.finished_tools.pop(entry["task"], None)
                self.memos.forget(entry["task"])
                # The log may include an earlier turn that ended in ask(). Its parts must not be streamed a second time.
                if entry["turn"] == self._turn.log_id:
                    parts = self._earlier_parts.setdefault((entry["outer"], entry["graph"]), [])
                    parts += map(_part_of, entry["parts"])
        tools = (memo for memos in self.memos.lists("tools") for memo in memos)
        self._earlier_tools = Counter((memo["scope"], memo["digest"]) for memo in tools)
        self._earlier_tools |= Counter(  # release 0.4.0 has logged only these
            (task, digest_of_tool(call.name, call.arguments))
            for task, by_id in self.finished_tools.items()
            for call, _ in by_id.values()
        )

    def add_memo(self, owner: str, kind: Kind, memo: Memo) -> None:
        """Record that the graph task named ``owner`` did something, such as call a subgraph, for use in a rerun."""
        self.memos.of(owner, kind).append(memo)
        self.log({"memo": [owner, kind, memo]})

    def warn(self, text: str) -> None:
        """Add a warning to the job that runs the turn; outside a job, log the warning. Safe to call from any thread."""
        self._submit(partial(warn_of_tool_change, text))

    def tool_started(self, task: Task, tool: str, digest: str) -> None:
        """Warn if a starting tool call had already finished in an earlier run of its task."""
        if self._earlier_tools[task.name, digest] > 0:
            self._earlier_tools[task.name, digest] -= 1
            self.warn(
                f"the tool {tool!r} runs again in {task.name!r}, although it had finished: call it through a ToolNode"
                " or in a @task, in a graph with a checkpointer, and return a small, serializable result"
            )

    def tool_finished(self, task: Task, tool: str, digest: str) -> None:
        """Record that a tool call has finished, so that a later run of its task can warn if it repeats the call."""
        task.last_tool = f"{tool} {digest[:8]}"
        self.add_memo(task.owner.name, "tools", {"scope": task.name, "digest": digest})
        is_about_to_commit = task.is_one_call and task.id in self._tasks
        if self._turn.may_be_continued and not is_about_to_commit:
            self._submit(partial(self._persist, task, task.last_tool))

    def _persist_unlogged_tools(self, task: Task, *, is_logged: bool) -> Awaitable[None] | None:
        """Return an awaitable that persists the fact that a graph task's tool has run, so a retry can warn of a repeat.

        Returns None if no write is needed: the task's whole result is in the log (``is_logged``), no tool has finished,
        or the turn can't be retried.
        """
        is_persisted = is_logged and not self._is_log_full
        if is_persisted or task.last_tool is None or not self._turn.may_be_continued:
            return None
        return self._persist(task, task.last_tool)

    async def _persist(self, task: Task, name: str) -> None:
        """Persist the turn's log now, by running an empty durable step."""
        await _within(f"{task.name}/", self._step, name, partial(asyncio.sleep, 0))

    def report(self, what: str, why: str) -> None:
        """Report once that the work named by ``what`` can't be recorded, so that a retry would repeat it."""
        if self._turn.may_be_continued and what not in self._reported:
            self._reported.add(what)
            self._submit(partial(_within, current_prefix() or "graph/", self._turn.unrecorded, what, why))

    def calls_overlap(self, task: Task) -> None:
        """Report that a graph task makes several model or tool calls, so a retry may repeat those that had finished.

        This also logs the task's finished tool calls, so that the message history can include them if the user stops
        the turn before the task ends.
        """
        if task.id not in self._tasks:
            return
        self.report(f"the finished calls of {task.node!r}", "LangGraph persists a node or a task only as a whole")
        parts = task.parts.joined()
        calls = {part.id: part for part in parts if isinstance(part, ToolCall) and part.source == task.source}
        known = self.finished_tools.setdefault(task.name, {})
        # If the user stops the turn before this task ends, the history must still show the tools that have run.
        for result in parts:
            if isinstance(result, ToolResult) and result.id in calls and result.id not in known:
                known[result.id] = calls[result.id], result
                self.log({"task": task.name, "tool": [_stored_part(calls[result.id]), _stored_part(result)]})
                self._submit(partial(self._persist, task, f"{result.name} {result.id}"))

    # -- parts -------------------------------------------------------------------------------------------------

    def put(self, part: TurnPart, model_call: UUID | None = None) -> None:
        """Stream a part of the response, and record it in the current and enclosing tasks for a retry to stream.

        If the part is a model's token, ``model_call`` is LangChain's run id for that model call.
        """
        for task in running_tasks():
            task.parts.add(part, model_call)
        self._submit(partial(self._turn.emit, part))

    def _replay_parts(self, namespace: str | None) -> None:
        """Stream the logged output of graph tasks that finished in earlier attempts, and so won't run again.

        This covers the nodes of the graph with the checkpoint namespace ``namespace``. If ``namespace`` is None, it
        covers the ``@task`` calls and tool calls of the current task.
        """
        for part in self._earlier_parts.pop((_name_of(current_task()), namespace), ()):
            self.put(part)

    def _description_of(self, task: Task) -> dict[str, Any]:
        """Return a finished graph task's name, location and streamed output for its log entry; clear ``task.parts``."""
        parts = [_stored_part(part) for part in task.parts.joined()]
        task.parts = TaskParts()
        where = {"task": task.name, "node": task.node, "outer": _name_of(task.outer), "graph": task.namespace}
        return {**where, "turn": self._turn.log_id, "calls": sorted(task.running_calls), "parts": parts}


class TaskGate(AsyncCallbackHandler):
    """A callback handler that delays each async task until the finished tasks are persisted and its step has begun.

    It must come after the ``TaskTracker`` in the list of handlers.
    """

    run_inline = True

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder

    @property
    def ignore_chain(self) -> bool:
        """Whether LangChain should skip this handler's chain callbacks: True outside the turn's event loop."""
        # In a worker thread, LangChain would start a new event loop for each call of an async handler.
        return not self._recorder.is_on_loop()

    ignore_agent = ignore_chat_model = ignore_custom_event = ignore_llm = ignore_retriever = ignore_retry = True

    async def on_chain_start(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:  # noqa: ARG002
        """Delay a starting graph task until earlier results are persisted and the task's durable step has begun."""
        task = current_task()
        if task is None or task.run_id != run_id:
            return
        if self._recorder.is_on_loop():
            await self._recorder.wait_until_ready(task)
        else:
            # A sync graph is blocking the turn's event loop, so LangChain has called this in another loop. Waiting for
            # the turn's loop would deadlock.
            self._recorder.note_blocked_loop()


async def _within(prefix: str, function: Callable[..., Awaitable[None]], *arguments: Any) -> None:
    """Await ``function(*arguments)``, nesting its durable steps under the running step named by ``prefix``."""
    # A top-level step could deadlock. A worker that is shutting down starts no top-level step until the running steps
    # have ended, and a running step may be waiting for this call.
    with setting(step_prefix, lambda: prefix):
        await function(*arguments)


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def _name_of(task: Task | None) -> str:
    return "" if task is None else task.name


def _stored_part(part: TurnPart) -> dict[str, Any]:
    return {name: value for name, value in vars(ConversationPart.of(part)).items() if value}


def _part_of(stored: Mapping[str, Any]) -> TurnPart:
    return ConversationPart(**stored).read()
