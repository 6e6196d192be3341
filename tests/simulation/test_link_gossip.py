"""Members whose PUB can't be reached: containers with a mapped port, and VMs with one open port (SPEC.md 6.3)."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.network import Network
from tests.simulation.process import FEATURES, FEWER_FEATURES, Process, converged
from zmqagents.protocol.liveness.failure_detector import MemberState

PORTS = ["mapped", "firewalled"]


def server(network, name, port, **options):
    if port == "firewalled":
        network.firewall(f"gossip://{name}")
    process = Process(network, name, has_mapped_port=port == "mapped", joining=True, **options)
    process.seed("first")
    return process


def laptop_with_seed(port, features=FEATURES):
    network = Network()
    network.hide("laptop")
    first, laptop = server(network, "first", port, features=features), Process(network, "laptop")
    laptop.seed("first")
    network.run(10.0)
    return network, first, laptop


@pytest.mark.parametrize("port", PORTS)
def test_laptop_learns_of_a_later_member_as_it_becomes_active(port):
    network, _, laptop = laptop_with_seed(port)
    second = server(network, "second", port)
    network.run_until(lambda: second.is_active)
    network.run_until(lambda: laptop.knows(second), within_s=0.05)


@pytest.mark.parametrize("port", PORTS)
def test_laptop_hears_changes_and_the_death_of_a_later_member(port):
    network, first, laptop = laptop_with_seed(port)
    second = server(network, "second", port)
    network.run(5.0)
    second.change_record(["painter"])
    network.run_until(lambda: laptop.knows(second), within_s=0.05)
    second.kill()
    network.run_until(lambda: converged([first, laptop]), within_s=2.5)


@pytest.mark.parametrize("port", PORTS)
def test_laptop_learns_of_a_later_member_through_a_seed_without_link_gossip(port):
    network, first, laptop = laptop_with_seed(port, FEWER_FEATURES)
    second = server(network, "second", port, features=FEWER_FEATURES)
    network.run_until(lambda: second.is_active and laptop.knows(second), within_s=3.0)
    assert not first.strays


def test_gossip_on_the_link_resumes_after_a_reset():
    network, first, laptop = laptop_with_seed("mapped")
    network.cut("first", "laptop")
    network.run_until(lambda: laptop.lost(first))
    network.mend("first", "laptop")
    network.run_until(lambda: converged([first, laptop]), within_s=20.0)
    second = server(network, "second", "mapped")
    network.run_until(lambda: second.is_active and laptop.knows(second), within_s=1.0)


def test_blocked_member_without_a_gossip_port_looks_busy():
    network, first, laptop = laptop_with_seed("mapped")
    first.freeze(10.0)
    network.run(5.0)
    assert laptop.node.reach_of(first.node_id, laptop.now_s).standing == MemberState.BUSY.value


def test_gossip_on_the_link_ends_once_the_pub_is_heard():
    network, first, laptop = laptop_with_seed("firewalled")
    assert laptop.node_id in first.node._state.listeners
    network._firewalled.clear()
    network.run_until(lambda: laptop.node_id not in first.node._state.listeners, within_s=5.0)


@pytest.mark.soak
@pytest.mark.parametrize("port", ["open", "mapped"])
def test_laptop_that_can_dial_only_its_seed_follows_100_members_at_a_small_cost(port):
    network = Network()
    members = [server(network, "first", "mapped")]
    for number in range(99):
        members.append(server(network, f"member-{number}x", port))
        network.part("laptop", members[-1].place, refuses=False)
        network.run(0.05)
    network.hide("laptop")
    laptop = Process(network, "laptop")
    laptop.seed("first")
    network.run(10.0)
    network.run_until(lambda: converged([laptop, *members]))
    members[50].change_record(["painter"])
    network.run_until(lambda: laptop.knows(members[50]), within_s=1.0)
    network.run(2.0)
    received = count_received_bytes([laptop, *members])
    network.run(10.0)
    assert received.pop("first") / 10.0 < 100 * len(members), "bytes a second at the seed, which all have dialled"
    assert max(received.values()) / 10.0 < 3_000


def count_received_bytes(processes):
    received = Counter()

    def counting(process, receive):
        def count(path, parts):
            received[process.name] += sum(map(len, parts))
            receive(path, parts)

        return count

    for process in processes:
        process.receive = counting(process, process.receive)
    return received
