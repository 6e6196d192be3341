"""The previous release and this code read each other's headers, padded or not, through a sealed forwarder."""

import pytest

from tests.support.clusters import within
from tests.support.forwarders import new_lab
from tests.support.unreachable import dead_end
from tests.unit.runtime.durable.speakers import Speaker
from zmqagents.keys import forwarder_key

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_previous_release_follows_our_jobs_through_a_sealed_forwarder(
    cluster, cluster_key, start_runtime, start_member, previous, tmp_path
):
    async with new_lab() as lab:
        own_key = forwarder_key(cluster_key, cluster.name)
        forwarder = await lab.forwarder(cluster=cluster.name, cluster_key=own_key, drain_s=0)
        url = forwarder.endpoints[0].replace("tcp", "sealed")
        with dead_end() as nowhere:
            behind_nat = {"seeds": [], "broker_url": url, "advertise": nowhere}
            worker = await start_runtime(Speaker, state=f"sqlite:///{tmp_path}/state.db", **behind_nat)
            reader = await start_member("speaker", previous, **behind_nat)
            assert await reader.ask("read", tokens=8, streams=3) == [list(range(8))] * 3
            assert [(peer.path, peer.forwarder) for peer in worker.peers()] == [("forwarded", url)]
            await within(worker.stop())
