"""What every request passes before its route: host, origin, capacity, authentication, and the limits of its body."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Callable
from functools import lru_cache
from urllib.parse import unquote_to_bytes

from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from zmqagents._platform.threads import in_own_pool
from zmqagents.endpoints import ip_or_none
from zmqagents.http.access import IS_REVOKED, REVOKED_EVENT, USER
from zmqagents.http.ai_sdk.unread import without_unread_values
from zmqagents.http.bodies import BYTE_COST_S, decoded, measure
from zmqagents.http.problems import ProblemError, problem_of
from zmqagents.http.routing import BODY, own_path
from zmqagents.http.settings import AppSettings
from zmqagents.http.shares import MAX_VALUES_COST_S, UserShares
from zmqagents.runtime.api.client import failing_promptly
from zmqagents.runtime.api.jobs import until
from zmqagents.runtime.api.users import User, acting_as

Refuse = Callable[[Request, ProblemError], Response]
_Headers = dict[bytes, bytes]
"""A request's headers, by lowercase name. Of repeated headers the first counts, as in Starlette."""

BODY_TIMEOUT_S = 60.0
INLINE_BYTES = 64 << 10  # a larger body is measured in a thread, between whose steps the event loop runs
HOLD_S = 0.1  # see UserShares.start; several times what the server spends on a turn
CALL_HOLD_S = 0.005  # likewise for a call
HEALTH_PATH = "/healthz"
READY_PATH = "/readyz"
CARD_PATH = "/.well-known/agent-card.json"

_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([\w.-]+))(?::\d{1,5})?", re.ASCII)
_JSON = re.compile(r"application/([\w.-]+\+)?json\s*(;.*)?", re.IGNORECASE)
_PUBLIC = re.compile(f"{HEALTH_PATH}|{READY_PATH}|(/a2a/[^/]+)?{re.escape(CARD_PATH)}")
"""The paths without authentication. Probes have no credentials, and an agent card says which ones a client needs."""
_CALL = re.compile("/agents/[^/]+/[^/]+/calls/")
_CHAT = re.compile("/ai-sdk/[^/]+")
_CHANGES = re.compile("/conversations/[^/]+/[^/]+/events")
_TOKEN_FIELD = b"access_token="
_READING = ("GET", "HEAD")
_HEADERS = [(b"x-content-type-options", b"nosniff"), (b"cache-control", b"no-store")]


