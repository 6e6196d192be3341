"""Routes and their paths, wherever the app is mounted."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from string import ascii_letters, digits
from urllib.parse import quote, unquote

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Match, Route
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


class _RouteWithSlashes(Route):
    def matches(self, scope: Scope) -> tuple[Match, Scope]:
        path = _path_with_escaped_slashes(scope)
        if path is None:
            return super().matches(scope)
        match, child_scope = super().matches({**scope, "path": path, "root_path": ""})
        if match is not Match.NONE:
            parameters = child_scope["path_params"]
            parameters.update({name: unquote(parameters[name]) for name in self.param_convertors})
        return match, child_scope


def route(path: str, **handlers: Handler) -> Route:
    """Return one route with a handler for each method, so that the Allow header of a 405 lists them all."""
    return Route(path, _Endpoint(handlers), methods=list(handlers))


def route_with_slashes(path: str, **handlers: Handler) -> Route:
    """Return a ``route`` whose parameters may contain slashes, which the URL has as ``%2F``."""
    return _RouteWithSlashes(path, _Endpoint(handlers), methods=list(handlers))


def _path_with_escaped_slashes(scope: Scope) -> str | None:
    """Return the path below the mount point with its segments escaped, or None if no segment contains a slash.

    The server has decoded ``path``, so only ``raw_path`` tells such a slash from a separator.
    """
    raw_path: bytes = scope.get("raw_path") or b""
    if scope["type"] != "http" or b"%2f" not in raw_path.lower():
        return None
    # From the end, since the start is the mount point, which a proxy or a middleware may have changed.
    rest = own_path(Request(scope))
    segments = raw_path.partition(b"?")[0].removesuffix(b"/").split(b"/")
    path = ""
    for segment in map(unquote, reversed(segments)):
        if not rest.endswith(f"/{segment}"):
            break
        rest = rest.removesuffix(f"/{segment}")
        path = f"/{escaped(segment)}{path}"
    return rest + path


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
