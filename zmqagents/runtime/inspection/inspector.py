"""Serves INSPECT: what an agent is doing in this process, and what this process's store holds of it.

So tools need no database credentials, and can't open the wrong store. A handler's stack is read from its suspended
coroutines on request, and messages pay nothing for it.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import linecache
from collections.abc import Iterable, Iterator
from itertools import islice
from time import monotonic
from types import FrameType
from typing import Any

from zmqagents._text import abridged, printable
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.durable.replay.steps import StepRunner
from zmqagents.runtime.inspection.reports import (
    MAX_CODE_CHARS,
    HandlerReport,
    Inspection,
    InspectRequest,
    LiveReport,
    QueuedReport,
    RunningStep,
    StackFrame,
)
from zmqagents.runtime.limits.limiter import Limiter
from zmqagents.runtime.operations.requests import OperationSpec
from zmqagents.runtime.telemetry.counters import RunRecorder
from zmqagents.runtime.telemetry.watchdog import is_library_file, is_runtime_file
from zmqagents.state.group_commit import GroupCommit

# -- stacks --------------------------------------------------------------------------------------------------------
# Finds the line at which a task awaits.
#
# ``Task.get_stack`` returns only the outermost coroutine, so this follows ``cr_await`` inwards, and into a task that is
# awaited directly or through ``wait_for``, ``wait``, ``gather`` or ``shield``. Of several such tasks it shows one.

MAX_FRAMES = 30
MAX_TASKS = 100  # that are followed for one handler, which bounds the time and the depth of the recursion

_AWAITS = {"cr_frame": "cr_await", "ag_frame": "ag_await", "gi_frame": "gi_yieldfrom"}


def await_stack(task: asyncio.Task[Any] | None, *step_tasks: asyncio.Task[Any] | None) -> list[StackFrame]:
    """Return a task's coroutines from the application's code inwards, or else from its handler or the runtime's wait.

    Some frameworks await a tool's task only through a queue. The stack is then taken from a running step's task.
    """
    frames = [frame for frame in _best_frames([task, *step_tasks], set()) if not _is_asyncio(frame)]
    files = [frame.f_code.co_filename for frame in frames]
    handler = next((index for index, file in enumerate(files) if not is_runtime_file(file)), -1)
    first = next((index for index, file in enumerate(files) if not is_library_file(file)), handler)
    return [_describe(frame) for frame in frames[first:][-MAX_FRAMES:]]


def _best_frames(tasks: Iterable[asyncio.Task[Any] | None], followed: set[asyncio.Task[Any]]) -> list[FrameType]:
    """Return the frames of the first task that is in the application's code, or else those of the first of all."""
    stacks = [list(_frames(task, followed)) for task in islice(tasks, MAX_TASKS)]
    return min(stacks, key=lambda stack: all(is_library_file(frame.f_code.co_filename) for frame in stack), default=[])


def _frames(awaitable: Any, followed: set[asyncio.Task[Any]]) -> Iterator[FrameType]:
    frame = None
    while awaitable is not None:
        if isinstance(awaitable, asyncio.Task):
            if awaitable in followed or len(followed) >= MAX_TASKS:  # tasks may await each other in a circle
                return
            followed.add(awaitable)
            awaitable = awaitable.get_coro()
        elif isinstance(awaitable, asyncio.Future):
            waited = frame.f_locals.values() if frame is not None and _is_asyncio(frame) else ()
            tasks = _pending_tasks([getattr(awaitable, "_children", None), _shielded(awaitable), *waited])
            yield from _best_frames(tasks, followed)
            return
        elif name := next((name for name in _AWAITS if getattr(awaitable, name, None) is not None), None):
            frame = getattr(awaitable, name)
            yield frame
            awaitable = getattr(awaitable, _AWAITS[name])
        else:  # the iterators behind `await future` and `async for` have no attribute for what they wrap
            awaitable = next(filter(_is_awaitable, gc.get_referents(awaitable)), None)


def _is_awaitable(value: object) -> bool:
    return isinstance(value, asyncio.Future) or inspect.isasyncgen(value) or inspect.iscoroutine(value)