class RequestGuard:
    """ASGI middleware. ``refuse`` creates the response to its own problems, and to the exceptions of routes."""

    def __init__(self, app: ASGIApp, settings: AppSettings, shares: UserShares, refuse: Refuse) -> None:
        self._refuse = refuse
        self._app = app
        self._settings = settings
        self._hosts = {"localhost", *(host.lower() for host in settings.allowed_hosts)}
        self._domains = tuple(host[1:] for host in self._hosts if host.startswith("*"))
        self._last_allowed_host: bytes | None = None
        self._open_requests = 0
        """The number of open requests, including those whose user is not known yet."""
        self._shares = shares
        self._pages = UserShares(settings)
        """The streams of changes, counted apart: idle pages must neither lock a user out nor make a user seem busy."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request, or refuse it."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        _drop_trailing_slash(scope)
        _move_token_to_header(scope)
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
            with failing_promptly():  # a client that gets a 503 decides itself whether to wait
                await self._serve(Request(scope, receive), send_with_headers)
        except ClientDisconnect:
            pass
        except Exception as error:
            if has_started:
                raise
            await self._refuse(Request(scope), problem_of(error))(scope, receive, send_with_headers)
        finally:
            self._open_requests -= 1

    async def _serve(self, request: Request, send: Send) -> None:
        """Check a request, and pass it to the app. Raises ProblemError."""
        scope = request.scope
        headers: _Headers = dict(reversed(list(scope["headers"])))
        self._check_host(headers)
        is_reading = scope["method"] in _READING
        if not is_reading:
            self._check_origin(headers)
        elif _PUBLIC.fullmatch(own_path(request)):
            await self._app(scope, request.receive, send)
            return
        is_for_changes = is_reading and _CHANGES.fullmatch(own_path(request))
        shares = self._pages if is_for_changes else self._shares
        others = self._shares if shares is self._pages else self._pages
        if self._open_requests - others.open_requests > shares.capacity:
            raise ProblemError("unavailable", "the server has too many open requests")
        user = await self._user_of(scope)
        user_id = scope[USER] = None if user is None else user.id
        if IS_REVOKED in scope:
            send = _until_revoked(scope, send)
        shares.open(user_id)
        try:
            with acting_as(user):  # every call, job and signal is that user's
                has_body = b"content-length" in headers or not is_reading
                if has_body:
                    body, values_s = await self._read_body(request, headers, shares)
                else:
                    body, values_s = b"", 0.0
                if values_s > MAX_VALUES_COST_S and _CHAT.fullmatch(own_path(request)):
                    body, values_s = await _reduce_chat(body, shares, user_id)
                await self._serve_in_turn(request, shares, body, values_s, send)
        finally:
            shares.close(user_id)

    async def _serve_in_turn(
        self, request: Request, shares: UserShares, body: bytes, values_s: float, send: Send
    ) -> None:
        user_id = request.scope[USER]
        shares.check_values(user_id, values_s)
        cost_s = max(values_s, len(body) * BYTE_COST_S)
        hold_s = CALL_HOLD_S if _CALL.match(own_path(request)) else HOLD_S
        release = await shares.start(user_id, cost_s=cost_s, hold_s=hold_s)
        request.scope[BODY] = body
        pending: list[Message] = [{"type": "http.request", "body": body}]

        async def receive() -> Message:
            if pending:
                return pending.pop()
            return await request.receive()

        async def send_and_charge(message: Message) -> None:
            release()
            shares.charge(user_id, len(message.get("body", b"")) * BYTE_COST_S)
            await send(message)

        try:
            await self._app(request.scope, receive, send_and_charge)
        finally:
            release()

    def _check_host(self, headers: _Headers) -> None:
        """Raise ProblemError unless the Host header is allowed.

        A page that has rebound its name to this server sends that name. An address can't be rebound.
        """
        host = headers.get(b"host", b"")
        if host == self._last_allowed_host:
            return
        found = _HOST.fullmatch(host.decode("latin-1").lower())
        name = ""
        if found is not None:
            name = found[1] or found[2]
        is_allowed = name in self._hosts or name.endswith(self._domains) or ip_or_none(name)
        if not name or not is_allowed:
            raise ProblemError("unknown-host", "the Host header is not in the server's allowed_hosts (--allowed-host)")
        self._last_allowed_host = host

    def _check_origin(self, headers: _Headers) -> None:
        """Raise ProblemError unless the Origin header is allowed.

        Browsers send a POST without a body, and with cookies, to any origin without asking it first.
        """
        origin = headers.get(b"origin")
        allowed = self._settings.allowed_origins
        if origin is None or origin.decode("latin-1") in allowed or "*" in allowed:
            return
        is_own = origin.partition(b"://")[2] == headers[b"host"]
        if not is_own and headers.get(b"sec-fetch-site") != b"same-origin":  # a proxy may rewrite Host
            raise ProblemError("forbidden", "the Origin header is not among the server's allowed origins")

    async def _user_of(self, scope: Scope) -> User | None:
        authenticate = self._settings.authenticate
        if authenticate is None:
            client = scope.get("client")
            if client and _is_remote(client[0]):
                raise ProblemError("forbidden", "without a login, this server serves only its own machine")
            return None
        headers_only = Request(scope)
        try:
            if inspect.iscoroutinefunction(authenticate) or inspect.iscoroutinefunction(type(authenticate).__call__):
                result = authenticate(headers_only)
            else:
                result = await run_in_threadpool(authenticate, headers_only)
            user: object = await result if inspect.isawaitable(result) else result
        except HTTPException as error:
            # `authenticate` may refuse a user as a Starlette or FastAPI route would.
            if error.status_code not in (401, 403):
                raise
            raise ProblemError("unauthenticated" if error.status_code == 401 else "forbidden", error.detail) from None
        if user is None or user == "":
            raise ProblemError("unauthenticated", "the request has no valid credentials")
        if not isinstance(user, User | str):  # True would put all users into one account
            raise TypeError(
                f"authenticate returned a value of type {type(user).__name__}: return the user's id as a string, such"
                " as str(user.id), or a zmqagents.User, or None to refuse the request"
            )
        return User(user) if isinstance(user, str) else user

    async def _read_body(self, request: Request, headers: _Headers, shares: UserShares) -> tuple[bytes, float]:
        """Return the decoded body, and its cost according to ``measure``."""
        limit = self._settings.max_body_bytes
        declared = headers.get(b"content-length", b"")
        if declared.isdigit() and int(declared) > limit:
            raise _too_large(limit)
        deadline_s = asyncio.get_running_loop().time() + BODY_TIMEOUT_S
        try:
            body = await until(deadline_s, _receive_body(request.receive, limit))
        except TimeoutError:
            raise ProblemError("request-timeout", f"the body took more than {BODY_TIMEOUT_S:g} s") from None
        if not body:
            return body, 0.0
        if not _JSON.fullmatch(headers.get(b"content-type", b"").decode("latin-1")):
            raise ProblemError("unsupported-media-type", "send the body as application/json")
        encoding = headers.get(b"content-encoding", b"").decode("latin-1")

        def prepare() -> tuple[bytes, float]:
            plain = decoded(body, encoding, limit)
            return plain, measure(plain)

        # A large or compressed body could block the event loop, so only others are prepared on it.
        if len(body) <= INLINE_BYTES and not encoding:
            return prepare()
        async with shares.preparing(request.scope[USER]):
            return await in_own_pool(prepare)


async def _reduce_chat(body: bytes, shares: UserShares, user_id: str | None) -> tuple[bytes, float]:
    """Return what the server reads of a chat request, and its cost. The skipped bytes count for the user's share."""
    async with shares.preparing(user_id):
        reduced = await in_own_pool(without_unread_values, body)
        values_s = await in_own_pool(measure, reduced)
    shares.charge(user_id, (len(body) - len(reduced)) * BYTE_COST_S)
    return reduced, values_s


