"""Hosts a graph of LangGraph, until Ctrl-C."""

from __future__ import annotations

import asyncio
from typing import Any

from langchain_core.language_models import FakeListChatModel
from langgraph.graph import START, MessagesState, StateGraph

from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import host

model = FakeListChatModel(responses=["Roses are red."])  # put your model here


async def write(state: MessagesState) -> dict[str, Any]:
    return {"messages": [await model.ainvoke(state["messages"])]}


graph = StateGraph(MessagesState).add_node(write).add_edge(START, "write").compile()


async def main() -> None:
    runtime = ZmqAgentRuntime()
    await host(runtime, graph, name="langgraph")
    await runtime.start()
    print("langgraph: started")
    await runtime.wait_until_stopped()


if __name__ == "__main__":
    asyncio.run(main())
