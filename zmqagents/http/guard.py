"""What every request passes before its route: host, origin, capacity, authentication, and the limits of its body."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Callable

from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from zmqagents.endpoints import ip_or_none
from zmqagents.http.access import USER
from zmqagents.http.bodies import MAX_DEPTH, is_too_deep
from zmqagents.http.problems import ProblemError, problem_of
from zmqagents.http.routing import own_path
from zmqagents.http.settings import AppSettings
from zmqagents.runtime.context import User, acting_as

Refuse = Callable[[Request, ProblemError], Response]

BODY_TIMEOUT_S = 60.0
HEALTH_PATH = "/healthz"
CARD_PATH = "/.well-known/agent-card.json"

_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([\w.-]+))(?::\d{1,5})?", re.ASCII)
_JSON = re.compile(r"application/([\w.-]+\+)?json\s*(;.*)?", re.IGNORECASE)
_PUBLIC = re.compile(f"{HEALTH_PATH}|(/a2a/[^/]+)?{re.escape(CARD_PATH)}")
"""Probes have no credentials, and an agent card says which ones a client needs."""
_READING = ("GET", "HEAD")
_HEADERS = [(b"x-content-type-options", b"nosniff"), (b"cache-control", b"no-store")]


class RequestGuard:
    """ASGI middleware. ``refuse`` creates the response to its own problems, and to the exceptions of routes."""

    def __init__(self, app: ASGIApp, settings: AppSettings, refuse: Refuse) -> None:
        self._refuse = refuse
        self._app = app
        self._settings = settings
        self._hosts = {"localhost", *(host.lower() for host in settings.allowed_hosts)}
        self._domains = tuple(host[1:] for host in self._hosts if host.startswith("*"))
        self._open_requests = 0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request, or refuse it."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        has_started = False

        async def send_with_headers(message: Message) -> None:
            nonlocal has_started
            if message["type"] == "http.response.start":
                has_started = True
                own = dict(message["headers"])
                message["headers"] = [*message["headers"], *(pair for pair in _HEADERS if pair[0] not in own)]
            await send(message)

        self._open_requests += 1
        try:
            user, receive_body = await self._admit(Request(scope, receive))
            with acting_as(user):  # so every call, job and signal of a route is its user's
                await self._app(scope, receive_body, send_with_headers)
        except ClientDisconnect:
            pass
        except Exception as error:
            if has_started:
                raise
            await self._refuse(Request(scope), problem_of(error))(scope, receive, send_with_headers)
        finally:
            self._open_requests -= 1

    async def _admit(self, request: Request) -> tuple[User | None, Receive]:
        """Returns the user, and what replays the body. Raises ProblemError."""
        self._check_host(request)
        self._check_origin(request)
        if request.method in _READING and _PUBLIC.fullmatch(own_path(request)):
            return None, request.receive
        if self._open_requests > self._settings.max_requests:
            raise ProblemError("unavailable", "the server has too many open requests")
        user = await self._user_of(request)
        request.scope[USER] = None if user is None else user.id
        try:
            has_body = "content-length" in request.headers or request.method not in _READING
            body = await asyncio.wait_for(self._read_body(request), BODY_TIMEOUT_S) if has_body else b""
        except asyncio.TimeoutError:
            raise ProblemError("request-timeout", f"the body took more than {BODY_TIMEOUT_S:g} s") from None
        pending: list[Message] = [{"type": "http.request", "body": body}]

        async def receive() -> Message:
            return pending.pop() if pending else await request.receive()

        return user, receive

    def _check_host(self, request: Request) -> None:
        """A page that has rebound its name to this server sends that name. An address can't be rebound."""
        found = _HOST.fullmatch(request.headers.get("host", "").lower())
        name = "" if found is None else found[1] or found[2]
        if not name or not (name in self._hosts or name.endswith(self._domains) or ip_or_none(name)):
            raise ProblemError("unknown-host", "the Host header is not among the server's allowed hosts")

    def _check_origin(self, request: Request) -> None:
        """Browsers send a POST without a body, and with cookies, to any origin without asking it first."""
        origin = request.headers.get("origin")
        allowed = self._settings.allowed_origins
        if origin is None or request.method in _READING or origin in allowed or "*" in allowed:
            return
        is_own = origin.partition("://")[2] == request.headers["host"]
        if not is_own and request.headers.get("sec-fetch-site") != "same-origin":  # a proxy may rewrite Host
            raise ProblemError("forbidden", "the Origin header is not among the server's allowed origins")

    async def _user_of(self, request: Request) -> User | None:
        authenticate = self._settings.authenticate
        if authenticate is None:
            address = ip_or_none(request.client.host) if request.client else None
            if address is not None and not (getattr(address, "ipv4_mapped", None) or address).is_loopback:
                raise ProblemError("forbidden", "without authentication, this server serves only its own machine")
            return None
        headers_only = Request(request.scope)
        try:
            if inspect.iscoroutinefunction(authenticate) or inspect.iscoroutinefunction(type(authenticate).__call__):
                result = authenticate(headers_only)
            else:
                result = await run_in_threadpool(authenticate, headers_only)
            user: object = await result if inspect.isawaitable(result) else result
        except HTTPException as error:
            if error.status_code not in (401, 403):
                raise
            raise ProblemError("unauthenticated" if error.status_code == 401 else "forbidden", error.detail) from None
        if user is None or user == "":
            raise ProblemError("unauthenticated", "the request has no valid credentials")
        if not isinstance(user, User | str):  # True would put all users into one account
            kind = type(user).__name__
            raise TypeError(f"authenticate returned a {kind}: return a zmqagents.User, the user's id, or None")
        return User(user) if isinstance(user, str) else user

    async def _read_body(self, request: Request) -> bytes:
        limit = self._settings.max_body_bytes
        declared = request.headers.get("content-length", "")
        too_large = ProblemError("too-large", f"the body is over the limit of {limit:,} bytes")
        if declared.isdecimal() and int(declared) > limit:
            raise too_large
        received = bytearray()
        async for chunk in request.stream():
            received += chunk
            if len(received) > limit:
                raise too_large
        body = bytes(received)
        if body and not _JSON.fullmatch(request.headers.get("content-type", "")):
            raise ProblemError("unsupported-media-type", "send the body as application/json")
        if b"\0" in body or is_too_deep(body):  # UTF-16 would hide its depth, and the A2A SDK reads it
            raise ProblemError("invalid-json", f"the body must be JSON in UTF-8, at most {MAX_DEPTH} levels deep")
        return body
