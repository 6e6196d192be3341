"""Makes each call of a ``ToolNode`` a task of its own, whose output is recorded. LangGraph persists only whole nodes.

*Rejected:* making each call a ``@task``. That would change the node and the namespace that the tool sees, and with them
the memory of its subgraphs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

from langchain_core.messages import ToolMessage
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.errors import GraphBubbleUp
from langgraph.types import Command

from zmqagents.conversations import ToolCall, ToolResult
from zmqagents.conversations.context import MAX_SETTLE_S
from zmqagents.conversations.messages import to_json
from zmqagents.conversations.turn import digest_of
from zmqagents.langgraph.blobs import Blob
from zmqagents.langgraph.memos import Memo, text_of
from zmqagents.langgraph.recorder import Recorder
from zmqagents.langgraph.saver import TurnSaver
from zmqagents.langgraph.tasks import Task, call_within, running

POLL_S = 0.02  # for other tasks, which are committed in any thread


@dataclass
class _Batch:
    """The calls of one run of a ``ToolNode``."""

    is_started_on_loop: bool
    endings: list[asyncio.Future[None]] = field(default_factory=list)


@dataclass
class PendingCall:
    """A tool call that is about to run."""

    request: Mapping[str, Any]
    task: Task
    batch: _Batch
    digest: str
    outputs: list[Any] = field(default_factory=list)
    """Empty until it has returned."""


class ToolCalls:
    """For one attempt at a turn."""

    def __init__(self, saver: TurnSaver, recorder: Recorder, *, has_memos: bool) -> None:
        self._saver = saver
        self._recorder = recorder
        self._inherited = set() if has_memos else {task_id for task_id, _ in saver.interrupts()}
        """The ids of the tasks that an earlier release has left interrupted."""
        self._failing: set[Task] = set()
        self._announced: dict[tuple[Task, int], PendingCall] = {}

    def announce(self, task: Task, requests: Sequence[Mapping[str, Any]]) -> None:
        """A ``ToolNode`` is about to make these calls. They are numbered here, since threads start in any order."""
        if task.has_call_as_input or not self._recorder.task_with(task.id):
            return
        if task.id in self._inherited and len(requests) > 1:
            self._recorder.warn(f"{task.name!r} may repeat finished calls, which an earlier release has not recorded")
        batch = _Batch(self._recorder.is_on_loop())
        with self._saver.memos.lock:
            for request in requests:
                digest = digest_of(text_of([request["id"], request["name"], request["args"]]))
                self._announced[task, id(request)] = PendingCall(
                    request, call_within(task, request["name"]), batch, digest
                )

    def take(self, task: Task, request: Mapping[str, Any]) -> PendingCall | None:
        """None if the call is not recorded on its own."""
        return self._announced.pop((task, id(request)), None)

    def run(self, call: PendingCall, execute: Callable[[], Any], serde: SerializerProtocol) -> Any:
        """Return the output of a synchronous call. The ``ToolNode`` waits for all its threads."""
        if (memo := self._memo_of(call)) is not None:
            return _output_of(memo, serde)
        if call.batch.is_started_on_loop:
            self._recorder.note_blocked_loop()
        with self._recording(call, serde):
            call.outputs.append(execute())
        return call.outputs[0]

    async def run_async(
        self, call: PendingCall, execute: Callable[[], Awaitable[Any]], serde: SerializerProtocol
    ) -> Any:
        """Return the output of an asynchronous call."""
        if (memo := self._memo_of(call)) is not None:
            return _output_of(memo, serde)
        ending = asyncio.get_running_loop().create_future()
        call.batch.endings.append(ending)
        try:
            try:
                with self._recording(call, serde):
                    if self._recorder.is_on_loop():
                        await self._recorder.wait_until_ready(call.task)
                    call.outputs.append(await execute())
            finally:
                ending.set_result(None)
        except Exception:
            # An interrupt or a failure ends the node at once. The other calls would go on, but could not be recorded.
            await asyncio.wait(call.batch.endings, timeout=MAX_SETTLE_S)
            raise
        return call.outputs[0]

    async def run_as_task(self, task: Task, execute: Callable[[], Awaitable[Any]]) -> Any:
        """Return the output of a call that is not recorded on its own, as each of those that ``create_agent`` sends."""
        self._failing.discard(task)
        try:
            return await execute()
        except GraphBubbleUp:  # LangGraph lets the other tasks finish
            raise
        except Exception:
            # LangGraph would cancel the other calls. One in a thread would finish unrecorded, and run again in a retry.
            if task.has_call_as_input and self._recorder.is_on_loop():
                self._failing.add(task)
                await self._wait_for_calls_beside(task)
            raise

    async def _wait_for_calls_beside(self, task: Task) -> None:
        for _ in range(round(MAX_SETTLE_S / POLL_S)):
            if all(one in self._failing or not one.has_call_as_input for one in self._recorder.tasks_beside(task)):
                return
            await asyncio.sleep(POLL_S)

    def _memo_of(self, call: PendingCall) -> Memo | None:
        memos = self._saver.memos.of(call.task.owner.name, "calls")
        return next((one for one in memos if (one["scope"], one["digest"]) == (call.task.name, call.digest)), None)

    @contextmanager
    def _recording(self, call: PendingCall, serde: SerializerProtocol) -> Iterator[None]:
        with running(call.task):
            try:
                self._recorder.task_started(call.task)
                yield
            finally:
                self._recorder.commit_call(call.task, self._new_memo(call, serde) if call.outputs else None)

    def _new_memo(self, call: PendingCall, serde: SerializerProtocol) -> Memo | None:
        output = Blob.of(call.outputs[0], serde)
        if output.error is not None:
            self._recorder.report(f"the tool {call.request['name']!r}", f"{output.error!r:.200}")
            return None
        request = to_json([call.request["id"], call.request["name"], call.request["args"]])
        return {"scope": call.task.name, "digest": call.digest, "request": request, "output": output.stored()}


def finished_calls(saver: TurnSaver) -> Iterator[tuple[ToolCall, ToolResult]]:
    """Those within unfinished tasks."""
    for memos in saver.memos.lists("calls"):
        for memo in memos:
            call, output = ToolCall(*memo["request"]), _output_of(memo, saver.serde)
            if isinstance(output, ToolMessage):
                yield call, ToolResult(call.id, call.name, output.content, output.status == "error")
            else:
                yield call, ToolResult(call.id, call.name)


def _output_of(memo: Memo, serde: SerializerProtocol) -> Any:
    output = Blob.restored(memo["output"], {}).load(serde)
    return [_as_returned(one) for one in output] if isinstance(output, list) else _as_returned(output)


def _as_returned(output: Any) -> Any:
    """A ``ToolNode`` compares ``Command.PARENT`` by identity."""
    is_for_parent = isinstance(output, Command) and output.graph == Command.PARENT
    return replace(output, graph=Command.PARENT) if is_for_parent else output
