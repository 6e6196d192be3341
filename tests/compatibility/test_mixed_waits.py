"""Waiting jobs move between hosts of the previous release and of this code, with clients of both."""

import asyncio
from functools import partial

import pytest

from tests.compatibility import claims
from tests.support.clusters import eventually, within
from tests.support.effort import soak
from tests.support.processes import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.slow]

BATCHES = ["old-1-", "old-2-", "old-3-"]


@pytest.mark.parametrize("engine_url", ["sqlite", *soak("redis", "postgresql")], indirect=True)
async def test_waiting_jobs_finish_in_a_mixed_cluster(start_runtime, start_member, previous, engine_url, tmp_path):
    log = tmp_path / "log"
    client = await start_runtime()
    start = partial(start_member, "adjuster", log=str(log))

    async def hosts_of(prefixes):
        """The hosts that ran the last attempts of these batches."""
        jobs = [claims.job_of(client, prefix + workflow) for prefix in prefixes for workflow in claims.OUTCOMES]
        return {(await job.status()).host for job in jobs}

    old, old_client = await asyncio.gather(start(previous, state=engine_url, instance_id="old"), start(previous))
    await within(client.wait_for_agents("adjuster"))
    for prefix in [*BATCHES, "upgraded-"]:
        await old_client.ask("leave_waiting", prefix=prefix)

    # Agents in memory would stay on their host. After its restart, they are spread over both releases.
    await old.stop()
    old, _ = await asyncio.gather(
        start(previous, state=engine_url, instance_id="old"), start(ROOT, state=engine_url, instance_id="new")
    )
    await within(client.wait_for_agents("adjuster", count=2))
    await old_client.ask("finish_waiting", prefix=BATCHES[0])
    for prefix in BATCHES[1:]:
        await within(claims.finish_waiting(client, log, prefix))
    assert await hosts_of(BATCHES) == {"old", "new"}

    # The old host crashes with waiting jobs from before and after the new one joined.
    await within(claims.leave_waiting(client, "mixed-"))
    await old.end()
    await eventually(lambda: "old" not in [peer.instance_id for peer in client.peers()])
    await within(claims.finish_waiting(client, log, "upgraded-"))
    await old_client.ask("finish_waiting", prefix="mixed-")