def _pending_tasks(values: Iterable[object]) -> Iterator[asyncio.Task[Any]]:
    for value in values:
        for candidate in value if isinstance(value, (set, list)) else (value,):
            if isinstance(candidate, asyncio.Task) and not candidate.done():
                yield candidate


def _shielded(future: asyncio.Future[Any]) -> list[object]:
    """Return the task behind a ``shield``.

    Only asyncio's own callbacks refer to it, and to its waiter.
    """
    callbacks = [callback for callback, _ in getattr(future, "_callbacks", None) or ()]
    functions = [
        callback for callback in callbacks if inspect.isfunction(callback) and callback.__module__ == "asyncio.tasks"
    ]
    cells = [
        pair
        for function in functions
        for pair in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    ]
    return [cell.cell_contents for name, cell in cells if name == "inner"]


def _is_asyncio(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).startswith("asyncio.")


def _describe(frame: FrameType) -> StackFrame:
    file = frame.f_code.co_filename
    code = abridged(linecache.getline(file, frame.f_lineno).strip(), MAX_CODE_CHARS)
    return StackFrame(frame.f_code.co_qualname, printable(file), frame.f_lineno, printable(code), is_library_file(file))


# -- inspector -----------------------------------------------------------------------------------------------------

INSPECT = OperationSpec[InspectRequest, Inspection](Operation.INSPECT, InspectRequest, Inspection, background=True)

MAX_HANDLERS = 10
MAX_QUEUED = 10
MAX_STEPS = 50  # of one handler


class Inspector:
    """Reports on the agents of one running runtime. It costs nothing until it is asked."""

    def __init__(self, catalog: Catalog, runs: RunRecorder, limiter: Limiter, store: GroupCommit | None) -> None:
        self._catalog = catalog
        self._runs = runs
        self._limiter = limiter
        self._store = store

    async def serve(self, request: InspectRequest) -> Inspection:
        """Handle ``INSPECT``. Raises StoreError."""
        if not request.stored:
            return Inspection(live=self._live(request.agent, request.job))
        if self._store is None:
            return Inspection()
        from zmqagents.runtime.inspection import listing  # noqa: PLC0415 - most processes are never inspected

        return await listing.read(self._store, request)

    def _live(self, agent: AgentKey, job: str | None) -> LiveReport:
        now_s, running = monotonic(), self._runs.running(agent)
        running.sort(key=lambda run: run[1][2].message_id != job)  # the job that is asked for must be among the listed
        activation = self._catalog.activation_task(agent)
        pool = self._limiter.pools.get(agent_type_of(agent))
        queue = [ticket for ticket in (pool.queued if pool else ()) if ticket.key == agent]
        handlers = []
        for handler, (_, message_class, context, started_s) in running[:MAX_HANDLERS]:
            steps = handler.parts if isinstance(handler.parts, StepRunner) else None
            step_tasks = [scope.owner for scope in reversed(steps.running)] if steps else []
            handlers.append(
                HandlerReport(
                    message_type=message_class.__name__,
                    kind="call" if context.is_rpc else "event",
                    running_s=round(now_s - started_s, 3),
                    message_id=context.message_id,
                    sender=None if context.sender is None else printable(str(context.sender)),
                    stack=await_stack(activation or handler.task, *step_tasks),
                    steps=_running_steps(steps) if steps else [],
                )
            )
        return LiveReport(
            is_active=activation is None and agent in self._catalog.instances,
            is_activating=activation is not None,
            running=len(running),
            handlers=handlers,
            queued=len(queue),
            queue=[
                QueuedReport(ticket.message_class.__name__, round(now_s - ticket.queued_s, 3))
                for ticket in queue[:MAX_QUEUED]
            ],
        )


def _running_steps(steps: StepRunner) -> list[RunningStep]:
    from zmqagents.runtime.inspection.timeline import iso_time  # noqa: PLC0415 - most processes are never inspected

    now_ms = steps.journal.now_ms()
    return [
        RunningStep(
            step.name, iso_time(step.started_ms), max(now_ms - step.started_ms, 0) / 1_000, step.tries, step.names
        )
        for step in islice(steps.running.values(), MAX_STEPS)
    ]
