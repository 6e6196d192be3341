"""Cron reminders while a host of release 0.3.0 comes and goes."""

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import eventually, joined_peers
from tests.support.messages import Text
from zmqagents.errors import UnsupportedError

pytestmark = [pytest.mark.integration, pytest.mark.slow]

AGENTS = [AgentId("counted", str(number)) for number in range(24)]
EVERY_SECOND = "* * * * * *"


async def test_host_of_0_3_0_neither_runs_nor_drops_a_cron_reminder(cluster, launch, package_0_3_0, tmp_path):
    url, seen = f"sqlite://{tmp_path}/shop.db", []

    class Counted(RoutedAgent):
        def __init__(self):
            super().__init__("Like the agent of reporting_each")

        @rpc
        async def on_text(self, message: Text, ctx: MessageContext) -> None:
            seen.append(self.id)

    caller = await cluster.host()
    new = await cluster.host(Counted, state=url)
    for agent in AGENTS:
        await caller.remind(agent, Text("tick"), cron=EVERY_SECOND, name="it")
    await new.stop()
    place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    old = await launch("reporting_each", source=package_0_3_0, state=url, **place)
    await old.log("from a newer release, and is skipped")
    with pytest.raises(UnsupportedError, match="cron= needs"):
        await caller.remind(AGENTS[0], Text("tick"), cron=EVERY_SECOND, name="other")

    await cluster.host(Counted, state=url)
    await caller.wait_for_agents("counted", 2)
    await eventually(lambda: joined_peers(caller) == 2)
    for agent in AGENTS:  # whichever release its home has
        await caller.remind(agent, Text("tick"), cron=EVERY_SECOND, name="it")
        with pytest.raises(UnsupportedError, match="cron= needs"):
            await caller.remind(agent, Text("tick"), cron=EVERY_SECOND, name="other")
        assert [one.cron for one in await caller.reminders(agent)] == [EVERY_SECOND]

    await old.end()
    seen.clear()
    await eventually(lambda: all(seen.count(agent) >= 2 for agent in AGENTS))
    assert not old._reports[1:]
