"""Serves probes and metrics over HTTP/1.1, with one request per connection.

It uses only asyncio's streams: a web framework would be larger than the forwarder. Clients can't use up its memory:
there are at most 64 connections, with 8 KiB and 5 s each, and a new one replaces the oldest. It serves no secrets and
needs no key.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable, Mapping
from http import HTTPStatus

from zmqagents._tasks import cancel_and_wait
from zmqagents.errors import ConfigError

_REQUEST_BYTES = 8_192  # what web servers commonly take
_REQUEST_S = 5.0
_MAX_CONNECTIONS = 64
_METHODS = ("GET", "HEAD")
_TEXT = "text/plain; charset=utf-8"

STREAM_HEADERS = {"cache-control": "no-store, no-transform", "x-accel-buffering": "no"}
"""For the event streams of all our servers. Without these, Next.js and nginx hold the events back."""

Response = tuple[HTTPStatus, str, bytes]
"""Status, content type and body."""
Pages = Mapping[str, Callable[[], Response]]
"""The function that responds to each path."""


def probe_response(document: object, *, ok: bool) -> Response:
    """Return a 200 or 503 response with a JSON body."""
    status = HTTPStatus.OK if ok else HTTPStatus.SERVICE_UNAVAILABLE
    return status, "application/json", json.dumps(document).encode() + b"\n"


class HttpServer:
    """Answers GET and HEAD for a few paths."""

    def __init__(self, pages: Pages) -> None:
        self._pages = pages
        self._server: asyncio.Server | None = None
        self._serving: dict[asyncio.Task[None], None] = {}
        self.address = ""

    async def start(self, host: str, port: int) -> None:
        """Listen on a numeric address. Raises ConfigError if that is impossible."""
        try:
            self._server = await asyncio.start_server(self._connected, host, port, limit=_REQUEST_BYTES)
        except OSError as error:
            raise ConfigError(
                f"--health {host}:{port}: can't listen there: {error.strerror}; choose another one"
            ) from None
        name = self._server.sockets[0].getsockname()
        self.address = f"[{name[0]}]:{name[1]}" if ":" in name[0] else f"{name[0]}:{name[1]}"

    async def close(self) -> None:
        """Stop listening, and cancel running requests."""
        if self._server is not None:
            self._server.close()
            await cancel_and_wait(*self._serving)
            await self._server.wait_closed()

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        if task is None:
            return
        if len(self._serving) >= _MAX_CONNECTIONS:  # a probe takes a millisecond, so the oldest isn't one
            oldest = next(iter(self._serving))
            del self._serving[oldest]
            oldest.cancel()
        self._serving[task] = None
        try:
            with contextlib.suppress(OSError):  # too slow, or disconnected
                await asyncio.wait_for(self._serve(reader, writer), _REQUEST_S)
        finally:
            self._serving.pop(task, None)
            writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            head = await reader.readuntil(b"\r\n\r\n")
        except asyncio.IncompleteReadError:
            return
        except asyncio.LimitOverrunError:
            head = b""
        method, status, kind, body = self._respond(head)
        lines = [
            f"HTTP/1.1 {status.value} {status.phrase}",
            f"Content-Type: {kind}",
            f"Content-Length: {len(body)}",
            "Connection: close",
            *(["Allow: GET, HEAD"] if status is HTTPStatus.METHOD_NOT_ALLOWED else []),
        ]
        writer.write("\r\n".join([*lines, "", ""]).encode("ascii") + (b"" if method == "HEAD" else body))
        await writer.drain()

    def _respond(self, head: bytes) -> tuple[str, HTTPStatus, str, bytes]:
        """Return the request's method, and the status, content type and body of its response."""
        line = head.split(b"\r\n", 1)[0].decode("latin-1").split(" ")
        if not head:
            return "", HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, _TEXT, b"the request is too large\n"
        if len(line) != 3 or not line[2].startswith("HTTP/1."):
            return "", HTTPStatus.BAD_REQUEST, _TEXT, b"not an HTTP/1.1 request\n"
        method, path = line[0], line[1].partition("?")[0]
        if path not in self._pages:
            return method, HTTPStatus.NOT_FOUND, _TEXT, f"no such page: try {' or '.join(self._pages)}\n".encode()
        if method not in _METHODS:
            return method, HTTPStatus.METHOD_NOT_ALLOWED, _TEXT, b"GET or HEAD only\n"
        return (method, *self._pages[path]())
