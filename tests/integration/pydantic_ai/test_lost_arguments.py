"""llama.cpp's Responses API streams a call without an item id, and Pydantic AI then drops its arguments."""

import pytest
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.wrapper import WrapperModel

from tests.integration.conversations import real_clients
from tests.support.clusters import within
from tests.support.strict_provider import StrictProvider
from zmqagents.conversations import Conversation, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
def ran():
    return []


@pytest.fixture
async def call(there, ran):
    """Takes a turn in which the model calls these tools."""
    provider = StrictProvider()

    async def refund(percent: int = 100) -> None:
        ran.append(percent)

    async def ring() -> None:
        ran.append("ring")

    async def discount(percent: int = 100) -> None:
        """Needs an approval."""

    async def take_turn(tools, arguments, *, api="responses", has_ids=False, wrapper=None, stream=True):
        agent = real_clients.pydantic_ai(api, provider.url, [refund, ring], discount)
        if wrapper:
            agent.model = wrapper(agent.model)
        provider.replies, provider.arguments, provider.omits_item_ids = [tools], arguments, not has_ids
        await host(there, agent, name="shop", stream=stream)
        await within((await Conversation(there, "shop", "ann").submit("Please.")).result())

    yield take_turn
    await provider.close()


@pytest.mark.parametrize(
    ("tools", "wrapper"),
    [(["ring", "refund"], None), (["discount"], None), (["refund"], WrapperModel), (["refund"], FallbackModel)],
)
async def test_turn_fails_before_any_tool_or_approval(call, ran, tools, wrapper):
    if len(tools) > 1:  # an old version raises IndexError for these calls itself
        real_clients.require_recent(real_clients.pydantic_ai)
    with pytest.raises(Exception, match=f"'{tools[-1]}' was not run.*stream=False"):
        await call(tools, {"percent": 10}, wrapper=wrapper)
    assert ran == []


@pytest.mark.parametrize("way_out", [{"stream": False}, {"api": "completions"}])
async def test_each_way_out_delivers_the_arguments(call, ran, way_out):
    await call(["refund"], {"percent": 10}, **way_out)
    assert ran == [10]


async def test_tool_without_parameters_runs(call, ran):
    await call(["ring"], {})
    assert ran == ["ring"]


@pytest.mark.parametrize("api", ["completions", "responses"])
async def test_defaults_apply_if_the_model_has_passed_nothing(call, ran, api):
    await call(["refund"], {}, api=api, has_ids=True)
    assert ran == [100]
