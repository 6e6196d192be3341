"""A process that outlives its event loop is not considered busy."""

from __future__ import annotations

import pytest

from tests.support.agents import agent
from tests.support.clusters import Cluster, within
from tests.support.messages import Text
from tests.support.processes import Launch
from zmqagents import PeerLost

pytestmark = [pytest.mark.integration, pytest.mark.real_start]


@pytest.mark.parametrize("how", ["run", "close", "collect"])
async def test_process_whose_event_loop_has_ended_is_gone_though_nobody_stopped_its_runtime(
    cluster: Cluster, launch: Launch, how: str
) -> None:
    caller = await cluster.host(discovery="mdns")
    host = await launch("unstopped", cluster=cluster.name, instance_id="host", how=how)
    await host.report("started")
    await within(caller.wait_for_agents("ending"))
    with pytest.raises(PeerLost, match="host"):
        await within(caller.send_message(Text("end"), agent("ending")))
    assert (await host.report("ended"))["threads"] == ["MainThread"], host.stderr
    assert caller.peers() == []
    assert host.stderr.count("The runtime host was not stopped before its event loop ended") == 1
