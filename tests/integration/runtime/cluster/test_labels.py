"""Process names: generated ones are unique, and a given one identifies a process across restarts."""

from __future__ import annotations

import asyncio
import logging
import signal

import pytest

from tests.support.agents import Echo, agent
from tests.support.clusters import Cluster, eventually, joined_peers, node_of, within
from tests.support.messages import Text
from tests.support.processes import Launch

pytestmark = pytest.mark.integration


async def test_runtimes_of_one_process_live_side_by_side(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    host = await cluster.host(Echo, instance_id="")
    await asyncio.sleep(0.002)  # a later start is told by its milliseconds
    caller = await cluster.host(instance_id="")
    await eventually(lambda: joined_peers(host) == joined_peers(caller) == 1)
    assert await within(caller.send_message(Text("hi"), agent("echo"))) == Text("hi")
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


async def test_process_restarted_with_the_same_name_supersedes_its_previous_incarnation_at_once(
    cluster: Cluster, launch: Launch, caplog: pytest.LogCaptureFixture
) -> None:
    watcher = await cluster.host(discovery="mdns")
    old = await launch("member", cluster=cluster.name, instance_id="shop")
    await old.report("started")
    await eventually(lambda: joined_peers(watcher) == 1)
    old.signal(signal.SIGSTOP)  # dead, for all that others can see in the next seconds
    new = await cluster.host(discovery="mdns", instance_id="shop", join_timeout_s=0.1)
    await eventually(lambda: "takes the place of" in caplog.text)
    assert [peer.node_id for peer in watcher.peers()] == [node_of(new).node_id.hex()]
