"""The page's HTTP server: its files, a stream of samples of the cluster, and views of agents and jobs.

Whoever can open the page sees the names of agents and the texts of exceptions. So a request must carry the token of
the printed URL, and a known Host header, which defeats DNS rebinding.
"""

from __future__ import annotations

import asyncio
import hmac
import mimetypes
import socket
from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import uvicorn
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from zmqagents._text import MAX_TEXT_CHARS
from zmqagents.admin.raw import DEFAULT

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import ASGIApp, Receive, Scope, Send

    from zmqagents.admin.inspection import ClusterInspector
    from zmqagents.dashboard.feed import SampleFeed

STATIC = Path(__file__).with_name("static")
LOOPBACK = ("127.0.0.1", "localhost", "[::1]")
SHUTDOWN_S = 2  # for responses in flight when the server stops

_HEADERS = [
    (b"content-security-policy", b"default-src 'self'; style-src 'self' 'unsafe-inline'; frame-ancestors 'none'"),
    (b"referrer-policy", b"no-referrer"),
    (b"x-content-type-options", b"nosniff"),
    (b"cache-control", b"no-store"),
]


class _Guard:
    """Refuses other methods than GET, unknown hosts, and requests for anything but static files without the token."""

    def __init__(self, app: ASGIApp, hosts: Collection[str], token: str) -> None:
        self._app = app
        self._hosts = {_name_of(host) for host in hosts}
        self._token = token.encode()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        refusal = self._refusal(scope)
        if refusal is not None:
            await refusal(scope, receive, send)
            return

        async def send_guarded(message: dict[str, object]) -> None:
            if message["type"] == "http.response.start":
                message = {**message, "headers": [*message.get("headers", []), *_HEADERS]}  # type: ignore[misc]
            await send(message)

        await self._app(scope, receive, send_guarded)  # type: ignore[arg-type]

    def _refusal(self, scope: Scope) -> Response | None:
        if scope["method"] not in {"GET", "HEAD"}:
            return PlainTextResponse("this server is read-only\n", 405, {"allow": "GET"})
        host = _name_of(dict(scope["headers"]).get(b"host", b"").decode("latin-1"))
        if host not in self._hosts:
            text = f"unknown host {host!r}: open the printed URL, or start the dashboard with --allowed-host\n"
            return PlainTextResponse(text, 421)
        if scope["path"].startswith("/static/"):
            return None
        given = dict(part.partition(b"=")[::2] for part in scope["query_string"].split(b"&")).get(b"token", b"")
        if not hmac.compare_digest(given, self._token):
            return PlainTextResponse("open the full URL that `zmqagents dashboard` printed, token included\n", 403)
        return None


def _name_of(host: str) -> str:
    """A Host header without its port, in lower case."""
    name, _, port = host.lower().rpartition(":")
    return name if name and port.isdigit() else host.lower()


def create_app(feed: SampleFeed, inspector: ClusterInspector, hosts: Collection[str], token: str) -> Starlette:
    """The server's ASGI application, for requests to these hosts."""

    async def page(request: Request) -> Response:
        del request
        return Response((STATIC / "index.html").read_bytes(), media_type="text/html")

    async def samples(request: Request) -> Response:
        del request
        return StreamingResponse(_events(feed), media_type="text/event-stream")

    async def agent(request: Request) -> Response:
        name = request.query_params.get("id", "")
        return PlainTextResponse(await inspector.location(name if "/" in name else f"{name}/{DEFAULT}"))

    async def inspect(request: Request) -> Response:
        name, job = request.query_params.get("agent", ""), request.query_params.get("job")
        if not name or max(len(name), len(job or "")) > MAX_TEXT_CHARS:
            return PlainTextResponse(f"an agent and a job id have 1 to {MAX_TEXT_CHARS:,} characters\n", 400)
        return Response(msgspec.json.encode(await inspector.view(name, job)), media_type="application/json")

    return Starlette(
        routes=[
            Route("/", page),
            Route("/looks", samples),
            Route("/agent", agent),
            Route("/inspect", inspect),
            Mount("/static", StaticFiles(directory=STATIC)),
        ],
        middleware=[Middleware(_Guard, hosts=hosts, token=token)],
    )


async def _events(feed: SampleFeed) -> AsyncIterator[bytes]:
    async with aclosing(feed.samples()) as samples:  # type: ignore[type-var]  # an async generator
        async for sample in samples:
            yield b"data: " + sample + b"\n\n"


class _Server(uvicorn.Server):
    """Leaves signals to whoever runs it."""

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


async def serve(
    feed: SampleFeed, inspector: ClusterInspector, listener: socket.socket, hosts: Collection[str], token: str
) -> None:
    """Serve the page on this socket until the task is cancelled."""
    mimetypes.add_type("text/javascript", ".js")  # the Windows registry may say text/plain, which browsers won't run
    config = uvicorn.Config(
        create_app(feed, inspector, hosts, token),
        log_level="warning",
        timeout_graceful_shutdown=SHUTDOWN_S,
        lifespan="off",
    )
    server = _Server(config)
    serving = asyncio.create_task(server.serve([listener]))
    try:
        await asyncio.shield(serving)
    finally:
        await feed.close()
        server.should_exit = True
        await serving
