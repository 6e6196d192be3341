"""zmqagents: turns over HTTP in a long conversation with an agent of the option ``framework``."""

# ruff: noqa: PLC0415 - a contender needs only its own framework

from __future__ import annotations

import os
import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack
from typing import Any

from benchmarks.serving import Command
from benchmarks.wire import BenchError
from zmqagents.conversations import Conversation, host
from zmqagents.http import create_app

from .base import Adapter, Address, Server
from .databases import Database
from .http_readers import NAME, HttpReader, serving
from .zmqagents_runtime import MEET_TIMEOUT_S, make_runtime

CONVERSATION = "long"
MESSAGE_CHARS = 500
TOKENS = 100


def _text() -> str:
    return secrets.token_hex(MESSAGE_CHARS // 2)


class Script:
    """What the scripted models share.

    Taking a thousand turns of a growing conversation would cost minutes. So the agent forgets all messages during those
    turns, which leave the host its transcript and its finished jobs, and then gets as many messages at once.
    """

    def __init__(self) -> None:
        self.replacement: list[str] | None = None
        """While it is set, each turn replaces the agent's earlier messages with these."""
        self.messages_seen = 0

    async def tokens(self, messages: int) -> AsyncIterator[str]:
        """A response, without delay."""
        self.messages_seen = messages
        text = _text()
        size = MESSAGE_CHARS // TOKENS if self.replacement is None else MESSAGE_CHARS
        for start in range(0, MESSAGE_CHARS, size):
            yield text[start : start + size]


class LongTurnHost(Server):
    """The worker."""

    script_class = Script

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"build_history": self.build_history, "messages_seen": self.messages_seen}

    async def start(self, address: Address) -> Address:
        """See Side."""
        os.environ.update(LANGSMITH_TRACING="false", LANGCHAIN_TRACING_V2="false")
        self._script = self.script_class()
        self._runtime = make_runtime({"settings": {"state": address["store"]}}, address)
        make_agent = _graph if self.options["framework"] == "langgraph" else _pydantic_agent
        await host(self._runtime, make_agent(self._script), name=NAME)
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._runtime.close()

    async def build_history(self, messages: int) -> None:
        """Make the conversation as long as if it had taken half as many turns."""
        chat = Conversation(self._runtime, NAME, CONVERSATION)
        self._script.replacement = []
        for _ in range(messages // 2):
            await (await chat.submit(_text())).result()
        self._script.replacement = [_text() for _ in range(messages)]
        await (await chat.submit(_text())).result()
        self._script.replacement = None

    async def messages_seen(self) -> int:
        """How many messages the model got in the last turn."""
        return self._script.messages_seen


def _pydantic_agent(script: Script) -> Any:
    from pydantic_ai import Agent
    from pydantic_ai.capabilities import ProcessHistory
    from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart, UserPromptPart
    from pydantic_ai.models import function
    from pydantic_ai.usage import RequestUsage

    async def replace(messages: list[Any]) -> list[Any]:
        if script.replacement is None:
            return messages
        earlier = [
            ModelResponse([TextPart(text)]) if number % 2 else ModelRequest([UserPromptPart(text)])
            for number, text in enumerate(script.replacement)
        ]
        return [*earlier, messages[-1]]

    # The scripted model would otherwise split the whole history into words, which a real one doesn't.
    function._estimate_usage = lambda *_, **__: RequestUsage()  # noqa: SLF001
    model = function.FunctionModel(stream_function=lambda messages, _: script.tokens(len(messages)))
    return Agent(model, capabilities=[ProcessHistory(replace)])


def _graph(script: Script) -> Any:
    from langchain_core.language_models import BaseChatModel
    from langchain_core.messages import AIMessageChunk, RemoveMessage
    from langchain_core.outputs import ChatGenerationChunk
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.graph.message import REMOVE_ALL_MESSAGES

    class Model(BaseChatModel):
        @property
        def _llm_type(self) -> str:
            return "scripted"

        def _generate(self, *_: Any, **__: Any) -> Any:
            raise NotImplementedError

        async def _astream(self, messages: Any, *_: Any, **__: Any) -> AsyncIterator[ChatGenerationChunk]:
            async for token in script.tokens(len(messages)):
                yield ChatGenerationChunk(message=AIMessageChunk(token))

    model = Model()

    async def respond(state: Any) -> Any:
        response = await model.ainvoke(state["messages"])
        if script.replacement is None:
            return {"messages": [response]}
        earlier = [("assistant" if number % 2 else "user", text) for number, text in enumerate(script.replacement)]
        return {"messages": [RemoveMessage(REMOVE_ALL_MESSAGES), *earlier, state["messages"][-1], response]}

    return StateGraph(MessagesState).add_node(respond).add_edge(START, "respond").compile()


class TurnGateway(Server):
    """The web server, which has no store."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._stack = AsyncExitStack()
        runtime = await self._stack.enter_async_context(make_runtime({}, address))
        await runtime.wait_for_agents(NAME, 1, MEET_TIMEOUT_S)
        app = create_app(runtime, conversations=[NAME])
        return {**address, "port": await self._stack.enter_async_context(serving(app))}

    async def stop(self) -> None:
        """See Side."""
        await self._stack.aclose()


class TurnTaker(HttpReader):
    """The user."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"take_turn": self.take_turn}

    async def take_turn(self, conversation: str = CONVERSATION, files: Sequence[Any] = ()) -> None:
        """Submit a turn, and read its events. Raises BenchError unless it streams a text and succeeds."""
        turn = f"/conversations/{NAME}/{conversation}/turns/{secrets.token_hex(8)}"
        (await self._client.put(turn, json={"text": _text(), "files": files})).raise_for_status()
        events = (await self._client.get(f"{turn}/events")).text
        if "event: text" not in events or '"succeeded"' not in events.rpartition("event: done")[2]:
            raise BenchError(f"the turn has not succeeded: {events[-300:]}")


ADAPTER = Adapter(TurnTaker, LongTurnHost, Database, TurnGateway)