def _until_revoked(scope: Scope, send: Send) -> Send:
    """Wrap ``send``, so that revoking the token ends a stream at its next event or keep-alive.

    The server then tells the route that its client has left.
    """
    has_ended = False

    async def send_unless_revoked(message: Message) -> None:
        nonlocal has_ended
        is_revoked = message.get("more_body") and await scope[IS_REVOKED]()
        if has_ended:
            return
        if is_revoked:
            has_ended = True
            message = {"type": "http.response.body", "body": scope.get(REVOKED_EVENT, b"")}
        await send(message)

    return send_unless_revoked


async def _receive_body(receive: Receive, limit: int) -> bytes:
    received = bytearray()
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise ClientDisconnect
        received += message.get("body", b"")
        if len(received) > limit:
            raise _too_large(limit)
        if not message.get("more_body"):
            return bytes(received)


def _too_large(limit: int) -> ProblemError:
    return ProblemError("too-large", f"the body is over the limit of {limit:,} bytes")


@lru_cache(maxsize=16)  # a machine has few addresses of its own
def _is_remote(host: str) -> bool:
    address = ip_or_none(host)
    return address is not None and not (getattr(address, "ipv4_mapped", None) or address).is_loopback


def _drop_trailing_slash(scope: Scope) -> None:
    """Remove the path's trailing slash.

    A redirect would cost a POST its body in some clients. An escaped slash is part of an id.
    """
    is_literal = (scope.get("raw_path") or b"/").partition(b"?")[0].endswith(b"/")
    if is_literal and own_path(Request(scope)) != "/":
        scope["path"] = scope["path"].removesuffix("/")


def _move_token_to_header(scope: Scope) -> None:
    """Move an ``access_token`` from the query to the Authorization header.

    A browser's EventSource can't set headers, so it has its token in the URL (RFC 6750, section 2.3).

    The scope is changed in place, and on every route, because the server writes its access log from it.
    """
    if not scope.get("query_string"):
        return
    fields = scope["query_string"].split(b"&")
    tokens = [field.removeprefix(_TOKEN_FIELD) for field in fields if field.startswith(_TOKEN_FIELD)]
    if not tokens:
        return
    scope["query_string"] = b"&".join(field for field in fields if not field.startswith(_TOKEN_FIELD))
    request = Request(scope)
    if request.method == "GET" and scope["path"].endswith("/events") and "authorization" not in request.headers:
        scope["headers"] = [*scope["headers"], (b"authorization", b"Bearer " + unquote_to_bytes(tokens[0]))]
