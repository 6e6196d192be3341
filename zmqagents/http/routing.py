"""Routes and their paths, wherever the app is mounted."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from string import ascii_letters, digits
from urllib.parse import quote

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

Handler = Callable[[Request], Awaitable[Response]]

BODY = "zmqagents.body"
"""The member of the ASGI scope that holds the plain body."""

_UNRESERVED = ascii_letters + digits + "_.-~"
_ORIGIN = re.compile(r"(https?://(?:[\w.-]+|\[[0-9a-f:.]+\])(?::[0-9]{1,5})?)(?:/.*)?", re.ASCII)


class _GuardedRequest(Request):
    async def body(self) -> bytes:
        """Return the body that the guard has read."""
        body: bytes = self.scope.get(BODY, b"")
        return body


class _Endpoint:
    """An ASGI app. Starlette would wrap a function in a second layer of the app's exception handlers."""

    def __init__(self, handlers: dict[str, Handler]) -> None:
        self._handlers = handlers

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        handler = self._handlers["GET" if scope["method"] == "HEAD" else scope["method"]]
        response = await handler(_GuardedRequest(scope, receive, send))
        await response(scope, receive, send)


def route(path: str, **handlers: Handler) -> Route:
    """Return one route with a handler for each method, so that the Allow header of a 405 lists them all."""
    return Route(path, _Endpoint(handlers), methods=list(handlers))


def own_path(request: Request) -> str:
    """Return the request's path below the app's mount point."""
    path: str = request.scope["path"]
    return path.removeprefix(request.scope.get("root_path", ""))


def app_path(request: Request, *segments: str) -> str:
    """Return the URL path of these segments, below the app's mount point."""
    return "/".join([quote(request.scope.get("root_path", "")), *map(escaped, segments)])


def client_origin(request: Request) -> str:
    """Return the origin to which the client has sent the request, which a proxy may have replaced with ours.

    Anybody can write these headers. So use the result only in links for that client, in a response that no cache keeps.
    """
    headers, url = request.headers, request.url
    # A browser's word holds behind any chain of proxies, but it sends that only over HTTPS or to localhost.
    page = headers.get("origin", headers.get("referer", "")) if headers.get("sec-fetch-site") == "same-origin" else ""
    scheme, host = (headers.get(f"x-forwarded-{name}", "").partition(",")[0].strip() for name in ("proto", "host"))
    scheme = scheme or url.scheme
    if host in ("", url.hostname):  # nginx's $host lacks the port
        host = url.netloc
    host = host.removesuffix(":443" if scheme == "https" else ":80")  # as a page does before it compares URLs
    found = _ORIGIN.fullmatch(page) or _ORIGIN.fullmatch(f"{scheme}://{host}")
    return found[1] if found else f"{url.scheme}://{url.netloc}"


def escaped(segment: str) -> str:
    """Percent-encode a path segment. Most ids need no encoding, which is much quicker to find out here."""
    return quote(segment, safe="") if segment.strip(_UNRESERVED) else segment
