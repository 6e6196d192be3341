"""A provider fails after a tool has paid, and the user asks again.

Each unhosted agent stores its conversation as it goes, so its model sees the receipt and doesn't pay twice. A hosted
agent must get the same prompts, apart from the message that closes the failed turn.
"""

import pytest

from tests.differential import test_agentchat as agentchat
from tests.differential import test_langchain as langchain
from tests.differential.graphs import call
from tests.differential.harness import Pattern, Say, compare_failed

pytestmark = pytest.mark.integration

TURNS = (Say("Refund order 7"), Say("Refund order 7, please"), Say("Thanks"))


def replies(request):
    """Returns a scripted model's two replies in each turn."""

    def pay_once(prompt):
        return "It is paid." if "done" in str(prompt) else request

    def fail(_prompt):
        raise ConnectionError("the provider is overloaded")

    return pay_once, fail


async def compare_with(patterns, build):
    first = patterns[0]
    await compare_failed(Pattern(build, TURNS, first.adapter, first.unhosted, raises=True))


async def test_graph_with_a_checkpointer():
    def clerk(probe):
        return langchain.agent(probe, *replies(call("refund", order=7)))

    await compare_with(langchain.patterns, clerk)


async def test_assistant_agent():
    def clerk(probe):
        return agentchat.assistant("clerk", probe, *replies({"refund": {}}), tools=[agentchat.tool(probe, "refund")])

    await compare_with(agentchat.patterns, clerk)


async def test_agent_framework_session():
    from tests.differential import test_agent_framework as framework

    def clerk(probe):
        options = {"tools": [framework.action(probe, "refund")], "require_per_service_call_history_persistence": True}
        return framework.agent("clerk", probe, *replies({"refund": {}}), **options)

    await compare_with(framework.patterns, clerk)
