"""A ``ToolNode`` is interrupted after a step of one of its calls. In release 0.4.0, its calls are no tasks."""

import asyncio

from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode

from zmqagents import step
from zmqagents.conversations import Conversation, host

RELEASES = ("0.4.0", "0.5.0")


async def start(scene, ran):
    """Returns the conversation. The step and the end of the tool append their names to ``ran``."""

    async def order() -> str:
        """Charges, and ships."""
        await step("charge", ran.append, "charge")
        ran.append("ship")
        if scene.half == "begin":
            await asyncio.Event().wait()
        return "shipped"

    async def greet() -> str:
        """Has no effect."""
        return "hello"

    async def plan(state):
        calls = [{"id": name, "name": name, "args": {}} for name in ("greet", "order")]
        return {"messages": [AIMessage("", tool_calls=calls)]}

    async def report(state):
        return {"messages": [AIMessage(" ".join(message.text for message in state["messages"][-2:]))]}

    graph = StateGraph(MessagesState).add_sequence([plan, ("tools", ToolNode([greet, order])), report])
    runtime = scene.runtime()
    await host(runtime, graph.add_edge(START, "plan").compile(), name="shop")
    await runtime.start()
    return Conversation(runtime, "shop", "ann")


async def begin(scene):
    ran = []
    await (await start(scene, ran)).submit("Tea", turn_id="t1")
    while "ship" not in ran:  # noqa: ASYNC110
        await asyncio.sleep(0.02)


async def finish(scene):
    ran = []
    turn = (await start(scene, ran)).turn("t1")
    assert ((await turn.result()).text, ran) == ("hello shipped", ["ship"])
