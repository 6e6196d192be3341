"""An upgrade from a release and a rollback, while clients of both versions send all kinds of durable work."""

import asyncio

import pytest
from autogen_core import AgentId

from tests.compatibility.office import clerk, tasks_done
from tests.compatibility.releases import each_release
from tests.support.clusters import within
from tests.support.processes import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ENGINES = ["sqlite", *(pytest.param(engine, marks=pytest.mark.soak) for engine in ("redis", "postgresql"))]


@pytest.fixture(scope="module", params=each_release("0.2.0", always_first=False))
def package(request, package_of):
    return package_of(request.param)


async def all_reminders_run(runtime, agent, names):
    while not set(names) <= set(await tasks_done(runtime, agent, len(names))):  # noqa: ASYNC110
        await asyncio.sleep(0.02)


@pytest.mark.parametrize("engine_url", ENGINES, indirect=True)
async def test_accepted_work_has_one_effect_through_upgrade_and_rollback(cluster, launch, package, engine_url):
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

    hosts = await asyncio.gather(*(start(package, state=engine_url) for _ in range(2)))
    clients = await asyncio.gather(start(package, client="old"), start(ROOT, client="new"))
    await replace(await replace(hosts, ROOT), package)

    for sent in await asyncio.gather(*(client.ask("finish") for client in clients)):
        assert sent["turns"] > 0
        assert sent["tasks"]
        for key, names in sent["tasks"].items():
            for agent in (clerk(key), AgentId("auditor", key)):
                assert sorted(await within(tasks_done(observer, agent, len(names)))) == sorted(names), agent
            # Setting a reminder again, after its host was killed, may deliver it twice.
            await within(all_reminders_run(observer, clerk(f"{key}-reminded"), names))
