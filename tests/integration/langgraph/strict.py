"""Prints the classes that a graph's state has after a retry, in the next turn, and in a migration."""

import asyncio
from dataclasses import dataclass

from langgraph.graph import START, StateGraph
from pydantic import BaseModel
from typing_extensions import TypedDict

from tests.support.clusters import new_cluster, within
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import Retry
from zmqagents.conversations import Conversation, host
from zmqagents.langgraph import LangGraphAdapter


class Order(BaseModel):
    number: int


@dataclass
class Item:
    name: str


class Outer(TypedDict):
    order: Order
    turn: int


class Inner(Outer):
    item: Item


def chain(state, *nodes):
    return StateGraph(state).add_sequence(list(nodes)).add_edge(START, nodes[0][0]).compile()


async def converse():
    failures = [ConnectionError()]

    def show(state: Inner):
        if failures:
            raise failures.pop()
        print(type(state["order"]).__name__, type(state["item"]).__name__)  # noqa: T201

    async def convert(values):
        print(type(values["order"]).__name__)  # noqa: T201
        return values

    inner = chain(Inner, ("pick", lambda _: {"item": Item("pen")}), ("show", show))
    graph = chain(Outer, ("take", lambda state: {"order": state.get("order", Order(number=7))}), ("inner", inner))
    async with new_cluster() as cluster:
        runtime = await cluster.host(state=MemoryRecordStore(RecordData()))
        await host(runtime, graph, name="graph")
        chat = Conversation(runtime, "graph", "ann")
        await within((await chat.submit(data={"turn": 1}, retry=Retry(attempts=2, backoff_s=0.01))).result())
        await within(chat.send(data={"turn": 2}))
        state = await runtime.agent_save_state(await chat.agent_id())
        await LangGraphAdapter(graph).migrated(state["agent"], convert)


def main():
    asyncio.run(converse())
