"""States with a version, of which one is empty."""

import pytest
from autogen_core import AgentId, RoutedAgent

from zmqagents import StateVersionError, persistent

RELEASES = ("0.3.0",)

STATES = {AgentId("box", "full"): {"items": ["tea"], "currency": "EUR"}, AgentId("box", "empty"): {}}


class Box(RoutedAgent):
    def __init__(self):
        super().__init__("Holds any state")

    async def save_state(self):
        return self.state

    async def load_state(self, state):
        self.state = state


@persistent(version=2)
class SecondBox(Box):
    pass


async def start(scene, cls):
    runtime = scene.runtime()
    await cls.register(runtime, "box", cls)
    await runtime.start()
    return runtime


async def begin(scene):
    runtime = await start(scene, SecondBox)
    for box, state in STATES.items():
        await runtime.agent_load_state(box, state)


async def finish(scene):
    outdated = await start(scene, Box)
    for box in STATES:
        with pytest.raises(StateVersionError, match="has version 2"):
            await outdated.agent_save_state(box)
    await outdated.stop()

    runtime = await start(scene, SecondBox)
    assert {box: await runtime.agent_save_state(box) for box in STATES} == STATES
