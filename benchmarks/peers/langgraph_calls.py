"""A turn of a graph with many tool calls, each of which returns a page."""

from __future__ import annotations

import os
import uuid
from typing import Any

from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition

from benchmarks.serving import Command
from benchmarks.wire import BenchError
from zmqagents.conversations import Conversation, host

from .base import Adapter, Address
from .databases import Database
from .long_chats import NAME, HostingSide, page, response_to, summary

MAX_SUPERSTEPS = 1_000


async def read(number: int) -> str:
    """Read a page."""
    return page(number)


async def _respond(state: Any) -> Any:
    question, *messages = state["messages"]
    calls, done = int(question.content), int(messages[-1].tool_call_id) + 1 if messages else 0
    if done == calls:
        is_intact = [result.content for result in messages[1::2]] == [page(number) for number in range(calls)]
        return {"messages": [AIMessage(summary(done, is_intact=is_intact))]}
    call = {"name": "read", "args": {"number": done}, "id": str(done)}
    return {"messages": [AIMessage("", tool_calls=[call])]}


class Reader(HostingSide):
    """Hosts the graph, whose message is the number of its calls."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"read_pages": self.read_pages}

    async def start(self, address: Address) -> Address:
        """See Side."""
        os.environ.update(LANGSMITH_TRACING="false", LANGCHAIN_TRACING_V2="false")
        runtime = await self.open_runtime(address)
        builder = StateGraph(MessagesState)
        builder.add_node("model", _respond).add_node("tools", ToolNode([read]))
        builder.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
        await host(runtime, builder.compile().with_config(recursion_limit=MAX_SUPERSTEPS), name=NAME)
        return address

    async def read_pages(self, calls: int) -> None:
        """Take the first turn of a conversation. Raises BenchError for a wrong answer."""
        response = await response_to(await Conversation(self.runtime, NAME, uuid.uuid4().hex).submit(str(calls)))
        if response.text != summary(calls):
            raise BenchError(f"after {calls} calls, the agent has answered {response.text!r:.80}")


ADAPTER = Adapter(Reader, host=Database)
