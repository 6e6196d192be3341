"""Runs the app on Uvicorn."""

from __future__ import annotations

import asyncio
import gc
import socket
from collections.abc import Awaitable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any

import uvicorn
from sse_starlette.sse import AppStatus
from starlette.datastructures import MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from zmqagents._logging import Log
from zmqagents._platform.memory import freeze_imports, has_default_collector
from zmqagents.conversations.private_names import require_names
from zmqagents.http.event_stream import SEND_TIMEOUT_S

logger = Log()

SHUTDOWN_S = 20  # for calls in flight; below the 30 s after which Kubernetes kills a pod
LINGER_S = 2.0  # before that, for a client's next request on a connection that it keeps alive
LINGER_POLL_S = 0.02
KEEP_ALIVE_S = 10  # clients must give up an idle connection first; httpx does so after 5 s, which is Uvicorn's default
IDLE_S = 15.0  # to send a request's headers, or the rest of a body that was refused
SWEEP_S = 1.0
YOUNG_OBJECTS = 20_000  # more than a hundred open requests hold, which then end before a collection sees them


class _StoppableServer(uvicorn.Server):
    """A server that installs no signal handlers.

    Uvicorn would raise the signal again once it has stopped, before the runtime has left the cluster.
    """

    linger_s = 0.0

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Stop listening, and let open connections linger before the shutdown.

        Uvicorn closes idle connections at once, which fails a request that is already on its way.
        """
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + self.linger_s
        with suppress(AttributeError):  # a release of Uvicorn has changed its internals
            for listening in self.servers:
                listening.close()
            while self.server_state.connections and now_s() < deadline_s:  # noqa: ASYNC110 - it has no event for this
                await asyncio.sleep(LINGER_POLL_S)
        await super().shutdown(sockets)


def _closing_after(stop_requested: asyncio.Event, app: ASGIApp) -> ASGIApp:
    """Wrap an app, so that its responses close their connections once the event is set."""

    async def serve_request(scope: Scope, receive: Receive, send: Send) -> None:
        def send_with_notice(message: Message) -> Awaitable[None]:
            if stop_requested.is_set() and message["type"] == "http.response.start":
                MutableHeaders(scope=message)["connection"] = "close"
            return send(message)

        await app(scope, receive, send_with_notice)

    return serve_request


@dataclass
class _Progress:
    """When a connection last had a request in progress, and when its client last read."""

    served_s: float
    read_s: float
    cycle: object = None
    unsent_bytes: int = 0


async def _close_stalled(server: uvicorn.Server) -> None:
    """Abort the connections of idle and stalled clients.

    Uvicorn's only timeout starts after a response, and any byte stops it. And closing waits until all is read.
    """
    try:
        from uvicorn.protocols.http.h11_impl import H11Protocol, RequestResponseCycle  # noqa: PLC0415 - they may move
        from uvicorn.server import ServerState  # noqa: PLC0415

        require_names("uvicorn", {uvicorn.Server: "server_state", ServerState: "connections"})
        require_names("uvicorn", {H11Protocol: "cycle transport", RequestResponseCycle: "response_complete"})
    except ImportError as error:
        logger.warning("http-timeouts-unavailable", "the connections of stalled clients stay open: %s", error)
        return
    loop = asyncio.get_running_loop()
    known: dict[Any, _Progress] = {}
    while True:
        await asyncio.sleep(SWEEP_S)
        now_s = loop.time()
        known = {client: known.get(client) or _Progress(now_s, now_s) for client in server.server_state.connections}
        for connection, progress in known.items():
            cycle = connection.cycle
            unsent_bytes = connection.transport.get_write_buffer_size()
            is_serving = cycle is not None and not cycle.response_complete
            # Another cycle means that a whole request was served between two sweeps.
            if is_serving or unsent_bytes or cycle is not progress.cycle:
                progress.served_s = now_s
            if not unsent_bytes or unsent_bytes < progress.unsent_bytes:
                progress.read_s = now_s
            progress.cycle = cycle
            progress.unsent_bytes = unsent_bytes
            if now_s - progress.served_s > IDLE_S or now_s - progress.read_s > SEND_TIMEOUT_S:
                connection.transport.abort()


def _protocol() -> Any:
    """Return the HTTP protocol for Uvicorn.

    The slower h11 serves where the extra was installed before it included httptools.
    """
    if find_spec("httptools") is None:
        return "h11"
    try:
        from zmqagents.http.connection import HttpConnection  # noqa: PLC0415 - it needs httptools
    except ImportError as error:  # a release of Uvicorn has changed its internals
        logger.warning("http-parser-slow", "falling back to the slower HTTP parser h11: %s", error)
        return "h11"
    return HttpConnection


def run(main: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine on uvloop, or on asyncio's own loop where uvloop is missing, as on Windows."""
    if find_spec("uvloop") is None:
        asyncio.run(main)
        return
    import uvloop  # noqa: PLC0415 - as above

    uvloop.run(main)


def tune_collector() -> None:
    """Tune the garbage collector for a process that only serves, once its imports are done."""
    freeze_imports()
    if has_default_collector():  # else the module of the authentication hook has set it
        gc.set_threshold(YOUNG_OBJECTS)


async def serve(
    app: ASGIApp,
    listener: socket.socket,
    stop_requested: asyncio.Event,
    *,
    root_path: str = "",
    access_log: bool,
    shutdown_s: int | None = None,
    linger_s: float = LINGER_S,
) -> None:
    """Serve until the event is set. Then streams end, so that clients resume elsewhere, and calls may finish."""
    require_names("uvicorn", {uvicorn.Server: "capture_signals should_exit"})  # a clean stop has no fallback
    config = uvicorn.Config(
        _closing_after(stop_requested, app),
        timeout_keep_alive=KEEP_ALIVE_S,
        log_level="info" if access_log else "warning",
        access_log=access_log,
        timeout_graceful_shutdown=SHUTDOWN_S if shutdown_s is None else shutdown_s,
        root_path=root_path,
        lifespan="off",
        http=_protocol(),
        ws="none",
        server_header=False,
    )
    server = _StoppableServer(config)
    server.linger_s = linger_s
    serving = asyncio.create_task(server.serve([listener]))
    serving.add_done_callback(lambda _: stop_requested.set())
    closing = asyncio.create_task(_close_stalled(server))
    try:
        await stop_requested.wait()
    finally:
        closing.cancel()
    server.should_exit = AppStatus.should_exit = True
    await serving
