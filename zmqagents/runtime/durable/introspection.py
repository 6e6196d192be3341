"""Inspects stack frames, closures and asyncio's private fields for the rest of ``durable/``.

A new Python version can silently change these internals, so no other module in ``durable/`` may use them. A ruff rule
and ``test_introspection.py`` enforce this restriction. That test file also checks what each function here returns.

The *application's* frames are those outside zmqagents, asyncio, AutoGen Core and contextlib.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from contextvars import Context
from functools import lru_cache
from traceback import walk_tb
from types import CodeType, CoroutineType, FrameType, FunctionType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, ref

SCAN_S = 0.05  # for which one scan of a loop's timers serves all jobs; a job is suspended after 0.1 s of idleness

_TIMED_WAITS = (asyncio.wait.__code__, asyncio.wait_for.__code__)
_LIBRARIES = frozenset(["zmqagents", "asyncio", "autogen_core", "contextlib"])
_LOOPS = frozenset(["asyncio.events", "asyncio.runners", "uvloop"])
_TIMER_PACKAGES = frozenset(["asyncio", "_asyncio", "anyio", "async_timeout"])


# -- frames --------------------------------------------------------------------------------------------------------


def own_frames() -> Iterator[FrameType]:
    """Yield the application's stack frames in the running task, innermost first."""
    frame: FrameType | None = sys._getframe(1)  # noqa: SLF001
    while frame is not None and frame.f_globals.get("__name__") not in _LOOPS:
        if is_application(frame):
            yield frame
        frame = frame.f_back


def suspended_frames(task: asyncio.Task[Any] | None) -> list[FrameType]:
    """Return the application's stack frames in a task that is not running, innermost first."""
    frames = (call.cr_frame for call in _calls_of(task) if not call.cr_running)
    return [frame for frame in frames if frame is not None and is_application(frame)][::-1]


def _calls_of(task: asyncio.Task[Any] | None) -> Iterator[CoroutineType[Any, Any, Any]]:
    """Yield the nested coroutines on an asyncio task's await stack, outermost first."""
    call: object = None if task is None else task.get_coro()
    while call is not None:
        if isinstance(call, CoroutineType) and call.cr_frame is not None:
            yield call
        call = getattr(call, "cr_await", None)


def is_application(frame: FrameType) -> bool:
    """Return whether a frame runs the application's code rather than a library's."""
    return str(frame.f_globals.get("__name__")).partition(".")[0] not in _LIBRARIES


def traceback_frames(error: BaseException) -> Iterator[FrameType]:
    """Return the frames that an exception has passed through."""
    return (frame for frame, _ in walk_tb(error.__traceback__))


class Site(NamedTuple):
    """A file name and line number in the application's source code."""

    file: str
    line: int

    @classmethod
    def of(cls, frames: Iterable[FrameType]) -> Site | None:
        """Return the file and current line of the first frame, or None if there are no frames."""
        return next((cls(frame.f_code.co_filename, frame.f_lineno) for frame in frames), None)


# -- closures ------------------------------------------------------------------------------------------------------


def closure_of(function: FunctionType) -> Iterator[tuple[str, Any]]:
    """Yield the name and the value of each variable that the function has captured."""
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # not assigned yet
            yield name, cell.cell_contents


def job_variables(function: FunctionType, owner: asyncio.Task[Any] | None) -> set[str] | None:
    """Return the names of the job's local variables that ``function`` could have captured.

    Returns None unless it was defined inside a function on the stack of the current task or of ``owner``.
    """
    running = [frame.f_code for frame in (*own_frames(), *suspended_frames(owner))]
    nesting = next(filter(None, (_nesting(code, function.__code__) for code in running)), None)
    return None if nesting is None else {name for code in (*running, *nesting) for name in code.co_cellvars}


def _nesting(outer: CodeType, inner: CodeType) -> list[CodeType]:
    """Return the functions that enclose ``inner``, starting with ``outer``; empty if ``outer`` doesn't."""
    for code in outer.co_consts:
        if code is inner:
            return [outer]
        if type(code) is CodeType and (nesting := _nesting(code, inner)):
            return [outer, *nesting]
    return []


# -- age -----------------------------------------------------------------------------------------------------------


@lru_cache(maxsize=1)
def existing_tasks(loop: asyncio.AbstractEventLoop) -> WeakSet[asyncio.Task[Any]]:
    """Return the unfinished tasks, cached for one loop iteration, since thousands of jobs may ask in an outage."""
    loop.call_soon(existing_tasks.cache_clear)
    return WeakSet(asyncio.all_tasks(loop))


def has_unretrieved_exception(task: asyncio.Task[Any]) -> bool:
    """Return whether a task has raised, and no code has awaited it or asked for its exception since."""
    return bool(getattr(task, "_log_traceback", False))


