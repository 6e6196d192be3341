"""zmqagents: a worker with an SQLite store behind the HTTP app."""

from __future__ import annotations

import asyncio
import random
import tempfile
from collections.abc import Mapping
from contextlib import AsyncExitStack
from typing import Any

from starlette.requests import Request

from benchmarks.serving import Command
from zmqagents import conversations
from zmqagents.conversations import TextDelta, TurnContext, TurnResponse, TurnResult
from zmqagents.http import create_app

from .base import Adapter, Address, Server
from .http_readers import NAME, TOKEN, HttpReader, serving, tokens
from .zmqagents_chat import MEMORY_COMMANDS
from .zmqagents_runtime import MEET_TIMEOUT_S, make_runtime


class WriterAdapter(conversations.Adapter[object]):
    """Streams the model's tokens; or, if the input has a period as its data, streams without end."""

    @classmethod
    def accepts(cls, agent: object) -> bool:  # noqa: ARG003
        """See Adapter."""
        return True

    async def run(self, turn: TurnContext) -> TurnResult:
        """See Adapter."""
        while turn.input.data is not None:
            await turn.emit(TextDelta(TOKEN))
            await asyncio.sleep(random.uniform(0, 2 * turn.input.data))

        async def write() -> str:
            text = ""
            async for token in tokens():
                text += token
                await turn.emit(TextDelta(token))
            return text

        text = await turn.step("model", write)
        return TurnResult([*(turn.state or ()), turn.input.text, text], TurnResponse(text))


class HttpSide(Server):
    """Its resources end with it."""

    def __init__(self, options: Mapping[str, Any], index: int = 0) -> None:
        super().__init__(options, index)
        self._stack = AsyncExitStack()

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | MEMORY_COMMANDS

    async def stop(self) -> None:
        """See Side."""
        await self._stack.aclose()


class ConversationHost(HttpSide):
    """The worker."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        folder = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="zmqagents-bench-"))
        settings = {"state": f"sqlite://{folder}/states.db", "drain_timeout_s": 1}
        self._runtime = make_runtime({"settings": settings}, address)
        await conversations.host(self._runtime, object(), name=NAME, adapter=WriterAdapter)
        await self._stack.enter_async_context(self._runtime)
        return address


class AppServer(HttpSide):
    """The web server."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        runtime = await self._stack.enter_async_context(make_runtime({}, address))
        await runtime.wait_for_agents(NAME, 1, MEET_TIMEOUT_S)
        limits = self.options.get("limits")
        app = create_app(
            runtime, conversations=[NAME], authenticate=None if limits is None else _user_of, **limits or {}
        )
        return {**address, "port": await self._stack.enter_async_context(serving(app))}


async def _user_of(request: Request) -> str:
    return request.headers.get("x-user", "reader")


ADAPTER = Adapter(HttpReader, AppServer, ConversationHost)
