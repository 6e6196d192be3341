"""The status of members, including those whose only connection is the one that they dialled."""

from __future__ import annotations

import pytest

from tests.unit.protocol.builders import make_record, node_id, request
from zmqagents.protocol.connections.dialling import ConnectionManager
from zmqagents.protocol.connections.handshake import Handshaker
from zmqagents.protocol.connections.lost import LostConnections
from zmqagents.protocol.effects import CallEnded, CallFailure
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.liveness.failure_detector import STUCK_AFTER_S, MemberState
from zmqagents.protocol.state import NodeLimits, NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import decode_envelope
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import encode_record

PEER = node_id("peer")
GOSSIP = "gossip://peer"


class Bench:
    """A node with one member; its link is up over the member's own connection to our ROUTER."""

    def __init__(self) -> None:
        self.now_s = 100.0
        self.state = NodeState(make_record("own"), NodeLimits(), self.now_s)
        self.buried: list[NodeId] = []
        greeter = Handshaker(self.state)
        self.dialling = ConnectionManager(self.state, greeter)
        self.lost = LostConnections(
            self.state, greeter, self.dialling, lambda node_id, _now_s: self.buried.append(node_id)
        )
        self.detector = self.lost.detector
        self.record = make_record("peer", endpoints=("data://peer",), gossip_endpoints=(GOSSIP,))
        self.state.membership.merge(encode_record(self.record), self.now_s)
        self.lost.tick(self.now_s)

    def accept(self) -> Peer:
        peer = self.state.peer(PEER)
        peer.accepted = True
        peer.link.path_usable()
        peer.link.hello(1, 0)
        return peer

    def pings(self) -> int:
        """How many PINGs have left on the member's own connection since the last time."""
        direct, self.state.direct = self.state.direct, []
        envelopes = [decode_envelope(parts) for path, parts in direct if path == PEER]
        return sum(frame == f.Ping(0, 0) for envelope in envelopes for frame in envelope.frames)

    def pass_time(self, seconds: float, *, step_s: float = 0.05) -> None:
        for _ in range(round(seconds / step_s)):
            self.now_s += step_s
            self.lost.tick(self.now_s)

    def standing(self) -> MemberState:
        return self.detector.standing(PEER, self.now_s)


@pytest.fixture
def bench() -> Bench:
    return Bench()


class TestOwnConnectionOfThePeer:
    def test_connection_that_accepts_a_ping_proves_nothing_once_a_successful_dial_is_down(self, bench: Bench) -> None:
        bench.accept()
        bench.dialling.gossip.subscribe(bench.record, bench.now_s)
        bench.dialling.gossip_up(GOSSIP, bench.now_s)
        bench.pass_time(10.0)
        assert bench.buried == []
        bench.lost.gossip_down(GOSSIP, bench.now_s)
        bench.pass_time(4.0)
        assert PEER in bench.buried

    def test_connection_that_accepts_a_ping_is_up_without_a_response(self, bench: Bench) -> None:
        bench.accept()
        bench.dialling.gossip.subscribe(bench.record, bench.now_s)
        bench.lost.gossip_refused(GOSSIP, bench.now_s)
        bench.pass_time(60.0)
        assert bench.buried == []

    @pytest.mark.parametrize(("is_heard", "count"), [(True, 60), (False, 240)])
    def test_connection_is_tested_more_often_while_it_is_silent(self, bench, is_heard, count):
        peer = bench.accept()
        bench.dialling.gossip.subscribe(bench.record, bench.now_s)
        for _ in range(60):
            peer.heard_s = bench.now_s if is_heard else 0.0
            bench.pass_time(1.0)
        assert 0.8 * count <= bench.pings() <= count

    def test_member_is_dead_soon_after_its_connection_refuses_a_ping(self, bench: Bench) -> None:
        bench.accept()
        bench.dialling.gossip.subscribe(bench.record, bench.now_s)
        bench.lost.gossip_refused(GOSSIP, bench.now_s)
        assert bench.pings() == 1
        bench.lost.send_failed(PEER, bench.now_s)
        assert bench.state.wake_s <= bench.now_s + 0.05
        bench.pass_time(0.05)
        assert bench.buried == [PEER]

    def test_message_read_late_does_not_revive_a_dead_connection(self, bench: Bench) -> None:
        peer = bench.accept()
        bench.dialling.gossip.subscribe(bench.record, bench.now_s)
        bench.lost.gossip_refused(GOSSIP, bench.now_s)
        bench.lost.send_failed(PEER, bench.now_s)
        bench.pings()
        peer.accepted = True
        bench.pass_time(0.05)
        assert bench.pings() == 1, "it is tried again at once"
        bench.lost.send_failed(PEER, bench.now_s)
        bench.pass_time(0.1)
        assert bench.buried == [PEER]

    def test_peer_that_has_refused_us_is_sent_nothing(self, bench: Bench) -> None:
        peer = bench.state.peer(PEER)
        peer.accepted = True
        bench.dialling.gossip.subscribe(bench.record, bench.now_s)
        bench.lost.gossip_refused(GOSSIP, bench.now_s)
        assert bench.pings() == 0
        assert bench.buried == [PEER]


class TestDeathsThatOthersTellOf:
    def test_reported_death_can_be_refuted_while_our_gossip_connection_is_up(self, bench: Bench) -> None:
        bench.dialling.gossip.subscribe(bench.record, bench.now_s)
        assert not bench.detector.can_refute_death(PEER, bench.now_s)
        bench.dialling.gossip_up(GOSSIP, bench.now_s)
        assert bench.detector.can_refute_death(PEER, bench.now_s)

    def test_reported_death_of_a_member_that_dialled_us_can_be_refuted(self, bench: Bench) -> None:
        bench.accept()
        assert bench.detector.can_refute_death(PEER, bench.now_s)
        bench.pass_time(1.0)
        assert bench.buried == []

    def test_member_whose_connection_proves_to_be_gone_is_dead(self, bench: Bench) -> None:
        bench.accept()
        assert bench.detector.can_refute_death(PEER, bench.now_s)
        bench.lost.send_failed(PEER, bench.now_s)
        bench.pass_time(0.05)
        assert bench.buried == [PEER]