def outermost_frame(task: asyncio.Task[Any] | None) -> FrameType | None:
    """Return a live task's top-level frame, which is in the traceback of any exception that ends the task."""
    return next((call.cr_frame for call in _calls_of(task)), None)


# -- timers --------------------------------------------------------------------------------------------------------


class TimedWait(NamedTuple):
    """A pending call of ``asyncio.wait`` or ``asyncio.wait_for`` with a timeout, found in a task's coroutine stack.

    Inspecting the stack works with any event loop, whereas only asyncio's own loop exposes its timers.
    """

    call: CoroutineType[Any, Any, Any]
    timeout_s: float

    @classmethod
    def of(cls, task: asyncio.Task[Any] | None) -> TimedWait | None:
        """Return the timed wait in which the task is blocked, if any."""
        for call in _calls_of(task):
            frame = call.cr_frame if call.cr_code in _TIMED_WAITS else None
            if frame is not None and (timeout_s := frame.f_locals.get("timeout")) is not None:
                return cls(call, timeout_s)
        return None

    def wraps(self, task: asyncio.Task[Any] | None) -> bool:
        """Return whether this is a ``wait_for`` that was given ``task``."""
        return self.call.cr_frame is not None and self.call.cr_frame.f_locals.get("fut") is task

    @property
    def has_ended(self) -> bool:
        """Whether the call has returned or raised."""
        return self.call.cr_frame is None


def acting_task(owner: asyncio.Task[Any] | None) -> asyncio.Task[Any] | None:
    """Return the current task, or ``owner`` if its ``wait_for`` waits for that task."""
    task = asyncio.current_task()
    is_wrapped = task is not owner and (wait := TimedWait.of(owner)) is not None and wait.wraps(task)
    return owner if is_wrapped else task


class Timer(NamedTuple):
    """A pending event loop timer, set by ``asyncio.sleep``, ``asyncio.timeout`` or the like."""

    remaining_s: float
    is_timeout: bool
    """Whether the timer belongs to an ``asyncio.timeout`` block, rather than to a sleep or the like."""
    task: ref[asyncio.Task[Any]] | None = None
    """The task that such a timeout would cancel; None if that is unknown."""

    def interrupts(self, tasks: Collection[asyncio.Task[Any] | None]) -> bool:
        """Return whether this is a timeout in work that involves these tasks, unlike a library's background task."""
        own = None if self.task is None else self.task()
        if own is None:
            return self.is_timeout
        return not _with_awaiters([own]).isdisjoint(tasks) or own in _with_awaiters(tasks)


def is_awaited(task: asyncio.Task[Any]) -> bool:
    """Return whether another task awaits this one, as through ``gather`` or a task group."""
    return bool(getattr(task, "_asyncio_awaited_by", None))


def _with_awaiters(tasks: Iterable[asyncio.Task[Any] | None]) -> set[object]:
    """Return the tasks and all that await them, directly or not."""
    found: set[object] = set()
    pending: list[object] = [task for task in tasks if task is not None]
    while pending:
        if (task := pending.pop()) not in found:
            found.add(task)
            pending += getattr(task, "_asyncio_awaited_by", None) or ()
    return found


class Timers:
    """Finds the event loop's pending timers and groups them by owner, such as a handler.

    Only asyncio's own loop exposes its timers, so this finds nothing on uvloop.
    """

    def __init__(self, owner_of: Callable[[Context], object]) -> None:
        self._owner_of = owner_of
        self._scanned_s = -SCAN_S
        self._by_owner: WeakKeyDictionary[Any, list[tuple[float, bool, ref[asyncio.Task[Any]] | None]]] = (
            WeakKeyDictionary()
        )

    def of(self, owner: object) -> list[Timer]:
        """Return the owner's pending timers, as of up to ``SCAN_S`` ago."""
        loop = asyncio.get_running_loop()
        if loop.time() - self._scanned_s >= SCAN_S:
            self._scan(getattr(loop, "_scheduled", ()))
            self._scanned_s = loop.time()
        return [Timer(at_s - loop.time(), is_timeout, task) for at_s, is_timeout, task in self._by_owner.get(owner, ())]

    def _scan(self, handles: Iterable[Any]) -> None:
        self._by_owner.clear()
        for handle in handles:
            context, callback = getattr(handle, "_context", None), getattr(handle, "_callback", None)
            # A cancelled timer stays in the loop's heap for a while, without its callback.
            if context is None or callback is None or (owner := self._owner_of(context)) is None:
                continue
            module = getattr(callback, "__module__", None) or type(getattr(callback, "__self__", None)).__module__
            if module.partition(".")[0] in _TIMER_PACKAGES:  # the runtime and clients set timers of their own
                is_timeout = module == "asyncio.timeouts"
                task = getattr(getattr(callback, "__self__", None), "_task", None) if is_timeout else None
                self._by_owner.setdefault(owner, []).append((handle.when(), is_timeout, task and ref(task)))
