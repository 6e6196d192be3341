"""A conversation of ``RemoteAgent`` with an agent of AgentChat. Release 0.1.0 has stored only that agent's state."""

from tests.conformance.speakers import Thinker
from zmqagents import agentchat

RELEASES = ("0.1.0",)


async def take_turn(scene):
    """Returns the response of an agent that counts its turns."""
    async with scene.runtime() as runtime:
        await agentchat.host(runtime, Thinker("thinker"))
        result = await agentchat.RemoteAgent(runtime, "thinker", conversation="ann").run(task="go")
    return result.messages[-1].content


async def begin(scene):
    assert await take_turn(scene) == "thinker 1"


async def finish(scene):
    assert await take_turn(scene) == "thinker 2"
