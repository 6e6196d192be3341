"""What the HTTP contenders share: the model's tokens, a server, and a client whose own CPU time is not measured."""

from __future__ import annotations

import asyncio
import json
import re
import socket
import time
import uuid
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx
import uvicorn
from starlette.types import ASGIApp

from benchmarks.serving import Command
from benchmarks.wire import BenchError

from .base import LOCALHOST, Address, Caller

NAME = "writer"
REQUESTS_AT_ONCE = 16
TOKEN, TOKENS = "token ", 100
TOKEN_S = 0.002  # faster than any model, yet too slow for batching to matter much
FLOOD_WARM_UP_S = 2.0
MAX_FLOOD_S = 120.0
REFUSED_PAUSE_S = 0.25  # a quarter of what Retry-After asks for
LARGE_BODIES: tuple[Any, ...] = ({"text": "x" * 4_000_000}, {"data": [1] * 220_000}, {"data": [[]] * 15_000})
"""Near the limits of size and of values. One connection of the flood sends each."""


async def tokens() -> AsyncIterator[str]:
    """One response of the model."""
    for _ in range(TOKENS):
        await asyncio.sleep(TOKEN_S)
        yield TOKEN


def ai_sdk_body(chat_id: str, text: str) -> dict[str, Any]:
    """Return the request of a ``useChat`` page that uploads only its new message."""
    message = {"id": uuid.uuid4().hex, "role": "user", "parts": [{"type": "text", "text": text}]}
    return {"trigger": "submit-message", "id": chat_id, "messages": [message]}


@asynccontextmanager
async def serving(app: ASGIApp, **options: Any) -> AsyncIterator[int]:
    """The port of a server of the app. ``options`` are further ones of uvicorn."""
    config = uvicorn.Config(
        app, log_level="warning", access_log=False, lifespan="off", timeout_graceful_shutdown=1, **options
    )
    server = uvicorn.Server(config)
    with socket.create_server((LOCALHOST, 0), backlog=config.backlog) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        task = asyncio.create_task(server.serve([listener]))
        try:
            yield listener.getsockname()[1]
        finally:
            server.should_exit = True
            await task


