"""An upgrade from release 0.2.0 and a rollback, while clients of both versions send jobs, events and turns."""

import asyncio

import pytest
from autogen_core import AgentId

from tests.compatibility.office import tasks_done
from tests.integration.clusters import within
from tests.integration.processes import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ENGINES = ["sqlite", *(pytest.param(engine, marks=pytest.mark.soak) for engine in ("redis", "postgresql"))]


@pytest.mark.parametrize("engine_url", ENGINES, indirect=True)
async def test_accepted_work_has_one_effect_through_upgrade_and_rollback(cluster, launch, package_0_2_0, engine_url):
    observer = await cluster.host()

    async def start(source, **settings):
        place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
        member = await launch("office_member", source=source, **place, **settings)
        await member.report("started")
        return member

    async def replace(hosts, source):
        """One host stops gracefully, and the other crashes."""
        first = await start(source, state=engine_url)
        await hosts[0].stop()
        second = await start(source, state=engine_url)
        await hosts[1].end()
        return first, second

    hosts = await asyncio.gather(*(start(package_0_2_0, state=engine_url) for _ in range(2)))
    clients = await asyncio.gather(start(package_0_2_0, client="old"), start(ROOT, client="new"))
    await replace(await replace(hosts, ROOT), package_0_2_0)

    for sent in await asyncio.gather(*(client.ask("finish") for client in clients)):
        assert sent["turns"] > 0
        assert sent["tasks"]
        for key, names in sent["tasks"].items():
            for agent_type in ("clerk", "auditor"):
                done = await within(tasks_done(observer, AgentId(agent_type, key), len(names)))
                assert sorted(done) == sorted(names), f"{agent_type}/{key}"
