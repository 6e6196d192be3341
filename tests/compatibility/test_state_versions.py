"""Earlier releases open a state that has a version, and exports preserve the version."""

import json

import pytest
from autogen_core import AgentId, RoutedAgent

from tests.compatibility.releases import run_python
from tests.support.clusters import within
from tests.support.commands import run
from zmqagents import StateVersionError, persistent

pytestmark = pytest.mark.integration

STATES = {"full": {"items": ["tea"], "currency": "EUR"}, "empty": {}}

READER = """
import asyncio, json, sys, zmqagents
from autogen_core import AgentId, RoutedAgent
from zmqagents import ZmqAgentRuntime

class Box(RoutedAgent):
    async def save_state(self): return self.state
    async def load_state(self, state): self.state = state

if hasattr(zmqagents, "StateVersionError"):  # releases before 0.3.0 ignore versions
    Box = zmqagents.persistent(version=2)(Box)

async def main():
    async with ZmqAgentRuntime(cluster=sys.argv[1], state=sys.argv[2], discovery="none", listen="loopback") as runtime:
        await Box.register(runtime, "box", lambda: Box("box"))
        print(json.dumps({key: await runtime.agent_save_state(AgentId("box", key)) for key in sys.argv[3:]}))

asyncio.run(main())
"""


class Box(RoutedAgent):
    def __init__(self):
        super().__init__("Holds any state")

    async def save_state(self):
        return self.state

    async def load_state(self, state):
        self.state = state


@pytest.fixture
async def url(cluster, tmp_path):
    url = f"sqlite://{tmp_path}/state.db"
    runtime = await cluster.host(persistent(version=2)(type("Box", (Box,), {})), state=url)
    for key, state in STATES.items():
        await within(runtime.agent_load_state(AgentId("box", key), state))
    await runtime.close()
    return url


async def test_earlier_release_loads_a_versioned_state_as_it_was_saved(cluster, url, earlier):
    assert json.loads(run_python(earlier, "-c", READER, cluster.name, url, *STATES)) == STATES


async def test_export_and_import_preserve_the_version(cluster, url, tmp_path):
    copy = f"sqlite://{tmp_path}/copy.db"
    export = await run("state", "export", "--state", url)
    assert (await run("state", "import", "-", "--state", copy, text=export.stdout)).status == 0
    runtime = await cluster.host(Box, state=copy)

    for key in STATES:
        with pytest.raises(StateVersionError, match="has version 2"):
            await within(runtime.agent_save_state(AgentId("box", key)))
