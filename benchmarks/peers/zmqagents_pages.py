"""zmqagents: an open page of the option ``protocol``, and a Pydantic AI agent that calls a tool in each turn.

It counts bytes, so the worker, the web server and the page share one process.
"""

from __future__ import annotations

import secrets
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import httpx
from pydantic_ai import Agent
from pydantic_ai.capabilities import ProcessHistory
from pydantic_ai.messages import ModelMessage
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, FunctionModel

from benchmarks.serving import Command
from benchmarks.wire import BenchError
from zmqagents.conversations import Conversation, host
from zmqagents.http import create_app

from .ag_ui_client import Message, events_in, run_ag_ui
from .base import Adapter, Address, Caller
from .http_readers import NAME, TOKEN, TOKENS, ai_sdk_body
from .zmqagents_runtime import make_runtime

QUESTION = "What else do you know about tea?"
RESULT_CHARS = 3_000
MEASURED_TURNS = 5


async def _model(messages: list[ModelMessage], _: AgentInfo) -> AsyncIterator[Any]:
    if messages[-1].parts[-1].part_kind != "tool-return":
        yield {0: DeltaToolCall("search", "{}", tool_call_id=secrets.token_hex(12))}
        return
    for _token in range(TOKENS):
        yield TOKEN


async def search() -> str:
    """Search the web."""
    return secrets.token_hex(RESULT_CHARS // 2)


async def _present_turn(messages: list[ModelMessage]) -> list[ModelMessage]:
    """The model's context is not what is measured, and a growing one would take minutes to build."""
    return messages[-3:] if messages[-1].parts[-1].part_kind == "tool-return" else messages[-1:]


class Page(Caller):
    """The only process."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"response_bytes": self.response_bytes}

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._stack = AsyncExitStack()
        folder = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="zmqagents-bench-"))
        options = {"settings": {"state": f"sqlite://{folder}/states.db", "discovery": "none"}}
        self._runtime = await self._stack.enter_async_context(make_runtime(options, address))
        agent = Agent(
            FunctionModel(stream_function=_model), tools=[search], capabilities=[ProcessHistory(_present_turn)]
        )
        await host(self._runtime, agent, name=NAME)
        transport = httpx.ASGITransport(create_app(self._runtime, conversations=[NAME]))
        client = httpx.AsyncClient(transport=transport, base_url="http://localhost")
        self._client = await self._stack.enter_async_context(client)
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._stack.aclose()

    async def response_bytes(self, turns: int) -> float:
        """Load a thread of that many turns into a page, and return the mean size of the responses to the next ones."""
        thread_id = secrets.token_hex(8)
        chat = Conversation(self._runtime, NAME, thread_id)
        for _ in range(turns):
            await chat.send(QUESTION)
        take_turns = self._ai_sdk_turns if self.options["protocol"] == "ai-sdk" else self._ag_ui_turns
        size_bytes, texts = await take_turns(thread_id)
        shown = texts.count(TOKEN * TOKENS)
        if shown < turns:
            raise BenchError(f"the page has {shown} of {turns} responses")
        return size_bytes / MEASURED_TURNS

    async def _ai_sdk_turns(self, chat_id: str) -> tuple[int, list[str | None]]:
        """Return the size of the responses, and the history's texts. Raises BenchError unless each answer is whole."""
        path = f"/ai-sdk/{NAME}"
        history = (await self._client.get(f"{path}/{chat_id}")).raise_for_status().json()
        size_bytes = 0
        for _ in range(MEASURED_TURNS):
            response = (await self._client.post(path, json=ai_sdk_body(chat_id, QUESTION))).raise_for_status()
            if not {"tool-output-available", "text-end", "finish"} <= {event["type"] for event in events_in(response)}:
                raise BenchError(f"the answer is incomplete: {response.text[-300:]}")
            size_bytes += len(response.content)
        return size_bytes, [part.get("text") for message in history for part in message["parts"]]

    async def _ag_ui_turns(self, thread_id: str) -> tuple[int, list[str | None]]:
        """Return the size of the responses, and the page's texts."""
        page: list[Message] = []
        await run_ag_ui(self._client, NAME, thread_id, page)
        size_bytes = 0
        for _ in range(MEASURED_TURNS):
            size_bytes += await run_ag_ui(self._client, NAME, thread_id, page, QUESTION)
        return size_bytes, [message.get("content") for message in page]


ADAPTER = Adapter(Page)
