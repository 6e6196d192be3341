"""Beyond a handful of members, nodes dial few and close idle connections (SPEC.md sections 6.3 and 6.4)."""

from itertools import permutations

import pytest
from msgspec.structs import replace

from tests.simulation.network import Network
from tests.simulation.process import Process, converged, start
from tests.simulation.test_redundant import KILL_KNOWN_S, answered, data
from tests.unit.protocol.builders import node_id
from zmqagents.protocol.connections import idle
from zmqagents.protocol.members.overlay import CLIQUE_MAX
from zmqagents.protocol.wire import frames as f

NAMES = "abcdefghijkl"
CLOSED_S = 2 * idle.UNUSED_AFTER_S + 2


@pytest.fixture
def network():
    return Network()


@pytest.fixture
def members(network, monkeypatch):
    monkeypatch.setattr(idle, "IDLE_AFTER_S", idle.UNUSED_AFTER_S)
    return start(network, *NAMES)


def count(network):
    return sum(one.open and one.dial.kind == "data" for one in network.connections)


def is_undisturbed(processes):
    return converged(processes) and not any(
        one.node.counters.resets or one.node.counters.invalid_messages for one in processes
    )


@pytest.mark.parametrize("by_seeds", [False, True])
def test_newcomer_dials_few_and_is_known_to_all(network, members, by_seeds):
    new = Process(network, "new", joining=True)
    for member in members:
        new.seed(member.name) if by_seeds else new.sight(member)
    network.run_until(lambda: new.is_active and converged([new, *members]), within_s=0.3)
    network.run(3.0)
    assert len(new.node._dialling.data) <= CLIQUE_MAX


def test_newcomer_waits_for_the_only_real_node_among_many_discovered_peers(network):
    real, new = Process(network, "real"), Process(network, "new", joining=True)
    for number in range(40):
        new.node.peer_discovered((f"data://{number}",), node_id(number), new.now_s)
    new.sight(real)
    network.run_until(lambda: new.is_active, within_s=1.5)
    assert new.knows(real)


def test_node_that_never_joins_is_dialled_with_backoff(network):
    own, dials = Process(network, "own"), 0
    for _ in range(30):
        own.node.peer_discovered(("data://nobody",), node_id("nobody"), own.now_s)
        dials += len(own.node._dialling.data)
        network.run(12.0)
    assert dials == 7


def test_idle_connections_close_and_reopen_for_the_next_call(network, members):
    for _ in range(2):
        network.run(CLOSED_S)
        assert count(network) <= 3 * len(members)
        assert answered(network, *permutations(members, 2))
    assert is_undisturbed(members)


def test_calls_that_race_with_closing_are_answered(network, members, monkeypatch):
    monkeypatch.setattr(idle, "IDLE_AFTER_S", 0.25)
    monkeypatch.setattr(idle, "UNUSED_AFTER_S", 0.25)
    calls = []
    for _ in range(1_000):
        one, other = network.random.sample(members, 2)
        calls.append(one.call(other))
        network.run(0.011)
    network.run(1.0)
    assert all(isinstance(call.outcome, f.Reply) for call in calls)
    assert is_undisturbed(members)


def test_connections_stay_for_slow_calls_and_for_nodes_without_the_feature(network, members):
    old, slow, *others = members
    old.node.publish_record(replace(old.node.record, features=frozenset()))
    old.node._lost.idle.tick = lambda now_s: None
    slow.handler_s = None
    for other in others:
        other.call(old)
        other.call(slow)
    network.run(CLOSED_S)
    assert all(data(network, other, old) and data(network, other, slow) for other in others)


def test_member_that_cannot_be_dialled_stays_reachable_for_all(network, members):
    network.run(CLOSED_S)
    network.hide("hidden")
    hidden = Process(network, "hidden", types=["worker"], joining=True)
    hidden.sight(*members)
    network.run(2 * CLOSED_S)
    assert answered(network, *((member, hidden) for member in members))
    assert is_undisturbed([hidden, *members])


def test_failure_detection_works_without_the_idle_connections(network, members):
    network.run(CLOSED_S)
    killed, *others = members
    killed.kill()
    network.run_until(lambda: all(other.lost(killed) for other in others), within_s=KILL_KNOWN_S)
    network.cut("k", "l")
    network.run(6.0)
    assert not any(one.lost(other) for one, other in permutations(others, 2))
