"""Turns that call a local writer, and then ask. Each run answers the open questions, or else begins the turns.

Usage: drafts STORE CLUSTER DRAFT FRAMEWORK. It prints what each turn has done in this run, as JSON.
"""

import asyncio
import json
import sys

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.differential.harness import warnings_logged
from tests.differential.location.frameworks import build
from zmqagents import step
from zmqagents.conversations import Conversation, FunctionAdapter, ask, host
from zmqagents.testing import AgentCluster

STORE, CLUSTER, DRAFT, FRAMEWORK = sys.argv[1:]
events = []


async def pay() -> str:
    """Pay for the draft."""
    events.append("paid")
    return "paid"


async def confirm() -> str:
    """Ask the user."""
    events.append(f"confirmed: {await ask('Sure?')}")
    return "confirmed"


class Writer(RoutedAgent):
    @rpc
    async def on_tool(self, message: str, ctx: MessageContext) -> str:
        result = await build(FRAMEWORK, {"pay": pay, "confirm": confirm}[message], DRAFT)[1]()
        return "first" if "first draft" in repr(result) + str(result) else "later"


async def main():
    async def write(tool):
        return await runtime.send_message(tool, AgentId("writer", "default"))

    async def function(_text):
        draft = await write("pay")
        await step("note", events.append, "noted")
        await ask("Publish?")
        events.append(f"published: {draft}")
        return "Done"

    async def delegate() -> str:
        """Have a draft written."""
        draft = await write("pay")
        await ask("Publish?")
        events.append(f"published: {draft}")
        return "published"

    outcomes = {}
    async with AgentCluster() as cluster:
        cluster.name = CLUSTER
        runtime = cluster.runtime(state=STORE)
        await Writer.register(runtime, "writer", lambda: Writer("Writes"))
        await host(runtime, build(FRAMEWORK, delegate, "Done")[0], name="tool")
        await host(runtime, function, adapter=FunctionAdapter)
        await host(runtime, lambda _: write("confirm"), name="callee_asks", adapter=FunctionAdapter)
        await runtime.start()
        for name in ["tool"] if FRAMEWORK == "langgraph" else ["tool", "function", "callee_asks"]:
            chat = Conversation(runtime, name, "ann")
            answers = {request.id: "yes" for request in await chat.pending()}
            with warnings_logged() as log:
                response = await (await (chat.answer(answers) if answers else chat.submit("Go"))).result()
            events.extend("warned" for line in log if "repeated the call" in line)
            events.extend("asked" for _ in response.requests)
            outcomes[name] = events.copy()
            events.clear()
    print(json.dumps(outcomes))  # noqa: T201


asyncio.run(main())
