"""An ordered queue of messages for a receiver that accepts one at a time."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable

from zmqagents._tasks import try_set_result


class SendQueue:
    """Sends messages in order, as fast as the receiver accepts them."""

    def __init__(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        self._send = send
        self._waiting: deque[tuple[bytes, asyncio.Future[None] | None]] = deque()
        self._filled = asyncio.Event()
        self._emptied = asyncio.Event()
        self._closed = False
        self.waiting_bytes = 0

    def put(self, message: bytes, sent: asyncio.Future[None] | None = None) -> None:
        """Queue the message. ``sent`` is resolved once it is sent, and never if the queue closes first."""
        if self._closed:
            return
        self._waiting.append((message, sent))
        self.waiting_bytes += len(message)
        self._filled.set()

    def __len__(self) -> int:
        """Return how many messages are queued, including the one being sent."""
        return len(self._waiting)

    async def below(self, limit_bytes: int) -> None:
        """Wait until fewer than ``limit_bytes`` are queued. A closed queue is empty."""
        while self.waiting_bytes >= limit_bytes:
            self._emptied.clear()
            await self._emptied.wait()

    async def run(self) -> None:
        """Send messages, until this is cancelled or ``send`` raises."""
        try:
            while True:
                await self._filled.wait()
                while self._waiting:
                    message, sent = self._waiting[0]
                    await self._send(message)
                    self._waiting.popleft()
                    self.waiting_bytes -= len(message)
                    self._emptied.set()
                    try_set_result(sent, None)
                self._filled.clear()
        finally:
            self._closed = True
            self._waiting.clear()
            self.waiting_bytes = 0
            self._emptied.set()
