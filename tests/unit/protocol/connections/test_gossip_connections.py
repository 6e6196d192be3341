"""Which gossip endpoint a node subscribes to for each member."""

from __future__ import annotations

import pytest

from tests.unit.protocol.builders import make_record, node_id
from zmqagents.protocol.connections.gossip_connections import GossipConnections
from zmqagents.protocol.effects import Subscribe, Unsubscribe
from zmqagents.protocol.liveness.dial import Dial
from zmqagents.protocol.liveness.evidence import NEVER_UP_AFTER_S, is_out_of_reach
from zmqagents.protocol.members.overlay import CLIQUE_MAX
from zmqagents.protocol.state import NodeLimits, NodeState
from zmqagents.protocol.wire.ids import NodeId

NOW_S = 100.0
A, B = node_id("a"), node_id("b")


class Bench:
    """The gossip connections of one node."""

    def __init__(self) -> None:
        self.state = NodeState(make_record("own"), NodeLimits(), NOW_S)
        self.gossip = GossipConnections(self.state)

    def want(self, name: str, *endpoints: str) -> list[object]:
        """Listen to the member there; returns what is done for it."""
        self.gossip.subscribe(make_record(name, gossip_endpoints=endpoints), NOW_S)
        return self.done()

    def drop(self, node: NodeId) -> list[object]:
        self.gossip.unsubscribe(node)
        return self.done()

    def done(self) -> list[object]:
        effects: list[object] = [*self.state.effects]
        self.state.effects.clear()
        return effects

    def owners(self, endpoint: str) -> list[NodeId]:
        return [node for node, _ in self.gossip.at(endpoint)]

    def dial(self, node: NodeId) -> Dial:
        dial = self.gossip.dial_to(node)
        assert dial is not None
        return dial


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_member_is_listened_to_at_its_first_endpoint(bench: Bench) -> None:
    assert bench.want("a", "x", "y") == [Subscribe("x")]
    assert bench.owners("x") == [A]
    assert bench.want("a", "x", "y") == []


def test_changed_endpoints_are_dialled_instead_of_the_old_ones(bench: Bench) -> None:
    bench.want("a", "x")
    assert bench.want("a", "y") == [Unsubscribe("x"), Subscribe("y")]
    assert (bench.owners("x"), bench.owners("y")) == ([], [A])


def test_member_without_endpoints_is_not_listened_to(bench: Bench) -> None:
    bench.want("a", "x")
    assert bench.want("a") == [Unsubscribe("x")]
    assert bench.gossip.dial_to(A) is None


def test_refused_endpoint_falls_back_to_the_next(bench: Bench) -> None:
    bench.want("a", "x", "y")
    bench.gossip.refused(A, NOW_S)
    assert bench.done() == [Unsubscribe("x"), Subscribe("y")]
    assert (bench.owners("x"), bench.owners("y")) == ([], [A])
    bench.gossip.refused(A, NOW_S)
    assert bench.done() == []


def test_member_that_is_gone_is_not_listened_to_any_more(bench: Bench) -> None:
    bench.want("a", "x")
    bench.want("b", "y")
    assert bench.drop(A) == [Unsubscribe("x")]
    assert bench.drop(A) == []
    assert bench.gossip.nodes() == [B]
    assert bench.owners("x") == []


class TestSharedEndpoint:
    """One of two members has died and the other has taken its port; which is which shows."""

    @pytest.fixture
    def bench(self) -> Bench:
        bench = Bench()
        bench.want("a", "x")
        bench.dial(A).succeeded(0.0)
        assert bench.want("b", "x") == [], "it is connected"
        return bench

    def test_shared_connection_is_evidence_for_neither_member(self, bench: Bench) -> None:
        for member in (A, B):
            dial = bench.dial(member)
            assert (dial.up, dial.since_s) == (False, NOW_S)
            assert is_out_of_reach([dial], NOW_S, NOW_S + NEVER_UP_AFTER_S)
            assert not is_out_of_reach([dial], NOW_S + 3, NOW_S + NEVER_UP_AFTER_S), "this one is heard"

    @pytest.mark.parametrize(("dead", "alive"), [(A, B), (B, A)])
    def test_connection_is_evidence_for_the_remaining_member(self, bench: Bench, dead: NodeId, alive: NodeId) -> None:
        assert bench.drop(dead) == [], "the other is still listened to there"
        assert bench.dial(alive).up
        assert bench.drop(alive) == [Unsubscribe("x")]

    def test_both_members_are_refused_when_nobody_listens(self, bench: Bench) -> None:
        for member, dial in bench.gossip.at("x"):
            dial.lost(NOW_S)
            bench.gossip.refused(member, NOW_S)
            assert bench.dial(member).refused


def test_nothing_is_kept_of_a_shared_endpoint_once_its_members_are_gone(bench: Bench) -> None:
    bench.want("a", "x")
    bench.want("b", "x")
    bench.drop(A)
    bench.drop(B)
    assert vars(bench.gossip) == vars(GossipConnections(bench.state))


class TestPacing:
    @pytest.fixture
    def bench(self):
        """With two dials under way, and ten that wait."""
        bench = Bench()
        for number in range(CLIQUE_MAX - 1):
            assert bench.want(f"early{number}", f"early{number}") == [Subscribe(f"early{number}")]
            bench.gossip.up(bench.dial(node_id(f"early{number}")), NOW_S)
        bench.opening = [effect for number in range(12) for effect in bench.want(f"n{number}", f"n{number}")]
        return bench

    def dialled_after(self, bench, seconds):
        bench.gossip.dial_queued(NOW_S + seconds)
        return len(bench.done())

    def test_two_first_handshakes_are_under_way_at_a_time(self, bench):
        assert bench.opening == [Subscribe("n0"), Subscribe("n1")]
        assert self.dialled_after(bench, 0.01) == 0
        bench.gossip.up(bench.dial(node_id("n0")), NOW_S + 0.01)
        assert self.dialled_after(bench, 0.01) == 1

    def test_silent_members_give_up_their_turn(self, bench):
        assert [self.dialled_after(bench, seconds) for seconds in (0.9, 1.0, 1.9, 2.0)] == [0, 2, 0, 2]

    def test_turns_are_longer_after_a_slow_handshake(self, bench):
        bench.gossip.up(bench.dial(node_id("n0")), NOW_S + 0.5)
        assert [self.dialled_after(bench, seconds) for seconds in (0.5, 2.9, 3.0)] == [1, 0, 1]

    def test_waiting_member_is_wanted_but_not_judged(self, bench):
        assert node_id("n5") in bench.gossip.wanted
        assert bench.gossip.dial_to(node_id("n5")) is None

    def test_member_that_has_gone_meanwhile_is_not_dialled(self, bench):
        for number in range(2, 12):
            assert bench.drop(node_id(f"n{number}")) == []
        assert self.dialled_after(bench, 10) == 0
