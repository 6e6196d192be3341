"""The peer states that ``peers()`` reports."""

from __future__ import annotations

import logging

import pytest

from tests.support.clusters import eventually, joined_peers, node_of
from tests.twins.clock import wall_s
from tests.unit.runtime.wired import WiredCluster
from zmqagents import ZmqAgentRuntime


def states(runtime: ZmqAgentRuntime) -> dict[str, str]:
    return {peer.instance_id: peer.state for peer in runtime.peers()}


async def test_peer_is_unreachable_while_only_another_node_is_connected_and_then_recovers(
    wired: WiredCluster,
) -> None:
    a, b, c = [await wired.host(instance_id=name) for name in "abc"]
    await eventually(lambda: states(a) == {"b": "up", "c": "up"} and joined_peers(b) == joined_peers(c) == 2)
    wired.hub.cut(node_of(a).node_id, node_of(b).node_id)
    await eventually(lambda: states(a)["b"] == states(b)["a"] == "unreachable")
    assert states(a)["c"] == states(b)["c"] == states(c)["a"] == states(c)["b"] == "up"
    wired.hub.heal(node_of(a).node_id, node_of(b).node_id)
    await eventually(lambda: states(a)["b"] == states(b)["a"] == "up")


async def test_restart_with_the_instance_id_of_a_live_process_logs_a_warning(
    wired: WiredCluster, caplog: pytest.LogCaptureFixture
) -> None:
    watcher = await wired.host(instance_id="watcher")
    first = await wired.host(instance_id="twin")
    await eventually(lambda: joined_peers(watcher) == 1 and wall_s() * 1_000 > node_of(first).record.started_ms + 1)
    with caplog.at_level(logging.WARNING, "zmqagents"):
        second = await wired.host(instance_id="twin")
        await eventually(lambda: [peer.instance_id for peer in watcher.peers()] == ["twin", "twin"])
    assert "give each process an instance_id of its own" in caplog.text
    assert node_of(second).record.started_ms > 0
