"""A turn of a graph with many tool calls, each of which returns a page.

With ``edits``, the graph halves each result once the model has read it. With ``window``, it keeps only the question and
its last messages. With ``plain``, it keeps everything.
"""

from __future__ import annotations

import os
from functools import partial
from typing import Any

from langchain_core.messages import AIMessage, RemoveMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition

from zmqagents.conversations import host

from .base import Adapter, Address
from .databases import Database
from .long_chats import PAGE_CHARS, PageReader, page, summary

WINDOW = 40  # messages, half of which are results
MAX_SUPERSTEPS = 1_000


async def read(number: int) -> str:
    """Read a page."""
    return page(number)


async def _respond(work: str, state: Any) -> Any:
    question, *messages = state["messages"]
    calls, done = int(question.content), int(messages[-1].tool_call_id) + 1 if messages else 0
    if done == calls:
        kept_chars = PAGE_CHARS // 2 if work == "edits" else PAGE_CHARS
        expected = [*(page(number)[:kept_chars] for number in range(calls - 1)), page(calls - 1)]
        expected = expected[-WINDOW // 2 :] if work == "window" else expected
        is_intact = [result.content for result in messages[1::2]] == expected
        return {"messages": [AIMessage(summary(done, is_intact=is_intact))]}
    edits: list[Any] = []
    if work == "edits":
        edits = [last.model_copy(update={"content": last.content[: PAGE_CHARS // 2]}) for last in messages[-1:]]
    elif work == "window":  # leave room for the next call and its result
        edits = [RemoveMessage(message.id) for message in messages[: 2 - WINDOW]]
    call = {"name": "read", "args": {"number": done}, "id": str(done)}
    return {"messages": [*edits, AIMessage("", tool_calls=[call])]}


class Reader(PageReader):
    """Hosts the graphs."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        os.environ.update(LANGSMITH_TRACING="false", LANGCHAIN_TRACING_V2="false")
        runtime = await self.open_runtime(address)
        for work in ("plain", "edits", "window"):
            builder = StateGraph(MessagesState)
            builder.add_node("model", partial(_respond, work)).add_node("tools", ToolNode([read]))
            builder.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
            await host(runtime, builder.compile().with_config(recursion_limit=MAX_SUPERSTEPS), name=work)
        return address


ADAPTER = Adapter(Reader, host=Database)
