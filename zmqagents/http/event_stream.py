"""The response of every route that sends server-sent events: keep-alives, and the ways in which a stream ends.

sse-starlette's own response sets a timer for each event, and has four tasks for each stream. This one has two tasks,
and one timer that fires every few seconds. It follows that library's signal of a stopping server, which users may set.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncGenerator, Coroutine
from contextlib import aclosing, suppress
from contextvars import Context
from typing import Any, ClassVar
from weakref import WeakValueDictionary

from sse_starlette.sse import AppStatus
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from zmqagents._http import STREAM_HEADERS
from zmqagents._logging import Log
from zmqagents._tasks import create_task, try_set_exception, try_set_result
from zmqagents.errors import RuntimeNotStartedError
from zmqagents.http.problems import ProblemError
from zmqagents.runtime.api.jobs import until

logger = Log("zmqagents.http")

PING_S = 3  # below the read timeouts of common clients, the shortest of which is 5 s
IDLE_PING_S = 15  # below the timeouts of proxies. At PING_S, keep-alives would be most of what an open page costs
SEND_TIMEOUT_S = 60.0  # a reader who takes nothing for so long is disconnected, and may resume
STOP_GRACE_S = 15.0  # below the time that `zmqagents serve` gives its requests
STOP_WRITE_S = 3.0  # after that, for a write that is under way; a stalled reader delays the stop no longer
STOP_CHECK_S = 0.5


class EventStream(Response):
    """A response of server-sent events.

    It pulls one item of ``events`` at a time, so a slow reader holds no more than a batch of parts.

    If ``events`` raises or the server stops, the stream ends without its last event, and the client reconnects. For a
    client that doesn't, pass ``cut_off``: then the stream outlasts a stop by ``STOP_GRACE_S``, and ends with that
    event. ``line_end`` is that of the keep-alives, which are rarer if the stream ``is_mostly_idle``.
    """

    media_type = "text/event-stream"

    def __init__(
        self,
        events: AsyncGenerator[bytes],
        cut_off: bytes = b"",
        line_end: bytes = b"\n",
        *,
        is_mostly_idle: bool = False,
    ) -> None:
        self.status_code = 200
        self.background = None
        self.init_headers({**STREAM_HEADERS, "connection": "keep-alive"})
        self._events = events
        self._cut_off = cut_off
        self._ping = b": ping" + 2 * line_end
        self._ping_s = IDLE_PING_S if is_mostly_idle else PING_S

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the response. Raises ``TimeoutError`` if its reader stalls."""
        now_s = asyncio.get_running_loop().time
        head = {"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers}
        await until(now_s() + SEND_TIMEOUT_S, send(head))
        last: bytes | None = b""
        if scope["method"] != "HEAD":
            last = await _Transmission(send, self._ping, self._ping_s, self._cut_off).run(self._events, receive)
        if last is not None:
            with suppress(OSError):  # some servers report in this way that the client has left
                await until(now_s() + SEND_TIMEOUT_S, send({"type": "http.response.body", "body": last}))


class _Transmission:
    """The body of one response. Its work is in tasks, so that it can be stopped without cancelling the request."""

    def __init__(self, send: Send, ping: bytes, ping_s: float, cut_off: bytes) -> None:
        self._send = send
        self._ping = ping
        self._ping_s = ping_s
        self._cut_off = cut_off
        self._loop = asyncio.get_running_loop()
        self._outcome: asyncio.Future[bytes | None] = self._loop.create_future()
        self._tasks: set[asyncio.Task[None]] = set()
        self._writes = 0
        """The number of writes under way: an event, a keep-alive, or both."""
        self._written_s = self._loop.time()
        """The time at which the latest write began."""
        self._watchdog = self._loop.call_later(ping_s, self._check_silence)
        self._grace: asyncio.TimerHandle | None = None
        self._ends_after_write = False

    async def run(self, events: AsyncGenerator[bytes], receive: Receive) -> bytes | None:
        """Send the events, and return the bytes that end the body, or None if nothing more can be sent."""
        self._start(self._send_events(events))
        self._start(self._await_disconnect(receive))
        watcher = _StopWatcher.of(self._loop)
        watcher.transmissions.add(self)
        try:
            return await self._outcome
        finally:
            watcher.transmissions.discard(self)
            self._watchdog.cancel()
            if self._grace is not None:
                self._grace.cancel()
            await self._cancel_tasks()

    async def _cancel_tasks(self) -> None:
        while self._tasks:  # the source of the events may swallow a cancellation
            for task in self._tasks:
                task.cancel()
            await asyncio.wait(self._tasks, timeout=STOP_CHECK_S)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = create_task(work, self._loop)
        self._tasks.add(task)
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():  # unless the stream has ended already, what the task awaited was cancelled
            self._end(self._cut_off)
        elif (error := task.exception()) is not None:
            self._fail(error)

    def _end(self, last: bytes | None) -> None:
        try_set_result(self._outcome, last)

    def _fail(self, error: BaseException) -> None:
        try_set_exception(self._outcome, error)

    async def _send_events(self, events: AsyncGenerator[bytes]) -> None:
        async with aclosing(events):
            while True:
                try:  # not around the write, whose errors are the server's to handle
                    event = await anext(events)
                except StopAsyncIteration:
                    self._end(b"")
                    return
                except RuntimeNotStartedError, LookupError, ProblemError:  # a stop, or the job was deleted
                    break
                except Exception:
                    logger.exception("http-stream-failed", "an event stream has failed")
                    break
                await self._write(event)
        self._end(self._cut_off)

    async def _write(self, body: bytes) -> None:
        self._writes += 1
        self._written_s = self._loop.time()
        try:
            await self._send({"type": "http.response.body", "body": body, "more_body": True})
        finally:
            self._writes -= 1
        if self._ends_after_write:
            self._end(self._cut_off)

    async def _await_disconnect(self, receive: Receive) -> None:
        while (await receive())["type"] != "http.disconnect":
            pass
        self._end(None)

    def _check_silence(self) -> None:
        silent_s, ping_s = self._loop.time() - self._written_s, self._ping_s
        if self._writes and silent_s >= SEND_TIMEOUT_S:
            self._fail(TimeoutError(f"the client has read nothing for {SEND_TIMEOUT_S:g} s"))
        elif not self._writes and silent_s >= ping_s:
            self._start(self._write(self._ping))
        self._watchdog = self._loop.call_later(ping_s - silent_s if silent_s < ping_s else ping_s, self._check_silence)

    def stop(self) -> None:
        """Schedule the end of the stream, because the server is stopping."""
        if self._grace is None:
            self._grace = self._loop.call_later(STOP_GRACE_S if self._cut_off else 0, self._stop_now)

    def _stop_now(self) -> None:
        if self._writes:  # its reader may have stalled, or it only awaits the check of a token
            self._ends_after_write = True
            self._grace = self._loop.call_later(STOP_WRITE_S, self._end, None)
        else:
            self._end(self._cut_off)


class _StopWatcher:
    """Polls for the server's stop, for all streams of one event loop and as long as there are any."""

    _by_loop: ClassVar[WeakValueDictionary[asyncio.AbstractEventLoop, _StopWatcher]] = WeakValueDictionary()
    """The watchers, by event loop. Each lives as long as its timer."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.transmissions: set[_Transmission] = set()
        self._loop = loop
        loop.call_later(STOP_CHECK_S, self._check, context=Context())

    @classmethod
    def of(cls, loop: asyncio.AbstractEventLoop) -> _StopWatcher:
        return cls._by_loop.get(loop) or cls._by_loop.setdefault(loop, cls(loop))

    def _check(self) -> None:
        if not self.transmissions:
            del self._by_loop[self._loop]
            return
        if _is_server_stopping():
            for transmission in self.transmissions:
                transmission.stop()
        self._loop.call_later(STOP_CHECK_S, self._check)


def _is_server_stopping() -> bool:
    """Return whether the server is stopping.

    A Uvicorn that has set its signal handlers before sse-starlette was imported doesn't set ``AppStatus``.
    """
    if AppStatus.should_exit:
        return True
    server = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    return AppStatus.enable_automatic_graceful_drain and bool(getattr(server, "should_exit", False))
