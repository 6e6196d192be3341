"""The chat page: static files that use the routes of ``create_app``."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from zmqagents._secrets import quoted
from zmqagents.errors import ConfigError
from zmqagents.http.settings import AppSettings

_STATIC = Path(__file__).with_name("static")
_DASHBOARD = _STATIC.parent.parent / "dashboard" / "static"
_FILES = {
    **{file.name: file for file in _STATIC.iterdir() if file.is_file()},
    "markdown-it.js": _STATIC / "vendor" / "markdown-it.esm.min.mjs",
    "lit-html.js": _DASHBOARD / "vendor" / "lit-html.js",
    **{name: _DASHBOARD / name for name in ("clicks.js", "format.js", "tree.js", "tree.css")},
}
_MEDIA_TYPES = {".html": "text/html", ".js": "text/javascript", ".mjs": "text/javascript", ".css": "text/css"}
_HEADERS = {
    # No image from another site: its URL could be a model's, and carry the conversation there.
    "content-security-policy": "default-src 'self'; img-src 'self' data:; base-uri 'none'; frame-ancestors 'none'",
    "referrer-policy": "same-origin",
    "x-content-type-options": "nosniff",
    "cache-control": "no-cache",
}


def chat_page(*, api: str, conversations: Collection[str], title: str = "Chat") -> Starlette:
    """Return an ASGI app with the chat page of ``zmqagents dev``, without its steps and tracebacks.

    The page asks for a bearer token if the API needs one, and shows approvers their inbox. It can list a failed turn's
    tools only while that turn's worker is still running.

    Args:
        api: The path at which the same server has mounted ``create_app``, such as ``"/api"``.
        conversations: The names that the page offers, of those that the API serves.
        title: The page's heading.

    Raises:
        ConfigError: An argument is invalid.
    """
    if not re.fullmatch(r"(/[^/\\?#]+)*/?", str(api)):
        raise ConfigError(f"api={quoted(api)}: write the path at which create_app is mounted, such as '/api'")
    if not AppSettings(conversations=conversations).conversations:
        raise ConfigError("conversations is empty: list a name that was passed to host(), such as ['support']")
    site = {"title": title, "api": str(api).rstrip("/"), "conversations": list(conversations), "agents": []}
    return Starlette(routes=page_routes(lambda: site))


def page_routes(site: Callable[[], Mapping[str, Any]]) -> list[Route]:
    """Return the routes of the page, its files, and ``site.json``, from which it learns what is served."""

    async def describe(_: Request) -> Response:
        return JSONResponse(site(), headers=_HEADERS)

    async def send_file(request: Request) -> Response:
        file = _FILES.get(request.path_params.get("name", "index.html"))
        if file is None:
            raise HTTPException(404)
        return Response(file.read_bytes(), headers=_HEADERS, media_type=_MEDIA_TYPES.get(file.suffix))

    return [Route("/", send_file), Route("/page/site.json", describe), Route("/page/{name}", send_file)]
