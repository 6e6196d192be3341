"""What the contenders for streamed tokens share: a model whose tokens carry their time of emission, and a client."""

# ruff: noqa: PLC0415 - only some contenders need Pydantic AI

from __future__ import annotations

import asyncio
import json
import random
import re
import statistics
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

from starlette.types import ASGIApp

from benchmarks.serving import Command
from benchmarks.wire import BenchError
from zmqagents.cli.serve import listen
from zmqagents.http.server import serve, tune_collector

from .base import LOCALHOST, Address, Caller, Server

NAME = "writer"
REQUESTS_AT_ONCE = 16
OWN_PATH = "/chat"
"""Of a framework's own endpoint."""

_TOKEN = re.compile(rb"@(\d+) ")
_LAST_EVENT = re.compile(rb'event: done\n.*"succeeded"|"type":"finish"')


def _now_us() -> int:
    """The same in all processes of a machine."""
    return time.monotonic_ns() // 1_000


class Model:
    """Each response has one token at once, and more from ``flow`` until ``finish``."""

    def __init__(self) -> None:
        self._flowing = asyncio.Event()
        self._finished = asyncio.Event()
        self._every_s = 0.0

    def commands(self) -> dict[str, Command]:
        """For the side that runs it."""
        return {"flow": self.flow, "finish": self.finish}

    async def flow(self, every_s: float) -> None:
        """Let each open response produce tokens, with this mean pause."""
        self._every_s = every_s
        self._flowing.set()

    async def finish(self) -> None:
        """End all open responses, each after its present pause."""
        self._finished.set()
        self._flowing.set()
        self._flowing, self._finished = asyncio.Event(), asyncio.Event()

    async def tokens(self) -> AsyncIterator[str]:
        """One response."""
        flowing, finished = self._flowing, self._finished
        yield f"@{_now_us()} "
        await flowing.wait()
        pause_s = random.random() * self._every_s  # the responses are out of step
        while not finished.is_set():
            await asyncio.sleep(pause_s)
            yield f"@{_now_us()} "
            pause_s = random.uniform(0.5, 1.5) * self._every_s

    def pydantic_agent(self) -> Any:
        """An agent of Pydantic AI on this model."""
        from pydantic_ai import Agent
        from pydantic_ai.models.function import FunctionModel

        return Agent(FunctionModel(stream_function=lambda *_: self.tokens()))


class WebServer(Server):
    """Runs an app as ``zmqagents serve`` does."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._stack = AsyncExitStack()
        app = await self.create_app(address)
        tune_collector()
        listener = self._stack.enter_context(listen(LOCALHOST, 0))
        self._stop_requested = asyncio.Event()
        self._serving = asyncio.create_task(serve(app, listener, self._stop_requested, access_log=False))
        return {**address, "port": listener.getsockname()[1]}

    async def create_app(self, address: Address) -> ASGIApp:
        """What it serves."""
        raise NotImplementedError

    async def stop(self) -> None:
        """See Side."""
        self._stop_requested.set()
        await self._serving
        await self._stack.aclose()


class TokenReader(Caller):
    """Reads turns without an HTTP client, which would take more of the cores than the server does."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own: dict[str, Command] = {"open_streams": self.open_streams, "delays": self.delays, "ends": self.ends}
        return super().commands() | own

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._port = address["port"]
        self._delays_us: list[int] = []
        self._readers: list[asyncio.Task[bool]] = []
        return address

    async def open_streams(self, count: int) -> None:
        """Start turns, and return once each has delivered its first token."""

        async def open_some(numbers: range) -> None:
            for _ in numbers:
                reader, writer = await asyncio.open_connection(LOCALHOST, self._port)
                await self._request_turn(reader, writer)
                while not self._note_tokens(chunk := await reader.read(1 << 16)):
                    if not chunk:
                        raise BenchError("a stream has ended before its first token")
                self._readers.append(asyncio.create_task(self._read(reader, writer)))

        await asyncio.gather(*(open_some(range(first, count, REQUESTS_AT_ONCE)) for first in range(REQUESTS_AT_ONCE)))

    async def delays(self) -> dict[str, float]:
        """How many tokens have arrived since the last call, and their microseconds from the model to here."""
        delays_us, self._delays_us = sorted(self._delays_us), []
        if not delays_us:
            return {"tokens": 0, "p50_us": 0, "p99_us": 0}
        p99_us = delays_us[len(delays_us) * 99 // 100]
        return {"tokens": len(delays_us), "p50_us": statistics.median(delays_us), "p99_us": p99_us}

    async def ends(self) -> int:
        """Wait until all streams have ended, and return how many have reported their turn's success."""
        readers, self._readers = self._readers, []
        complete = sum(await asyncio.gather(*readers))
        self._delays_us = []
        return complete

    async def _request_turn(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self.options.get("unhosted"):
            message = {"id": uuid.uuid4().hex, "role": "user", "parts": [{"type": "text", "text": "Hello"}]}
            body = {"trigger": "submit-message", "id": uuid.uuid4().hex, "messages": [message]}  # as from useChat
            writer.write(_request("POST", OWN_PATH, "close", body))
        else:
            turn = await _submit_turn(reader, writer)
            writer.write(_request("GET", f"{turn}/events", "close"))

    async def _read(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        try:
            while chunk := await reader.read(1 << 16):
                if _LAST_EVENT.search(chunk):
                    return True
                self._note_tokens(chunk)
            return False
        finally:
            writer.close()

    def _note_tokens(self, chunk: bytes) -> int:
        now_us, tokens = _now_us(), _TOKEN.findall(chunk)
        self._delays_us += [now_us - int(emitted_us) for emitted_us in tokens]
        return len(tokens)


async def _submit_turn(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str:
    """Start a conversation, and return the path of its turn."""
    turn = f"/conversations/{NAME}/{uuid.uuid4().hex}/turns/1"
    writer.write(_request("PUT", turn, "keep-alive", {"text": "Hello"}))
    head = await reader.readuntil(b"\r\n\r\n")
    content = await reader.readexactly(int(re.findall(rb"content-length: (\d+)", head)[0]))
    if int(head.split()[1]) != 202:
        raise BenchError(content.decode())
    return turn


def _request(method: str, path: str, connection: str, body: Any = None) -> bytes:
    content = "" if body is None else json.dumps(body)
    head = f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: {connection}\r\n"
    if content:
        head += f"Content-Type: application/json\r\nContent-Length: {len(content)}\r\n"
    return f"{head}\r\n{content}".encode()
