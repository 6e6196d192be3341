"""A factory's tools share a list in a closure, unhosted and hosted."""

from importlib import import_module

import pytest

from tests.differential.harness import Patterns, compare

pytestmark = pytest.mark.integration


def adding(probe):
    cart = []

    async def add(item: str) -> str:
        """Adds an item."""
        await probe.tool("add", item=item)
        cart.append(item)
        return " ".join(cart)

    return add


def pydantic_ai(module, probe):
    responses = [module.call("add", item="tea"), "Added.", module.call("add", item="jam"), "Added too."]
    return module.Agent(module.scripted(probe, *responses), tools=[adding(probe)])


def langchain(module, probe):
    return module.agent(probe, module.call("add", item="tea"), module.call("add", item="jam"), tools=[adding(probe)])


def agentchat(module, probe):
    return module.assistant("shop", probe, {"add": {"item": "tea"}}, tools=[adding(probe)])


def agent_framework(module, probe):
    return module.agent("shop", probe, {"add": {"item": "tea"}}, tools=[module.tool(adding(probe))])


@pytest.mark.parametrize("build", [pydantic_ai, langchain, agentchat, agent_framework])
async def test_state_of_a_factory_is_as_unhosted_also_through_lost_attempts(build):
    module = import_module(f"tests.differential.test_{build.__name__}")
    patterns = Patterns(module.patterns[0].adapter, module.unhosted)

    @patterns.add("Add it", "Once more", is_shareable=False)
    def cart(probe):
        return build(module, probe)

    await compare(patterns[0])