class TestStanding:
    def test_member_without_a_connection_is_known(self, bench: Bench) -> None:
        assert bench.standing() is MemberState.KNOWN
        bench.dialling.gossip.subscribe(bench.record, bench.now_s)
        assert bench.standing() is MemberState.KNOWN

    def test_member_that_is_silent_for_three_heartbeats_is_busy(self, bench: Bench) -> None:
        bench.dialling.gossip.subscribe(bench.record, bench.now_s)
        bench.dialling.gossip_up(GOSSIP, bench.now_s)
        bench.state.peer(PEER).heard_s = bench.now_s
        bench.pass_time(2.9)
        assert bench.standing() is MemberState.UP
        bench.pass_time(0.2)
        assert bench.standing() is MemberState.BUSY
        bench.state.peer(PEER).heard_s = bench.now_s
        assert bench.standing() is MemberState.UP

    def test_member_whose_heartbeats_are_not_listened_to_is_up_however_silent(self, bench: Bench) -> None:
        bench.accept()
        bench.pass_time(30.0)
        assert bench.standing() is MemberState.UP

    def test_member_being_probed_by_others_is_suspected(self, bench: Bench) -> None:
        bench.state.membership.merge(encode_record(make_record("helper")), bench.now_s)
        helper = bench.state.peer(node_id("helper"))
        helper.accepted = True
        bench.dialling.gossip.subscribe(bench.record, bench.now_s)
        bench.lost.gossip_refused(GOSSIP, bench.now_s)
        assert bench.standing() is MemberState.SUSPECTED


class TestAsleep:
    @pytest.fixture
    def bench(self) -> Bench:
        bench = Bench()
        bench.dialling.gossip.subscribe(bench.record, bench.now_s)
        bench.dialling.gossip_up(GOSSIP, bench.now_s)
        bench.pass_time(1.0)
        return bench

    def test_stale_refusals_are_ignored_and_a_fresh_one_counts(self, bench: Bench) -> None:
        bench.now_s += 5.0
        bench.lost.gossip_refused(GOSSIP, bench.now_s)
        bench.lost.tick(bench.now_s)
        bench.lost.gossip_refused(GOSSIP, bench.now_s)
        bench.pass_time(1.0)
        assert bench.buried == []
        bench.lost.gossip_refused(GOSSIP, bench.now_s)
        assert bench.buried == [PEER]

    def test_timeouts_restart_after_a_sleep(self, bench: Bench) -> None:
        bench.state.peer(PEER).heard_s = bench.now_s
        bench.lost.gossip_down(GOSSIP, bench.now_s)
        bench.pass_time(1.5)
        bench.now_s += 5.0
        bench.pass_time(1.9)
        assert bench.buried == []
        bench.pass_time(0.7)
        assert bench.buried[0] == PEER

    def test_own_sleep_is_not_counted_as_the_members_silence(self, bench):
        bench.state.peer(PEER).heard_s = bench.now_s
        bench.now_s += 60.0
        bench.pass_time(0.3)
        bench.lost.gossip_down(GOSSIP, bench.now_s)
        bench.pass_time(1.9)
        assert bench.buried == []

    def test_suspicions_are_dropped_after_a_sleep(self, bench: Bench) -> None:
        bench.state.membership.merge(encode_record(make_record("helper")), bench.now_s)
        bench.state.peer(node_id("helper")).accepted = True
        bench.lost.gossip_refused(GOSSIP, bench.now_s)
        assert bench.standing() is MemberState.SUSPECTED
        bench.now_s += 5.0
        bench.lost.tick(bench.now_s)
        assert bench.standing() is MemberState.KNOWN
        assert bench.buried == []

    def test_process_that_is_a_little_late_has_not_been_asleep(self, bench: Bench) -> None:
        bench.now_s += 0.9
        bench.lost.gossip_refused(GOSSIP, bench.now_s)
        assert bench.buried == [PEER]

    def test_waiting_process_detects_that_it_was_asleep(self, bench: Bench) -> None:
        began_s = bench.now_s
        bench.pass_time(2.0)
        awake = bench.detector.has_stalled_since(began_s, bench.now_s)
        bench.now_s += 2.0
        before_it_has_noticed = bench.detector.has_stalled_since(began_s, bench.now_s)
        bench.pass_time(5.0)
        after = bench.detector.has_stalled_since(began_s, bench.now_s)
        assert (awake, before_it_has_noticed, after) == (False, True, True)
        assert not bench.detector.has_stalled_since(bench.now_s - 4.0, bench.now_s)


class TestStuck:
    def test_call_without_a_usable_path_ends(self, bench: Bench) -> None:
        bench.dialling.gossip.subscribe(bench.record, bench.now_s)
        bench.dialling.gossip_up(GOSSIP, bench.now_s)
        bench.state.pending.begin(1, PEER, "token", None)
        bench.state.peer(PEER).link.send(request(1))
        bench.pass_time(STUCK_AFTER_S)
        assert not [effect for effect in bench.state.effects if isinstance(effect, CallEnded)]
        bench.pass_time(0.5)
        assert [effect.outcome for effect in bench.state.effects if isinstance(effect, CallEnded)] == [
            CallFailure.UNDELIVERABLE
        ]
