"""Reminders and jobs while hosts of release 0.1.0 come and go."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import eventually, joined_peers, within
from tests.support.messages import Text
from zmqagents import StateError
from zmqagents.state import open_store

pytestmark = pytest.mark.integration

AGENTS = [AgentId("counted", str(number)) for number in range(24)]


async def stored_as(url, rows, records):
    store = open_store(url)
    try:
        while (  # noqa: ASYNC110 - a store has no notifications
            len(await store.rows("@reminder/", "", 99)),
            len(await store.list_records("message/", "", 99)),
        ) != (rows, records):
            await asyncio.sleep(0.05)
    finally:
        await store.close()


async def test_reminders_follow_an_upgrade_and_a_rollback(cluster, launch, source_of, tmp_path):
    url, seen, earlier = f"sqlite://{tmp_path}/shop.db", [], source_of("0.1.0")

    class Counted(RoutedAgent):
        def __init__(self):
            super().__init__("Like the agent of reporting_each")

        @rpc
        async def on_text(self, message: Text, ctx: MessageContext) -> None:
            seen.append(message.content)

    async def start_old():
        old = await launch("reporting_each", source=earlier, cluster=cluster.name, seeds=cluster.endpoints(), state=url)
        await old.report("started")
        return old

    caller = await cluster.host()
    old = await start_old()
    for agent in AGENTS:
        await caller.get(agent, lazy=False)
        await caller.remind(agent, Text("weekly"), in_s=3600, every_s=60, name="weekly")
    new = await cluster.host(Counted, state=url)
    await caller.wait_for_agents("counted", 2)
    for agent in AGENTS:  # all live in the old process, and some have their home in the new one
        await caller.remind(agent, Text(agent.key))
        with pytest.raises(StateError, match="can't run jobs"):
            await caller.submit(Text("job"), agent)
    assert {one["value"] for one in await old.all_reports("ran", len(AGENTS))} == {agent.key for agent in AGENTS}

    await old.stop()
    await within(stored_as(url, 0, len(AGENTS)))
    await caller.submit(Text("job"), AGENTS[0])
    await eventually(lambda: seen == ["job"])

    await start_old()
    await within(stored_as(url, len(AGENTS), 1))
    await new.stop()
    await eventually(lambda: joined_peers(caller) == 1)
    await caller.forget(AGENTS[0])
    assert [len(await caller.reminders(agent)) for agent in AGENTS] == [0] + [1] * (len(AGENTS) - 1)
