"""Counts requests beneath the people, who repeat a failed one as a chat page does. So no repeat can hide a failure."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import httpx


@dataclass
class Counts:
    """What the people have seen during one event."""

    requests: int = 0
    accepted: int = 0
    """Turns, retries and decisions that got a 202."""
    resumed: int = 0
    """Streams that a server has ended in good order before their turn had, and that were continued."""
    failures: list[str] = field(default_factory=list)
    """Each request that got a 5xx, no response, or only a part of one."""


class CountingTransport(httpx.AsyncHTTPTransport):
    """Keeps connections alive, as browsers and proxies do."""

    def __init__(self) -> None:
        super().__init__()
        self.counts = Counts()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send the request once."""
        self.counts.requests += 1
        self.counts.resumed += bool(request.headers.get("last-event-id"))
        try:
            response = await super().handle_async_request(request)
        except httpx.TransportError as error:
            self.note_failure(request, repr(error))
            raise
        self.counts.accepted += response.status_code == httpx.codes.ACCEPTED
        response.stream = _CountedBody(self, request, response)
        if response.is_server_error:
            self.note_failure(request, f"{response.status_code} {(await response.aread()).decode()}")
        return response

    def note_failure(self, request: httpx.Request, reason: str) -> None:
        """Count a failed request."""
        self.counts.failures.append(f"{time.strftime('%H:%M:%S')} {request.method} {request.url.path}: {reason}")


class _CountedBody(httpx.AsyncByteStream):
    def __init__(self, transport: CountingTransport, request: httpx.Request, response: httpx.Response) -> None:
        if not isinstance(response.stream, httpx.AsyncByteStream):
            raise TypeError("the response is not asynchronous")
        self._transport = transport
        self._request = request
        self._body = response.stream

    async def __aiter__(self) -> AsyncIterator[bytes]:
        try:
            async for chunk in self._body:
                yield chunk
        except httpx.TransportError as error:
            self._transport.note_failure(self._request, f"cut off by {error!r}")
            raise

    async def aclose(self) -> None:
        await self._body.aclose()
