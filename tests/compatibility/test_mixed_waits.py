"""Waiting jobs move between hosts of a release and of this tree, with clients of both."""

import asyncio

import pytest

from tests.compatibility import claims
from tests.compatibility.releases import each_release
from tests.support.clusters import eventually, within
from tests.support.processes import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ENGINES = ["sqlite", *(pytest.param(engine, marks=pytest.mark.soak) for engine in ("redis", "postgresql"))]
BATCHES = ["old-1-", "old-2-", "old-3-"]


@pytest.fixture(scope="module", params=each_release("0.3.0", always_first=False))
def package(request, package_of):
    return package_of(request.param)


@pytest.mark.parametrize("engine_url", ENGINES, indirect=True)
async def test_waiting_jobs_finish_in_a_mixed_cluster(cluster, launch, package, engine_url, tmp_path):
    log = tmp_path / "log"
    client = await cluster.host()

    async def start(source, **settings):
        place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
        member = await launch("adjuster", source=source, log=str(log), **place, **settings)
        await member.report("started")
        return member

    async def hosts_of(prefixes):
        """The hosts that ran the last attempts of these batches."""
        jobs = [claims.job_of(client, prefix + workflow) for prefix in prefixes for workflow in claims.OUTCOMES]
        return {(await job.status()).host for job in jobs}

    old, old_client = await asyncio.gather(start(package, state=engine_url, instance_id="old"), start(package))
    await within(client.wait_for_agents("adjuster"))
    for prefix in [*BATCHES, "upgraded-"]:
        await old_client.ask("leave_waiting", prefix=prefix)

    # Agents in memory would stay on their host. After its restart, they are spread over both releases.
    await old.stop()
    old, _ = await asyncio.gather(
        start(package, state=engine_url, instance_id="old"), start(ROOT, state=engine_url, instance_id="new")
    )
    await within(client.wait_for_agents("adjuster", count=2))
    await old_client.ask("finish_waiting", prefix=BATCHES[0])
    for prefix in BATCHES[1:]:
        await within(claims.finish_waiting(client, log, prefix))
    assert await hosts_of(BATCHES) == {"old", "new"}

    # The release's host crashes with waiting jobs from before and after the new one joined.
    await within(claims.leave_waiting(client, "mixed-"))
    await old.end()
    await eventually(lambda: "old" not in [peer.instance_id for peer in client.peers()])
    await within(claims.finish_waiting(client, log, "upgraded-"))
    await old_client.ask("finish_waiting", prefix="mixed-")
