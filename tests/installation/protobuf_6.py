"""Uses protobuf 6 as ``langgraph-api`` and as AutoGen do, and hosts a graph. Settings: the environment."""

import asyncio
import os
import sys
from importlib.metadata import version

import langgraph_grpc_common.proto.encryption_pb2  # noqa: F401 - of langgraph-api; refuses an older protobuf
from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler
from google.protobuf.wrappers_pb2 import StringValue
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

import zmqagents
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, host


class Shouter(RoutedAgent):
    @message_handler
    async def on_text(self, message: StringValue, ctx: MessageContext) -> StringValue:
        return StringValue(value=message.value.upper())


def refund(state):
    return {"messages": [("ai", f"Refunded {interrupt('Which order?')}.")]}


async def main():
    graph = StateGraph(MessagesState).add_node(refund).add_edge(START, "refund").compile()
    async with ZmqAgentRuntime() as worker, ZmqAgentRuntime(discovery_timeout_s=60) as caller:
        await Shouter.register(worker, "shouter", lambda: Shouter("Responds in capitals"))
        await host(worker, graph, name="support")
        assert await caller.send_message(StringValue(value="hi"), AgentId("shouter", "a")) == StringValue(value="HI")
        chat = Conversation(caller, "support", "ann")
        [request] = (await chat.send("Refund my order.")).requests
        turn = await chat.answer({request.id: "order 7"})
        assert (await turn.result()).text == "Refunded order 7."


if __name__ == "__main__":
    os.environ["LANGSMITH_TRACING_V2"] = "false"
    assert version("protobuf").startswith("6."), version("protobuf")
    asyncio.run(main())
    sys.stdout.write(zmqagents.__file__)
