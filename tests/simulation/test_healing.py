"""Clusters reunite after long outages, and members follow each other to new addresses (SPEC.md section 6.4)."""

import pytest
from msgspec.structs import replace

from tests.simulation.network import Network
from tests.simulation.process import converged, start
from tests.simulation.test_redundant import answered
from zmqagents.protocol.members.membership import TOMBSTONE_LIFE_S
from zmqagents.protocol.wire import frames as f


def move(network, process):
    """Its connections break, and it listens elsewhere."""
    network.disconnect(process)
    process.endpoint, process.gossip_endpoint = f"data://{process.name}2", f"gossip://{process.name}2"
    network.listeners.update({process.endpoint: process, process.gossip_endpoint: process})
    record = replace(process.node.record, endpoints=(process.endpoint,), gossip_endpoints=(process.gossip_endpoint,))
    process.do(lambda: process.node.publish_record(record))


@pytest.mark.parametrize("outage_s", [TOMBSTONE_LIFE_S + 5, TOMBSTONE_LIFE_S + 130])
def test_cluster_reunites_without_discovery_after_its_tombstones_have_expired(outage_s):
    network = Network()
    a, b = start(network, "a", "b")
    network.cut("a", "b")
    network.run(outage_s)
    assert not a.knows(b)
    assert not a.node.membership.has_tombstone(b.node_id)
    network.calm()
    network.run_until(lambda: converged([a, b]), within_s=30.0)
    assert answered(network, (a, b), (b, a))


def test_slow_call_survives_an_address_change_at_both_ends():
    network = Network()
    a, b = start(network, "a", "b", handler_s=20.0)
    call = a.call(b)
    network.run(1.0)
    move(network, a)
    move(network, b)
    a.sight(b)
    network.run_until(lambda: call.outcome is not None, within_s=60.0)
    assert isinstance(call.outcome, f.Reply)
    assert converged([a, b])


def test_stale_discovery_of_a_member_is_harmless():
    network = Network()
    a, b = start(network, "a", "b")
    a.do(lambda: a.node.peer_discovered(("data://elsewhere",), b.node_id, a.now_s))
    network.run(10.0)
    assert not a.lost(b)
    assert a.node.counters.resets == 0
    assert not a.node._dialling.data.at("data://elsewhere")
