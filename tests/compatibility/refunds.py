"""An agent that asks managers for each refund. Any release since 0.6.0 can host it."""

from pydantic_ai import Agent, Tool

from zmqagents.conversations import host


async def host_support(runtime, **options):
    agent = Agent("test", tools=[Tool(lambda: "Refunded", name="refund", requires_approval=True)])
    await host(runtime, agent, name="support", approvers={"refund": "managers"}, publish_to="turns", **options)
