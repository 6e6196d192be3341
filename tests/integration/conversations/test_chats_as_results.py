"""A tool may return a chat in OpenAI's types that a step has given it. The model reads all of it.

One that the tool builds itself has pydantic's iterators, which each framework also loses without a host.
"""

import pytest

from tests.integration.conversations import real_clients
from tests.support.library_values import OpenAIPrompt, chat
from tests.support.strict_provider import StrictProvider
from zmqagents import step
from zmqagents.conversations import Conversation, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def look_up() -> OpenAIPrompt:
    """Returns an earlier chat."""
    return await step("load", chat)


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")  # of a list in place of its iterator
@pytest.mark.parametrize("build", list(real_clients.APIS))
async def test_model_reads_the_chat_before_and_after_a_replay(there, build):
    provider = StrictProvider()
    try:
        shop = real_clients.Shop(Conversation(there, "shop", "ann"), provider)
        await host(there, lambda: build("completions", provider.url, [look_up], shop.tools()[1]), name="shop")
        turn = await shop.fail(["look_up"])
        await turn.retry()
        await turn.result()
    finally:
        await provider.close()
    assert ["Refund my order." in prompt for prompt in provider.prompts] == [False, True, True]
