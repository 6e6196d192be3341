"""Routes and their paths, wherever the app is mounted."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from urllib.parse import quote

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route


def route(path: str, **handlers: Callable[[Request], Awaitable[Response]]) -> Route:
    """One route with a handler for each method, so that the Allow header of a 405 lists them all."""

    async def dispatch(request: Request) -> Response:
        return await handlers["GET" if request.method == "HEAD" else request.method](request)

    return Route(path, dispatch, methods=list(handlers))


def own_path(request: Request) -> str:
    """The request's path below the app's mount point."""
    path: str = request.scope["path"]
    return path.removeprefix(request.scope.get("root_path", ""))


def app_path(request: Request, *segments: str) -> str:
    """The URL path of these segments, below the app's mount point."""
    return quote(request.scope.get("root_path", "")) + "".join(f"/{quote(one, safe='')}" for one in segments)
