"""The page's HTTP server: its files, a stream of samples of the cluster, views of the store, and actions.

Whoever can open the page sees the names of agents and the texts of exceptions. So a request must carry the token of
the printed URL, and a known Host header, which defeats DNS rebinding. An action must also come from the page itself:
it is JSON, has the token in a header, and names no other origin. A form or a script of another site can do none of it.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import mimetypes
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote_to_bytes

import msgspec
import uvicorn
from starlette.applications import Starlette
from starlette.datastructures import Headers
from starlette.middleware import Middleware
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from zmqagents._http import STREAM_HEADERS
from zmqagents._secrets import redacted
from zmqagents._text import MAX_TEXT_CHARS, printable
from zmqagents.admin.inspection import ClusterInspector
from zmqagents.admin.raw import DEFAULT
from zmqagents.dashboard.actions import Action, PreviewRequest, StoreActions
from zmqagents.dashboard.feed import SampleFeed
from zmqagents.dashboard.search import search
from zmqagents.errors import ConfigError, StoreError, ZmqAgentsError
from zmqagents.runtime.api.reports import Inspection, ListRequest, RequestSummary

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from zmqagents.admin.inspection import InspectingRuntime, StoreOpener

STATIC = Path(__file__).with_name("static")
LOOPBACK = ("127.0.0.1", "localhost", "[::1]")
MAX_PAYLOAD_CHARS = 20_000
MAX_ACTION_BYTES = 1 << 20
SHUTDOWN_S = 2  # for responses in flight when the server stops

_HEADERS = [
    (b"content-security-policy", b"default-src 'self'; style-src 'self' 'unsafe-inline'; frame-ancestors 'none'"),
    (b"referrer-policy", b"no-referrer"),
    (b"x-content-type-options", b"nosniff"),
    (b"cache-control", b"no-store"),
]
_decode_action: Callable[[bytearray], Action | PreviewRequest] = msgspec.json.Decoder(Action | PreviewRequest).decode


class _Guard:
    """Refuses unknown hosts, requests without the token except for static files, and actions from other sites."""

    def __init__(self, app: ASGIApp, hosts: Collection[str], token: str, *, allow_actions: bool) -> None:
        self._app = app
        self._allow_actions = allow_actions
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

        async def send_guarded(message: Message) -> None:
            if message["type"] == "http.response.start":
                own = dict(message.get("headers", []))
                message = {**message, "headers": list({**dict(_HEADERS), **own}.items())}
            await send(message)

        await self._app(scope, receive, send_guarded)

    def _refusal(self, scope: Scope) -> Response | None:
        is_action = scope["method"] not in {"GET", "HEAD"}
        if is_action and not self._allow_actions:
            return PlainTextResponse(
                "this dashboard is read-only: start it with --allow-actions\n", 405, {"allow": "GET"}
            )
        headers = Headers(scope=scope)
        host = _name_of(headers.get("host", ""))
        if host not in self._hosts:
            text = f"unknown host {host!r}: open the printed URL, or start the dashboard with --allowed-host\n"
            return PlainTextResponse(text, 421)
        if is_action:
            return self._refusal_of_action(headers)
        if scope["path"].removeprefix(scope.get("root_path", "")).startswith("/static/"):
            return None
        given = dict(part.partition(b"=")[::2] for part in scope["query_string"].split(b"&")).get(b"token", b"")
        if not hmac.compare_digest(unquote_to_bytes(given), self._token):
            return PlainTextResponse("open the full URL that zmqagents printed, token included\n", 403)
        return None

    def _refusal_of_action(self, headers: Headers) -> Response | None:
        # Browsers send Sec-Fetch-Site only to secure origins. It comes first, since a proxy may rewrite the Host.
        if "sec-fetch-site" in headers:
            is_own = headers["sec-fetch-site"] == "same-origin"
        else:
            is_own = "origin" not in headers or headers["origin"].partition("://")[2] == headers["host"]
        if not is_own:
            return PlainTextResponse("actions are accepted only from the dashboard's own page\n", 403)
        if not hmac.compare_digest(headers.get("x-dashboard-token", "").encode("latin-1"), self._token):
            return PlainTextResponse("an action needs the dashboard's token in X-Dashboard-Token\n", 403)
        if headers.get("content-type", "").partition(";")[0].strip().lower() != "application/json":
            return PlainTextResponse("an action must be application/json\n", 415)
        return None


def _name_of(host: str) -> str:
    """Return a Host header without its port, in lower case."""
    name, _, port = host.lower().rpartition(":")
    return name if name and port.isdigit() else host.lower()


class Dashboard:
    """The page of the cluster that ``runtime`` has joined. Its ``app`` can be mounted under any path.

    It says that a handler *may be stuck* after both 60 s and 1.5 times the p99 of its kind.

    Args:
        runtime: A started runtime.
        open_store: The store for actions, and for reading when no host can.
        hosts: The names that a request's Host header may have.
        token: What every request must carry.
        log: Gets a line for each action.
        show_payloads: Whether viewers see states, messages and results.
        allow_actions: Whether viewers may resume, retry, cancel, signal and answer. They then see the text and the
            explicit arguments of the requests that have approvers.
    """

    def __init__(
        self,
        runtime: InspectingRuntime,
        open_store: StoreOpener,
        *,
        hosts: Collection[str],
        token: str,
        log: Callable[[str], None],
        show_payloads: bool = False,
        allow_actions: bool = False,
    ) -> None:
        mimetypes.add_type("text/javascript", ".js")  # the Windows registry may say text/plain, which browsers refuse
        self._runtime = runtime
        self.inspector = ClusterInspector(runtime, open_store, payload_chars=MAX_PAYLOAD_CHARS if show_payloads else 0)
        self._feed = SampleFeed(runtime, runtime.config.cluster, allows_actions=allow_actions)
        self._actions = StoreActions(open_store, self._is_hosted, log)
        self._show_payloads = show_payloads
        self._allow_actions = allow_actions
        self.app = Starlette(
            routes=[
                Route("/", self._page),
                Route("/looks", self._samples),
                Route("/agent", self._location),
                Route("/inspect", self._inspect),
                Route("/list", self._list),
                Route("/summary", self._summary),
                Route("/actions", self._act, methods=["POST"]),
                Mount("/static", StaticFiles(directory=STATIC)),
            ],
            middleware=[Middleware(_Guard, hosts=hosts, token=token, allow_actions=allow_actions)],
        )

    async def close(self) -> None:
        """End the viewers' streams, for which a server would wait when it stops."""
        await self._feed.close()

    def _is_hosted(self, agent_type: str) -> bool:
        return any(agent_type in peer.agent_types for peer in self._runtime.peers())

    async def _page(self, _request: Request) -> Response:
        return Response((STATIC / "index.html").read_bytes(), media_type="text/html")

    async def _samples(self, _request: Request) -> Response:
        return StreamingResponse(_events(self._feed), headers=STREAM_HEADERS, media_type="text/event-stream")

    async def _location(self, request: Request) -> Response:
        name = request.query_params.get("id", "")
        return PlainTextResponse(await self.inspector.location(name if "/" in name else f"{name}/{DEFAULT}"))

    async def _inspect(self, request: Request) -> Response:
        name, job = request.query_params.get("agent", ""), request.query_params.get("job")
        if not name or max(len(name), len(job or "")) > MAX_TEXT_CHARS:
            return PlainTextResponse(
                f"the agent and the job id must each have 1 to {MAX_TEXT_CHARS:,} characters\n", 400
            )
        view = await self.inspector.view(name, job)
        if view.stored is not None:
            view.stored.requests = [*map(self._displayed, view.stored.requests)]
        return _json(view)

    async def _list(self, request: Request) -> Response:
        query = request.query_params
        try:
            wanted = msgspec.convert(
                {**query, "after": json.loads(query.get("after", "null"))}, ListRequest, strict=False
            )
            msgspec.json.encode(wanted)  # a cursor may hold a lone surrogate
        except (ValueError, RecursionError, msgspec.ValidationError) as error:
            return PlainTextResponse(f"invalid listing: {error}\n", 400)
        return await self._from_store(search(self.inspector, wanted, self._displayed))

    async def _summary(self, _request: Request) -> Response:
        return await self._from_store(self.inspector.summary())

    async def _from_store(self, reading: Awaitable[Inspection]) -> Response:
        try:
            found = await reading
        except (StoreError, ConfigError) as error:
            return PlainTextResponse(redacted(f"The store can't be read: {error}\n"), 503)
        return _json(found)

    def _displayed(self, request: RequestSummary) -> RequestSummary:
        """Return what viewers may see of a request, with its arguments as text, since browsers round large integers."""
        shown = request.disclosed(sees_payloads=self._show_payloads, may_decide=self._allow_actions)
        shown.text = printable(shown.text, lines=True)  # a change of direction could disguise an amount
        if shown.arguments is not None:
            shown.arguments = printable(json.dumps(shown.arguments, indent=2, ensure_ascii=False), lines=True)
        return shown

    async def _act(self, request: Request) -> Response:
        body = bytearray()
        async for chunk in request.stream():
            body += chunk
            if len(body) > MAX_ACTION_BYTES:
                return PlainTextResponse(f"the input is too long: an action can have {MAX_ACTION_BYTES >> 20} MiB", 413)
        try:
            action = _decode_action(body)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            return PlainTextResponse(f"invalid action: {error}\n", 400)
        try:
            if isinstance(action, PreviewRequest):
                return _json(await self._actions.preview(action))
            return PlainTextResponse(
                await self._actions.perform(action, request.client.host if request.client else "-")
            )
        except (StoreError, ConfigError) as error:
            return PlainTextResponse(redacted(str(error)), 503)
        except ZmqAgentsError as error:
            return PlainTextResponse(str(error), 409)
        except ValueError as error:
            return PlainTextResponse(str(error), 400)


def _json(value: object) -> Response:
    return Response(msgspec.json.encode(value), media_type="application/json")


async def _events(feed: SampleFeed) -> AsyncIterator[bytes]:
    async with aclosing(feed.samples()) as samples:  # type: ignore[type-var]  # an async generator
        async for sample in samples:
            yield b"data: " + sample + b"\n\n"


class _Server(uvicorn.Server):
    """Leaves signals to whoever runs it."""

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


async def serve(dashboard: Dashboard, listener: socket.socket) -> None:
    """Serve the page on this socket until the task is cancelled."""
    config = uvicorn.Config(dashboard.app, log_level="warning", timeout_graceful_shutdown=SHUTDOWN_S, lifespan="off")
    server = _Server(config)
    serving = asyncio.create_task(server.serve([listener]))
    try:
        await asyncio.shield(serving)
    finally:
        await dashboard.close()
        server.should_exit = True
        await serving