class HttpReader(Caller):
    """Takes A2A turns, and reads event streams."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own: dict[str, Command] = {
            "take_turns": self.take_turns,
            "time_turns": self.time_turns,
            "time_turns_beside_flood": self.time_turns_beside_flood,
            "open_streams": self.open_streams,
            "parts_read": self.parts_read,
            "close_streams": self.close_streams,
        }
        return super().commands() | own

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._port, self._parts = address["port"], 0
        self._client = httpx.AsyncClient(base_url=f"http://{LOCALHOST}:{self._port}", timeout=60, trust_env=False)
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._client.aclose()

    async def call(self, prepared: str) -> str:
        """A streamed turn in a new context. Raises BenchError unless it completes with all of its tokens."""
        message = {"messageId": uuid.uuid4().hex, "role": "ROLE_USER", "parts": [{"text": prepared}]}
        request = {"jsonrpc": "2.0", "id": 1, "method": "SendStreamingMessage", "params": {"message": message}}
        response = await self._client.post(f"/a2a/{NAME}", json=request, headers={"a2a-version": "1.0"})
        lines = [line for line in response.text.splitlines() if line.startswith("data:")]
        events: list[Any] = [json.loads(line.removeprefix("data:")).get("result", {}) for line in lines]
        chunks = [one["artifactUpdate"]["artifact"]["parts"][0]["text"] for one in events if "artifactUpdate" in one]
        if chunks.count(TOKEN) != TOKENS or "TASK_STATE_COMPLETED" not in lines[-1]:
            raise BenchError(f"the turn has not completed with {TOKENS} tokens: {response.text[-300:]}")
        return prepared

    async def take_turns(self, count: int, at_once: int) -> None:
        """A2A turns, so many at a time."""
        for _ in range(count // at_once):
            await asyncio.gather(*(self.call("Hello") for _ in range(at_once)))

    async def time_turns(self, count: int) -> list[float]:
        """The seconds of each of these A2A turns, one after the other."""
        times_s = []
        for _ in range(count):
            begun_s = time.perf_counter()
            await self.call("Hello")
            times_s.append(time.perf_counter() - begun_s)
        return times_s

    async def time_turns_beside_flood(self, count: int, connections: int) -> dict[str, Any]:
        """As ``time_turns``, while another user submits turns on each connection as fast as they are accepted."""
        outcomes = Counter({"accepted": 0, "refused": 0})
        bodies = [*LARGE_BODIES, *[{"text": "Hello"}] * (connections - len(LARGE_BODIES))]
        encoded = [json.dumps(one, separators=(",", ":")).encode() for one in bodies]
        flood = [asyncio.create_task(self._flood(body, outcomes)) for body in encoded]
        try:
            await asyncio.sleep(FLOOD_WARM_UP_S)
            times_s = await asyncio.wait_for(self.time_turns(count), MAX_FLOOD_S)
        finally:
            for task in flood:
                task.cancel()
            ends = await asyncio.gather(*flood, return_exceptions=True)
        if failure := next((end for end in ends if isinstance(end, Exception)), None):
            raise BenchError(f"the flood has failed: {failure!r}")
        return {"times_s": times_s, "flood": outcomes}

    async def _flood(self, body: bytes, outcomes: Counter[str]) -> None:
        """Without an HTTP client, as ``_read``."""
        reader, writer = await asyncio.open_connection(LOCALHOST, self._port)
        headers = f"Host: localhost\r\nX-User: flood\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        try:
            while True:
                path = f"/conversations/{NAME}/{uuid.uuid4().hex}/turns/1"
                writer.writelines([f"PUT {path} HTTP/1.1\r\n{headers}\r\n\r\n".encode(), body])
                head = await reader.readuntil(b"\r\n\r\n")
                content = await reader.readexactly(int(re.findall(rb"content-length: (\d+)", head)[0]))
                status = int(head.split()[1])
                if status not in (202, 429):
                    raise BenchError(content.decode())
                outcomes["accepted" if status == 202 else "refused"] += 1
                await asyncio.sleep(0 if status == 202 else REFUSED_PAUSE_S)
        finally:
            writer.close()

    async def open_streams(self, count: int, every_s: float) -> None:
        """Start endless turns, and return once each has delivered a part."""
        self._turns = [f"/conversations/{NAME}/{uuid.uuid4().hex}/turns/1" for _ in range(count)]
        await self._request_each("PUT", {"data": every_s})
        events = [asyncio.Event() for _ in self._turns]
        pairs = zip(self._turns, events, strict=True)
        self._readers = [(asyncio.create_task(self._read(turn, opened)), opened) for turn, opened in pairs]
        await asyncio.gather(*(opened.wait() for _, opened in self._readers))

    async def parts_read(self) -> int:
        """Parts received by all streams so far."""
        return self._parts

    async def close_streams(self) -> None:
        """Cancel the turns, which ends their streams."""
        await self._request_each("DELETE")
        await asyncio.gather(*(reader for reader, _ in self._readers))

    async def _request_each(self, method: str, body: Any = None) -> None:
        """Several at a time: each request takes many round trips between processes that are busy streaming."""
        turns = iter(self._turns)

        async def work() -> None:
            for turn in turns:
                (await self._client.request(method, turn, json=body)).raise_for_status()

        await asyncio.gather(*(work() for _ in range(REQUESTS_AT_ONCE)))

    async def _read(self, turn: str, opened: asyncio.Event) -> None:
        """Without an HTTP client, which would take more of the cores than the server does."""
        reader, writer = await asyncio.open_connection(LOCALHOST, self._port)
        try:
            writer.write(f"GET {turn}/events HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())
            while (chunk := await reader.read(1 << 16)) and b"event: done" not in chunk:
                if count := chunk.count(b"event: text"):
                    self._parts += count
                    opened.set()
        finally:
            writer.close()
