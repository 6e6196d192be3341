"""A node with many subscriptions gossips only changes; a peer that misses one is sent the whole record."""

from __future__ import annotations

from collections.abc import Mapping

import pytest
from msgspec.structs import replace

from tests.simulation.network import Network
from tests.simulation.process import Process, converged
from tests.unit.protocol.builders import EXACT
from zmqagents.protocol.wire.record_pages import changed, paged
from zmqagents.protocol.wire.records import SubscriptionEntry


def publish(process: Process, subscriptions: Mapping[str, SubscriptionEntry]) -> None:
    process.do(lambda: process.node.publish_record(replace(process.node.record, subscriptions=subscriptions)))


@pytest.mark.parametrize("gossip_loss", [0.0, 0.5])
def test_every_node_eventually_knows_every_subscription(gossip_loss: float) -> None:
    network = Network(gossip_loss=gossip_loss)
    many = [(EXACT, f"topic-{number}", "worker") for number in range(100)]
    a, *others = [Process(network, name, subscriptions=many if name == "a" else ()) for name in "abcd"]
    for other in others:
        other.seed("a")
    network.run_until(lambda: converged([a, *others]))

    for number in range(40):
        entries = changed(
            paged(a.node.record.subscriptions), f"new-{number}", SubscriptionEntry(EXACT, "new", "worker")
        )
        publish(a, changed(entries, f"s{number}", None))
        network.run(0.1)
    network.run_until(lambda: converged([a, *others]))

    assert len(a.node.record.subscriptions) == 100
    assert [other.node.membership.get(a.node_id) for other in others] == [a.node.record] * 3
    assert all(other.node.directory.agent_types("new") == ("worker",) for other in others)
