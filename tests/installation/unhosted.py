"""Hosts an agent of a framework, prints whether that is refused, and then runs the agents of ``doctor`` unhosted."""

import asyncio
import sys
import uuid
from collections import Counter
from importlib import import_module

from zmqagents import ZmqAgentRuntime
from zmqagents.cli.checks.probes import APPROVAL, RETRY, Script, Shop
from zmqagents.conversations import host

PAYMENT = Script(Counter(plans=1, payments=1, replies=1))


async def run_langgraph(graph):
    from langgraph.checkpoint.memory import InMemorySaver
    from langgraph.types import Command

    graph.checkpointer = InMemorySaver()
    config = {"configurable": {"thread_id": "1"}}
    if "__interrupt__" in await graph.ainvoke({"messages": []}, config):
        await graph.ainvoke(Command(resume=True), config)


async def run_pydantic_ai(agent):
    from pydantic_ai import DeferredToolRequests, DeferredToolResults

    result = await agent.run("Pay.", output_type=[str, DeferredToolRequests])
    if isinstance(result.output, DeferredToolRequests):
        answers = DeferredToolResults(approvals={call.tool_call_id: True for call in result.output.approvals})
        await agent.run(message_history=result.all_messages(), deferred_tool_results=answers)


async def run_agent_framework(agent):
    from agent_framework import Message

    session = agent.create_session()
    for request in (await agent.run("Pay.", session=session)).user_input_requests:
        await agent.run(Message("user", [request.to_function_approval_response(True)]), session=session)


async def main(framework):
    run = {"agent_framework": run_agent_framework, "langgraph": run_langgraph, "pydantic_ai": run_pydantic_ai}
    turns = import_module(f"zmqagents.cli.checks.probes.{framework}").TURNS
    plain, _ = turns["approval"]
    async with ZmqAgentRuntime(cluster=uuid.uuid4().hex, discovery="none") as runtime:
        try:
            await host(runtime, plain(Shop(PAYMENT)), name="shop")
        except ImportError as error:
            sys.stdout.write(f"refused: {error}")
    for build, script in [(plain, APPROVAL), *((build, PAYMENT) for build, one in turns.values() if one is RETRY)]:
        shop = Shop(script)
        await run[framework](build(shop))
        assert shop.counts == PAYMENT.counts, (build, shop.counts)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
