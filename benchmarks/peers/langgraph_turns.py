"""Streamed turns of one graph on PostgreSQL: submitted to a host in the same process, or with LangGraph's checkpointer.

A turn has four messages: a question, a tool call, its result and the answer. The texts are English prose, since
PostgreSQL compresses large values. With the option ``delta``, the messages are in a ``DeltaChannel``. A contender
with a provider's process has ``ChatOpenAI`` as its model. All get the garbage collector of ``zmqagents run``.

A long history is built with the messages set aside: each turn's input removes those of the turn before, and a later
input brings them all back. So every contender has the checkpoints, jobs and history entries of all turns, and the same
messages as if it had kept them. The last turns are ordinary ones, which fill the caches.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import AsyncIterator
from typing import Annotated, Any, TypedDict

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessageChunk, HumanMessage, RemoveMessage
from langchain_core.outputs import ChatGenerationChunk
from langgraph.channels.delta import DeltaChannel
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.graph.message import _messages_delta_reducer
from langgraph.prebuilt import ToolNode, tools_condition
from pydantic import SecretStr

from benchmarks.wire import BenchError
from benchmarks.worker import tune_as_worker
from zmqagents.conversations import host
from zmqagents.langgraph import LangGraphAdapter

from .base import LOCALHOST, Adapter, Address
from .databases import Database
from .long_chats import NAME, LongChat, texts
from .openai_server import OpenAiServer
from .zmqagents_runtime import freeze_as_worker

MESSAGES_PER_TURN = 4
ORDINARY_TURNS = 30  # a DeltaChannel writes a snapshot every 25 turns, and reads nothing before it


class DeltaState(TypedDict):
    """``MessagesState``, of which a checkpointer stores the changes."""

    messages: Annotated[list[Any], DeltaChannel(_messages_delta_reducer)]


async def look_up() -> str:
    """Look up the answer."""
    return next(texts)


def _tool_call() -> dict[str, Any]:
    return {"name": "look_up", "args": {}, "id": uuid.uuid4().hex}


class ScriptedModel(BaseChatModel):
    """Calls the tool, and then streams an answer word by word."""

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def _generate(self, *_: Any, **__: Any) -> Any:
        raise NotImplementedError

    async def _astream(self, messages: Any, *_: Any, **__: Any) -> AsyncIterator[ChatGenerationChunk]:
        if messages[-1].type == "human":
            yield ChatGenerationChunk(message=AIMessageChunk("", tool_calls=[_tool_call()]))
            return
        for word in next(texts).split():
            yield ChatGenerationChunk(message=AIMessageChunk(f"{word} "))


def _model_for(address: Address) -> Any:
    if "provider" not in address:
        return ScriptedModel()
    from langchain_openai import ChatOpenAI  # noqa: PLC0415 - the other contenders don't need it

    os.environ["no_proxy"] = LOCALHOST
    return ChatOpenAI(model="scripted", api_key=SecretStr("none"), base_url=address["provider"], stream_usage=True)


class Turns(LongChat):
    """Runs the graph."""

    async def start(self, address: Address) -> Address:
        """Compile the graph, and connect to the database."""
        os.environ.update(LANGSMITH_TRACING="false", LANGCHAIN_TRACING_V2="false")
        self._model = _model_for(address)
        self._messages_seen = 0
        self._latest: list[Any] = []  # the graph's last messages
        self._edits: list[Any] = []  # what the next input has before its question
        builder = StateGraph(DeltaState if self.options.get("delta") else MessagesState)
        builder.add_node("model", self._respond).add_node("tools", ToolNode([look_up]))
        builder.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
        if self.options.get("hosted"):
            input_with = self._input_with

            class EditingAdapter(LangGraphAdapter):
                def input_of(self, turn: Any) -> Any:
                    return input_with(super().input_of(turn)["messages"])

            await host(await self.open_runtime(address), builder.compile(), name=NAME, adapter=EditingAdapter)
        else:
            from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver  # noqa: PLC0415 - a host needs none

            saver = await self.stack.enter_async_context(AsyncPostgresSaver.from_conn_string(address["store"]))
            await saver.setup()
            self._graph = builder.compile(checkpointer=saver)
        freeze_as_worker()
        tune_as_worker()
        return address

    async def lengthen(self, count: int) -> None:
        """See LongChat."""
        if self.turns == 0 and count > ORDINARY_TURNS:
            aside: list[Any] = []
            self._latest = []
            for _ in range(count - ORDINARY_TURNS):
                aside += self._latest
                self._edits = [RemoveMessage(message.id) for message in self._latest]
                await self._converse(earlier_messages=0)
            self._edits = aside
            self.turns, count = count - ORDINARY_TURNS, ORDINARY_TURNS
        await self.take_turns(count)

    async def take_turn(self) -> None:
        """See LongChat."""
        await self._converse(self.turns * MESSAGES_PER_TURN)

    async def _converse(self, earlier_messages: int) -> None:
        if self.options.get("hosted"):
            if (answer := await self.submit()) != self._latest[-1].content:
                raise BenchError(f"the graph has answered {answer!r:.80}")
        else:
            given = self._input_with([HumanMessage(next(texts))])
            async for _chunk in self._graph.astream(given, {"thread_id": self.id}, stream_mode="messages"):
                pass
        if self._messages_seen != earlier_messages + MESSAGES_PER_TURN - 1:
            raise BenchError(f"after {earlier_messages} messages, the model has got {self._messages_seen}")

    def _input_with(self, messages: list[Any]) -> Any:
        edits, self._edits = self._edits, []
        return {"messages": [*edits, *messages]}

    async def _respond(self, state: Any) -> Any:
        self._messages_seen = len(state["messages"])
        response = await self._model.ainvoke(state["messages"])
        self._latest = [*state["messages"][1 - MESSAGES_PER_TURN :], response]
        return {"messages": [response]}


ADAPTER = Adapter(Turns, host=Database, gateway=OpenAiServer)
