"""Release 0.9.0 decodes no attached text, and must still continue a conversation that has some."""

import pytest

from tests.support.strict_provider import ANSWER
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]

PROGRAM = """
import asyncio, sys
from tests.integration.conversations import real_clients
from tests.support.strict_provider import StrictProvider
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, File, host

async def main(store, *texts):
    provider = StrictProvider()
    async with ZmqAgentRuntime(state=store, discovery="none", listen="loopback") as runtime:
        agent = real_clients.pydantic_ai("completions", provider.url, *real_clients.Shop(None, provider).tools())
        await host(runtime, agent, name="shop")
        files = [File("text/csv", text.encode("utf-16"), name="prices.csv") for text in texts]
        response = await Conversation(runtime, "shop", "ann").send("Add.", files=files)
        print(response.text, "tea;3" in provider.prompts[0])
    await provider.close()

asyncio.run(main(*sys.argv[1:]))
"""


def test_pydantic_ai_of_0_9_0_reads_a_utf_16_file_of_an_earlier_turn(python, tmp_path):
    store = f"sqlite:///{tmp_path}/state.db"
    assert python(__version__, "-c", PROGRAM, store, "tea;3").split() == [ANSWER, "True"]
    assert python("0.9.0", "-c", PROGRAM, store).split() == [ANSWER, "True"]
