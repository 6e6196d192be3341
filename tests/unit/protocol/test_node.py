"""One node core, driven frame by frame; several of them over a network are in tests/simulation."""

from __future__ import annotations

import math
from collections.abc import Iterable

import pytest
from msgspec.structs import replace

from tests.unit.protocol.builders import event, make_record, node_id, reply, request
from zmqagents.errors import WireCode
from zmqagents.protocol import effects as e
from zmqagents.protocol.link.events import EventLimits
from zmqagents.protocol.link.link import LinkLimits
from zmqagents.protocol.liveness.failure_detector import VERIFY_EVERY_S
from zmqagents.protocol.members.membership import MemberEvent
from zmqagents.protocol.node import MAX_CONTROLS, Node
from zmqagents.protocol.state import NodeLimits
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import (
    GOSSIP_PREFIX,
    Delta,
    Heartbeat,
    decode_envelope,
    decode_gossip,
    encode_envelope,
    encode_gossip,
    unpack_records,
)
from zmqagents.protocol.wire.ids import ANYONE, PathId
from zmqagents.protocol.wire.records import Phase, Record, decode_record, encode_record

OWN, PEER = node_id("own"), node_id("peer")


class Wire:
    """A node, and a peer at the other end of the connection that it has made to us."""

    def __init__(self, limits: NodeLimits | None = None) -> None:
        self.now_s = 100.0
        self.node = Node(make_record("own", label="own", types=["worker"]), limits, now_s=self.now_s)
        self.record = make_record("peer", label="peer", endpoints=("data://peer",), gossip_endpoints=("gossip://peer",))
        self.session = 1
        self.sent_numbers = 0

    def say(self, *frames: f.Frame, source: bytes = PEER, destination: bytes = OWN, path: PathId | None = None) -> None:
        """The peer sends control frames."""
        session, ack_session = (self.session, self.node_session) if source == PEER else (1, 0)
        envelope = f.Envelope(source, destination, session, 0, ack_session, self.acknowledged, list(frames))
        self.node.receive(source if path is None else path, encode_envelope(envelope), self.now_s)

    def send(self, *frames: f.Frame) -> None:
        """The peer sends data frames."""
        envelope = f.Envelope(
            PEER, OWN, self.session, self.sent_numbers + 1, self.node_session, self.acknowledged, list(frames)
        )
        self.sent_numbers += len(frames)
        self.node.receive(PEER, encode_envelope(envelope), self.now_s)

    node_session = 0
    acknowledged = 0

    def hear(self) -> list[f.Envelope]:
        """What the node sends."""
        envelopes = [decode_envelope(parts) for _, parts in self.node.transmit(self.now_s)]
        for envelope in envelopes:
            self.node_session = envelope.session or self.node_session
            if envelope.first:
                self.acknowledged = max(self.acknowledged, envelope.first + len(envelope.frames) - 1)
        return envelopes

    def frames(self) -> list[f.Frame]:
        return [frame for envelope in self.hear() for frame in envelope.frames]

    def bring_up(self) -> None:
        """The peer greets; nothing is left to be sent, and no effects."""
        self.say(self.hello())
        self.hear()
        self.say(f.SyncPush(1, True, [], b"\x90"))
        self.hear()
        self.node.take_effects()

    def hello(self) -> f.Hello:
        return f.Hello(1, 1, "default", self.node_session, encode_record(self.record))

    def pass_time(self, seconds: float) -> None:
        self.now_s += seconds
        self.node.tick(self.now_s)

    def frames_during(self, seconds: float) -> list[f.Frame]:
        """What the node sends while it ticks as often as in a shell."""
        frames = []
        for _ in range(round(seconds / 0.25)):
            self.pass_time(0.25)
            frames += self.frames()
        return frames

    def effects(self, *kinds: type) -> list[e.Effect]:
        return [effect for effect in self.node.take_effects() if isinstance(effect, kinds)]

    @property
    def is_up(self) -> bool:
        peer = self.node._state.peers.get(PEER)
        return peer is not None and peer.link.up


@pytest.fixture
def wire() -> Wire:
    wire = Wire()
    wire.bring_up()
    return wire


def published(effects: Iterable[e.Effect]) -> list[object]:
    return [decode_gossip(effect.parts) for effect in effects if isinstance(effect, e.Publish)]


def path_to_peer(wire: Wire) -> PathId | None:
    return wire.node._state.peers[PEER].path


def heartbeat_of(node: bytes) -> list[bytes]:
    """One whose digest is like nobody's."""
    return encode_gossip(Heartbeat(node, 1, 9, bytes(8), 0))


def pushed_records(frame: f.Frame) -> list[Record]:
    assert isinstance(frame, f.SyncPush)
    return [decode_record(encoded) for encoded in unpack_records(frame.payload)]


class TestMeeting:
    def test_greeting_peer_is_welcomed_pulled_from_and_listened_to(self) -> None:
        wire = Wire()
        wire.say(wire.hello())
        assert [type(frame) for frame in wire.frames()] == [f.Welcome, f.SyncPull]
        joined, subscribe = wire.effects(e.MemberChanged, e.Subscribe)
        assert isinstance(joined, e.MemberChanged)
        assert (joined.change.change, joined.change.record) == (MemberEvent.JOINED, wire.record)
        assert subscribe == e.Subscribe("gossip://peer")
        assert wire.is_up

    def test_node_is_synchronised_once_the_pull_is_answered_to_its_end(self) -> None:
        wire = Wire()
        wire.say(wire.hello())
        assert wire.node.unsynchronised() == ["peer (6e2d2d2d)"]
        wire.say(f.SyncPush(1, False, [], b"\x90"))
        assert not wire.node.is_synchronised()
        wire.say(f.SyncPush(1, True, [], b"\x90"))
        assert wire.node.is_synchronised()

    def test_pull_is_repeated_when_it_is_not_answered(self) -> None:
        wire = Wire()
        wire.say(wire.hello())
        wire.hear()
        wire.pass_time(1.0)
        assert any(isinstance(frame, f.SyncPull) for frame in wire.frames())

    def test_answered_greeting_is_not_repeated(self) -> None:
        wire = Wire()
        wire.node.peer_discovered(("data://peer",), PEER, wire.now_s)
        wire.node.path_up(1, wire.now_s)
        assert isinstance(wire.frames()[0], f.Hello)
        wire.say(f.Welcome(1, "default", wire.node_session, encode_record(wire.record)), path=1)
        for _ in range(10):
            wire.pass_time(1.0)
            assert not any(isinstance(frame, f.Hello) for frame in wire.frames())

    def test_greeting_backoff_resets_on_a_new_path(self) -> None:
        wire = Wire()
        wire.node.peer_discovered(("data://peer",), PEER, wire.now_s)
        wire.node.path_up(1, wire.now_s)
        for _ in range(40):
            wire.pass_time(0.5)
            wire.hear()
        wire.node.path_down(1, wire.now_s)
        wire.node.path_up(1, wire.now_s)
        assert len(wire.hear()) == 1
        wire.pass_time(0.5)
        assert len(wire.hear()) == 1

    def test_unaddressed_ping_is_answered_with_the_node_id(self) -> None:
        wire = Wire()
        wire.say(f.Ping(5, 0), source=node_id("seeker"), destination=ANYONE)
        [envelope] = wire.hear()
        assert (envelope.source, envelope.frames) == (OWN, [f.Pong(5)])
        assert wire.node._state.peers == {}

    def test_message_for_another_node_is_answered_with_wrong_node(self) -> None:
        wire = Wire()
        wire.say(wire.hello(), destination=node_id("gone"))
        [bye] = wire.frames()
        assert isinstance(bye, f.Bye)
        assert bye.code == WireCode.WRONG_NODE
        [stray] = wire.effects(e.MessageRejected)
        assert isinstance(stray, e.MessageRejected)
        assert stray.code is WireCode.WRONG_NODE

    def test_bye_for_another_node_is_not_answered(self) -> None:
        wire = Wire()
        wire.say(f.Bye(1, ""), destination=node_id("gone"))
        assert wire.hear() == []

    def test_seed_that_answers_is_greeted_even_when_the_response_comes_on_another_path(self) -> None:
        wire = Wire()
        wire.node.peer_discovered(("data://seed",), None, wire.now_s)
        [opened] = wire.effects(e.OpenPath)
        assert isinstance(opened, e.OpenPath)
        wire.node.path_up(opened.path, wire.now_s)
        [ping] = wire.frames()
        assert isinstance(ping, f.Ping)
        pong = f.Envelope(PEER, OWN, 0, 0, 0, 0, [f.Pong(ping.token)])
        wire.node.receive(opened.path + 1, encode_envelope(pong), wire.now_s)
        [(path, parts)] = wire.node.transmit(wire.now_s)
        assert path == opened.path
        assert isinstance(decode_envelope(parts).frames[0], f.Hello)

    def test_endpoint_shared_by_dead_members_is_dialled_once(self) -> None:
        """Each connection would end the one before, which would come back, before anybody could answer."""
        wire = Wire()
        node = wire.node
        for name in ("one", "two", "three"):
            node.membership.merge(encode_record(make_record(name, endpoints=("data://x",))), wire.now_s)
            node._declare_dead(node_id(name), wire.now_s)
        wire.pass_time(3.0)
        first, *others = [effect.path for effect in wire.effects(e.OpenPath) if isinstance(effect, e.OpenPath)]
        for path in (others[0], first, others[1]):
            node._dialling.path_up(path, wire.now_s)
        assert wire.effects(e.ClosePath) == [e.ClosePath(path) for path in others]
        asked = [path for path, parts in wire.node.transmit(wire.now_s) if isinstance(path, int)]
        assert asked == [first]

    def test_members_that_share_an_endpoint_are_dialled_there_in_turn(self) -> None:
        wire = Wire()
        node = wire.node
        ids = [node_id(name) for name in ("one", "two")]
        node._state.forwarders = {99: set(ids)}
        for name in ("one", "two"):
            node.membership.merge(encode_record(make_record(name, endpoints=("data://x",))), wire.now_s)
            node._state.peer(node_id(name)).forwarded = 99
        wire.pass_time(0.5)
        paths = [effect.path for effect in wire.effects(e.OpenPath) if isinstance(effect, e.OpenPath)]
        for path in paths:
            node._dialling.path_up(path, wire.now_s)
        assert wire.effects(e.ClosePath) == [e.ClosePath(paths[1])]
        node._dialling.candidates.answered(paths[0], ids[1], wire.now_s)  # it is the other that is there
        opened: list[e.Effect] = []
        while not opened and wire.now_s < 103:
            wire.pass_time(0.25)
            opened = wire.effects(e.OpenPath)
        [dial] = opened
        assert isinstance(dial, e.OpenPath)
        node._dialling.path_up(dial.path, wire.now_s)
        node._dialling.candidates.answered(dial.path, ids[1], wire.now_s)
        assert node._state.peers[ids[1]].dialled == dial.path


class TestPaths:
    def test_dialled_path_is_preferred_to_the_peers_connection(self, wire: Wire) -> None:
        node = wire.node
        node._lost.send_failed(PEER, wire.now_s)
        node._dialling.peer_discovered(("data://peer",), PEER, wire.now_s)
        paths = [path_to_peer(wire)]
        node._dialling.path_up(1, wire.now_s)
        paths.append(path_to_peer(wire))
        wire.say(f.Ack(gap=False))
        paths.append(path_to_peer(wire))
        node._lost.path_down(1, wire.now_s)
        paths.append(path_to_peer(wire))
        assert paths == [None, 1, 1, PEER]

    def test_peer_with_the_smaller_id_is_reached_by_its_connection_while_that_accepts_sends(self, wire: Wire) -> None:
        peer = wire.node._state.peers[PEER]
        peer.yields = True
        wire.node._dialling.dial(peer, ("data://peer",), wire.now_s)
        wire.node.path_up(1, wire.now_s)
        wire.frames()
        paths = [path_to_peer(wire)]
        wire.node.send_failed(PEER, wire.now_s)
        paths.append(path_to_peer(wire))
        wire.node.tick(wire.now_s)
        assert any(isinstance(frame, f.Hello) for frame in wire.frames())  # so that what was lost is sent again at once
        assert paths == [PEER, 1]

    def test_connection_that_refused_a_send_is_unused_until_the_peer_is_heard_again(self, wire: Wire) -> None:
        paths = [path_to_peer(wire)]
        wire.node.send_failed(PEER, wire.now_s)
        paths.append(path_to_peer(wire))
        wire.say(f.Ack(gap=False))
        paths.append(path_to_peer(wire))
        assert paths == [PEER, None, PEER]

    def test_member_whose_connection_is_gone_is_dialled_while_something_waits_for_it(self, wire: Wire) -> None:
        wire.node.call(PEER, request(1), "token", None, wire.now_s)
        wire.node.send_failed(PEER, wire.now_s)
        wire.pass_time(1.0)
        assert e.OpenPath(1, "data://peer") in wire.node.take_effects()

    def test_unacknowledged_frames_are_sent_again_on_a_new_path(self, wire: Wire) -> None:
        wire.node.call(PEER, request(1), "token", None, wire.now_s)
        wire.hear()
        wire.acknowledged = 0
        wire.say(wire.hello())
        assert request(1) in wire.frames()


def test_node_with_an_unreported_finished_event_is_not_quiet(wire: Wire) -> None:
    wire.send(event("e", ["worker/a"]))
    [came] = wire.effects(e.Incoming)
    assert isinstance(came, e.Incoming)
    quiet_before = wire.node.is_quiet()
    wire.node.event_done(PEER, came.pending_ack, "worker/a")
    assert (quiet_before, wire.node.is_quiet()) == (True, False)


def test_node_whose_events_are_unfinished_where_it_has_no_path_is_not_quiet(wire: Wire) -> None:
    wire.node._traffic._send_event(PEER, event("e", ["worker/a"]), None)
    wire.hear()
    wire.say(f.Ack(gap=False))
    quiet_before = wire.node.is_quiet()
    wire.node.send_failed(PEER, wire.now_s)
    assert (quiet_before, wire.node.is_quiet()) == (True, False)


class TestTime:
    def test_heartbeat_is_published_every_second_with_the_table_digest(self) -> None:
        wire = Wire()
        wire.pass_time(0.0)
        [first] = published(wire.node.take_effects())
        assert first == Heartbeat(OWN, 1, 1, wire.node.membership.digest, 0)
        wire.pass_time(0.99)
        assert published(wire.node.take_effects()) == []
        wire.pass_time(0.01)
        assert len(published(wire.node.take_effects())) == 1

    @pytest.mark.parametrize(("passed_s", "along"), [(0.49, False), (0.51, True)])
    def test_heartbeat_synchronises_with_another_after_half_its_interval(
        self, wire: Wire, passed_s: float, along: bool
    ) -> None:
        wire.pass_time(1.0)  # ours
        wire.node.take_effects()
        wire.now_s += passed_s
        wire.node.receive_gossip(heartbeat_of(PEER), wire.now_s)
        assert [type(gossip) for gossip in published(wire.node.take_effects())] == [Heartbeat] * along
        wire.pass_time(0.52)
        assert [type(gossip) for gossip in published(wire.node.take_effects())] == [Heartbeat] * (not along)

    def test_heartbeat_after_the_remainder_of_a_torn_message_is_read(self, wire: Wire) -> None:
        wire.pass_time(1.0)  # ours
        wire.node.take_effects()
        wire.now_s += 0.51
        wire.node.receive_gossip([GOSSIP_PREFIX, *heartbeat_of(PEER)], wire.now_s)
        assert [type(gossip) for gossip in published(wire.node.take_effects())] == [Heartbeat]

    def test_heartbeat_that_shows_nothing_new_leaves_nothing_to_do(self, wire: Wire) -> None:
        wire.pass_time(1.0)
        wire.hear()
        wire.node.take_effects()
        membership = wire.node.membership
        beat = Heartbeat(PEER, 1, membership.live_count, membership.digest, 0)
        wire.node.receive_gossip(encode_gossip(beat), wire.now_s)
        assert not wire.node.has_output
        wire.node.call(PEER, request(1), "token", None, wire.now_s)
        assert wire.node.has_output

    def test_tick_is_safe_to_call_early_and_twice(self, wire: Wire) -> None:
        wire.pass_time(0.0)
        wire.node.take_effects()
        wire.hear()
        for _ in range(3):
            wire.pass_time(0.0)
        assert wire.node.take_effects() == []
        assert wire.hear() == []

    def test_node_always_knows_when_to_wake(self, wire: Wire) -> None:
        for _ in range(20):
            assert wire.now_s - 1 < wire.node.wake_s < math.inf
            wire.pass_time(max(0.0, wire.node.wake_s - wire.now_s))
            wire.hear()
            assert wire.node.wake_s > wire.now_s

    def test_acknowledgement_wakes_the_node_in_20_ms(self, wire: Wire) -> None:
        wire.pass_time(0.0)
        wire.send(f.Cancel(1))
        wire.hear()
        due_s = wire.now_s + 0.02
        assert wire.node.wake_s == due_s
        wire.pass_time(0.01)
        assert wire.node.wake_s == due_s
        wire.pass_time(0.011)
        assert f.Ack(gap=False) in wire.frames()

    def test_deadline_of_a_call_wakes_the_node(self, wire: Wire) -> None:
        wire.pass_time(0.0)
        wire.node.call(PEER, request(1), "token", wire.now_s + 0.1, wire.now_s)
        assert wire.node.wake_s <= wire.now_s + 0.1
        wire.hear()
        wire.pass_time(0.1)
        assert e.CallEnded("token", PEER, e.CallFailure.DEADLINE) in wire.node.take_effects()
        assert f.Cancel(1) in wire.frames()


class TestCalls:
    def test_response_goes_to_the_waiting_caller(self, wire: Wire) -> None:
        wire.send(request(7))
        assert wire.effects(e.Incoming) == [e.Incoming(PEER, None, request(7))]
        wire.node.respond(PEER, reply(7))
        wire.node.respond(PEER, reply(7))
        assert wire.frames() == [reply(7)]

    def test_response_that_nobody_waits_for_is_not_sent(self, wire: Wire) -> None:
        wire.node.respond(PEER, reply(7))
        wire.node.respond(node_id("unknown"), reply(7))
        assert wire.hear() == []

    def test_late_response_is_counted(self, wire: Wire) -> None:
        wire.send(reply(3), f.Error(4, 1, "E", "", b""))
        assert wire.node.pending.late_responses == 2
        assert wire.effects(e.CallEnded) == []

    def test_caller_waits_when_the_window_is_full(self) -> None:
        wire = Wire(NodeLimits(link=LinkLimits(window_frames=2)))
        wire.bring_up()
        for number in (1, 2):
            assert wire.node.can_send(PEER)
            wire.node.call(PEER, request(number), number, None, wire.now_s)
        wire.hear()
        assert not wire.node.can_send(PEER)
        assert not wire.node.is_quiet()
        wire.say(f.Ack(gap=False))
        assert wire.node.can_send(PEER)
        assert wire.node.is_quiet()


class TestEvents:
    def test_publisher_waits_when_the_event_window_is_full(self) -> None:
        wire = Wire(NodeLimits(events=EventLimits(window_events=1)))
        wire.bring_up()
        wire.node._traffic._send_event(PEER, event("e1"), None)
        wire.hear()
        wire.say(f.Ack(gap=False))
        assert wire.node.can_send(PEER)
        assert not wire.node.can_publish(PEER)
        wire.send(f.EventDone([1]))
        assert wire.node.can_publish(PEER)
        assert wire.node.unfinished_events == 0

    def test_finished_events_are_reported_once_by_sequence_number(self, wire: Wire) -> None:
        wire.send(f.Cancel(1), event("e1"), event("e2"))
        events = [effect for effect in wire.effects(e.Incoming) if isinstance(effect, e.Incoming)][1:]
        for incoming in (*events, *events):
            wire.node.event_done(PEER, incoming.pending_ack, "worker/a")
        assert wire.frames() == [f.EventDone([2, 3])]

    def test_many_finished_events_are_reported_in_several_frames(self, wire: Wire) -> None:
        for _ in range(15):
            wire.send(*(event("e") for _ in range(100)))
        for incoming in wire.effects(e.Incoming):
            assert isinstance(incoming, e.Incoming)
            wire.node.event_done(PEER, incoming.pending_ack, "worker/a")
        done = [frame for frame in wire.frames() if isinstance(frame, f.EventDone)]
        assert [len(frame.numbers) for frame in done] == [1024, 476]

    @pytest.mark.parametrize("finished_first", [True, False])
    def test_event_of_an_earlier_session_is_not_reported_in_the_next(self, wire: Wire, finished_first: bool) -> None:
        wire.send(event("e1"))
        [incoming] = wire.effects(e.Incoming)
        assert isinstance(incoming, e.Incoming)
        if finished_first:
            wire.node.event_done(PEER, incoming.pending_ack, "worker/a")
        wire.session += 1
        wire.say(wire.hello())
        if not finished_first:
            wire.node.event_done(PEER, incoming.pending_ack, "worker/a")
        assert not any(isinstance(frame, f.EventDone) for frame in wire.frames())


class TestNews:
    def test_record_that_has_changed_goes_ahead_of_data(self, wire: Wire) -> None:
        wire.node.call(PEER, request(1), "token", None, wire.now_s)
        wire.node.publish_record(make_record("own", types=["painter"]))
        push, call = wire.frames()
        assert [set(record.types) for record in pushed_records(push)] == [{"painter"}]
        assert call == request(1)

    def test_control_frames_do_not_pile_up_while_there_is_no_path(self, wire: Wire) -> None:
        wire.node.send_failed(PEER, wire.now_s)
        for number in range(100):
            wire.node.publish_record(make_record("own", types=[f"type{number}"]))
            wire.node._state.control(wire.node._state.peers[PEER], f.Ack(gap=False))
            assert wire.hear() == []
        assert wire.node._state.peers[PEER].controls == []

    def test_several_changes_between_two_transmissions_are_sent_as_one(self, wire: Wire) -> None:
        for number in range(5):
            wire.node.publish_record(make_record("own", types=[f"type{number}"]))
        [push] = wire.frames()
        assert [set(record.types) for record in pushed_records(push)] == [{"type4"}]
        deltas = [one for one in published(wire.node.take_effects()) if isinstance(one, Delta)]
        assert len(deltas) == 5

    def test_record_changed_during_the_greeting_is_sent_once_the_link_is_up(self) -> None:
        wire = Wire()
        wire.node.peer_discovered(("data://peer",), PEER, wire.now_s)
        wire.node.path_up(1, wire.now_s)
        wire.hear()
        wire.node.publish_record(make_record("own", types=["painter"]))
        welcome = f.Welcome(1, "default", wire.node_session, encode_record(wire.record))
        wire.say(welcome, path=1)
        [push] = [frame for frame in wire.frames() if isinstance(frame, f.SyncPush)]
        assert [set(record.types) for record in pushed_records(push)] == [{"painter"}]

    def test_peer_of_which_a_greeting_was_missed_is_greeted_once(self, wire: Wire) -> None:
        """It has lost the link, says so no more, and takes nothing that speaks of the session it had before."""
        wire.session = 2
        for token in (1, 2):
            wire.say(f.Ping(token, 0))
        assert [frame.known_session for frame in wire.frames() if isinstance(frame, f.Hello)] == [1]
        wire.send(request(1))
        assert not any(isinstance(frame, f.Hello) for frame in wire.frames())

    def test_control_frames_are_cut_into_envelopes(self, wire: Wire) -> None:
        for _ in range(MAX_CONTROLS + 1):
            wire.say(f.SyncPull(1, []))
        assert [len(envelope.frames) for envelope in wire.hear()] == [MAX_CONTROLS, 1]

    def test_leaving_node_sends_its_record_and_then_goodbye(self, wire: Wire) -> None:
        wire.node.leave()
        push, bye = wire.frames()
        assert [record.phase for record in pushed_records(push)] == [Phase.LEFT]
        assert bye == f.Bye(0, "left")

    def test_member_reported_dead_is_notified_so_that_it_can_refute(self, wire: Wire) -> None:
        wire.node.receive_gossip(encode_gossip(Delta(node_id("third"), [], [(PEER, 1)])), wire.now_s)
        pushes = [frame for frame in wire.frames() if isinstance(frame, f.SyncPush)]
        assert [push.dead for push in pushes] == [[(PEER, 1)]]
        wire.pass_time(0.1)
        assert not any(isinstance(frame, f.SyncPush) for frame in wire.frames())

    def test_heartbeats_that_differ_now_and_then_are_not_followed_by_a_pull(self, wire: Wire) -> None:
        table = wire.node.membership
        wire.node.gossip_up("gossip://peer", wire.now_s)
        for _ in range(5):
            wire.pass_time(1.0)
            wire.node.receive_gossip(heartbeat_of(PEER), wire.now_s)
            same = Heartbeat(PEER, 1, table.live_count, table.digest, 0)
            wire.node.receive_gossip(encode_gossip(same), wire.now_s)
            assert not any(isinstance(frame, f.SyncPull) for frame in wire.frames())

    def test_returning_dead_peer_is_notified_so_that_it_can_refute(self, wire: Wire) -> None:
        wire.node._declare_dead(PEER, wire.now_s)
        wire.node_session = 0
        wire.say(wire.hello())
        pushes = [frame for frame in wire.frames() if isinstance(frame, f.SyncPush)]
        assert [(PEER, 1)] in [push.dead for push in pushes]

    def test_heartbeat_that_differs_twice_is_followed_by_a_pull(self, wire: Wire) -> None:
        wire.node.gossip_up("gossip://peer", wire.now_s)
        for expected in (0, 1, 1):
            wire.pass_time(1.0)
            wire.node.receive_gossip(heartbeat_of(PEER), wire.now_s)
            assert sum(isinstance(frame, f.SyncPull) for frame in wire.frames()) == expected

    def test_heartbeats_of_many_cause_one_pull_at_a_time(self) -> None:
        wire = Wire()
        names = [f"other{number}" for number in range(5)]
        for name in names:
            hello = f.Hello(
                1, 1, "default", 0, encode_record(make_record(name, gossip_endpoints=(f"gossip://{name}",)))
            )
            wire.say(hello, f.SyncPush(1, True, [], b"\x90"), source=node_id(name))
            wire.node.gossip_up(f"gossip://{name}", wire.now_s)
        assert wire.node.is_synchronised()
        wire.pass_time(1.0)
        pulls = wire.node.counters.pulls
        for name in (*names, *names, *names):
            wire.node.receive_gossip(heartbeat_of(node_id(name)), wire.now_s)
        assert wire.node.counters.pulls == pulls + 1


class TestGoodbye:
    def test_peer_that_says_goodbye_is_gone(self, wire: Wire) -> None:
        wire.say(f.Bye(0, "left"))
        [changed] = wire.effects(e.MemberChanged)
        assert isinstance(changed, e.MemberChanged)
        assert changed.change.change is MemberEvent.DIED
        assert wire.node._state.peers == {}

    def test_call_that_a_leaving_peer_has_not_acknowledged_was_certainly_not_executed(self, wire: Wire) -> None:
        for number in (1, 2):
            wire.node.call(PEER, request(number), number, None, wire.now_s)
            wire.hear()
        wire.acknowledged = 1
        wire.say(f.Bye(0, "left"))
        ended = [e.CallEnded(1, PEER, e.CallFailure.PEER_LOST), e.CallEnded(2, PEER, e.CallFailure.UNDELIVERABLE)]
        assert wire.effects(e.CallEnded) == ended

    def test_member_that_refuses_our_greeting_is_not_greeted_again_on_the_same_path(self, wire: Wire) -> None:
        wire.say(f.Bye(WireCode.BAD_FIELD, "what was that?"))
        wire.pass_time(0.5)
        assert any(isinstance(frame, f.Hello) for frame in wire.frames())
        wire.session = 0
        wire.say(f.Bye(WireCode.VERSION_MISMATCH, "too old"))
        for _ in range(40):
            wire.pass_time(0.5)
            assert not any(isinstance(frame, f.Hello) for frame in wire.frames())

    def test_link_that_the_peer_closed_is_greeted_again_a_little_later(self, wire: Wire) -> None:
        wire.say(f.Bye(WireCode.BAD_FIELD, "what was that?"))
        assert wire.effects(e.PeerRefused) == [e.PeerRefused(PEER, WireCode.BAD_FIELD, "what was that?")]
        assert not wire.is_up
        assert wire.hear() == []
        wire.pass_time(0.5)
        assert any(isinstance(frame, f.Hello) for frame in wire.frames())

    def test_link_that_the_peer_refused_is_not_greeted_again_on_the_same_path(self, wire: Wire) -> None:
        wire.say(f.Bye(WireCode.VERSION_MISMATCH, "too old"))
        for _ in range(40):
            wire.pass_time(0.5)
            assert wire.hear() == []

    def test_goodbye_for_an_earlier_session_changes_nothing(self, wire: Wire) -> None:
        wire.session += 1
        wire.say(f.Bye(WireCode.BAD_FIELD, "old"))
        assert wire.is_up
        assert wire.effects(e.PeerRefused) == []

    def test_text_of_a_refusal_is_cut(self, wire: Wire) -> None:
        wire.say(f.Bye(WireCode.BAD_FIELD, "x" * 60_000))
        [refused] = wire.effects(e.PeerRefused)
        assert isinstance(refused, e.PeerRefused)
        assert len(refused.text) == 1_000


class TestBrokenRules:
    def test_acknowledgement_of_what_was_never_sent_closes_the_link(self, wire: Wire) -> None:
        wire.acknowledged = 5
        wire.say(f.Ack(gap=False))
        [stray] = wire.effects(e.MessageRejected)
        assert isinstance(stray, e.MessageRejected)
        assert (stray.peer, stray.code) == (PEER, WireCode.BAD_FIELD)
        [bye] = wire.frames()
        assert isinstance(bye, f.Bye)
        assert bye.code == WireCode.BAD_FIELD
        assert not wire.is_up
        assert wire.node.membership.get(PEER) is not None, "it is a member all the same"

    def test_unidentified_peer_that_does_not_greet_is_dropped_and_counted(self) -> None:
        wire = Wire()
        wire.say(f.SyncPull(1, []))
        assert wire.hear() == []
        assert wire.node._state.peers == {}
        assert wire.node.counters.invalid_messages == 1

    def test_member_without_a_link_that_does_not_greet_is_greeted(self) -> None:
        wire = Wire()
        wire.node._sync.merge(encode_record(wire.record), wire.now_s)
        wire.send(request(1))
        [hello] = wire.frames()
        assert isinstance(hello, f.Hello)
        assert hello.known_session == 0
        assert wire.effects(e.Incoming) == []


@pytest.mark.parametrize(("delay_s", "has_stalled"), [(0.1, False), (2.0, True)])
def test_stall_before_the_first_tick_is_noticed(delay_s: float, has_stalled: bool) -> None:
    node, now_s = Node(make_record("own"), None, now_s=100.0), 100.0 + delay_s
    assert node.has_stalled_since(100.0, now_s) is has_stalled
    node.tick(now_s)
    assert node.has_stalled_since(100.0, now_s) is has_stalled
    assert not node.has_stalled_since(now_s, now_s)


class TestRaces:
    def test_leaving_node_sends_all_that_a_paced_link_has_held_back(self, wire: Wire) -> None:
        wire.node._state.peers[PEER].link.start_pacing(wire.now_s, may_be_slow=True, is_on_subnet=False)
        wire.send(request(1))
        wire.node.respond(PEER, reply(1, "x" * 50_000))
        wire.node.leave()
        assert reply(1, "x" * 50_000) in wire.frames()

    def test_link_outlasts_the_gossip_of_a_departure_while_an_event_is_unfinished(self) -> None:
        wire = Wire()
        wire.record = replace(wire.record, pinned=frozenset({"there/a"}))
        wire.bring_up()
        wire.node.deliver(event("e", ["there/a"]), wire.now_s)
        wire.hear()
        wire.say(f.Ack(gap=False))
        left = encode_record(replace(wire.record, version=2, phase=Phase.LEFT))
        wire.node.receive_gossip(encode_gossip(Delta(PEER, [left])), wire.now_s)
        wire.send(f.EventDone([1]))
        assert wire.is_up
        assert wire.node.unfinished_events == 0

    def test_silent_link_with_an_unanswered_call_is_pinged_since_the_peer_may_have_reset_it(self, wire: Wire) -> None:
        wire.node.gossip_up("gossip://peer", wire.now_s)
        wire.node.call(PEER, request(1), None, None, wire.now_s)
        wire.hear()
        wire.say(f.Ack(gap=False))
        assert wire.frames_during(VERIFY_EVERY_S + 0.5).count(f.Ping(0, 0)) == 1

    def meet_seed(self, *endpoints: str) -> tuple[Wire, int]:
        wire = Wire()
        wire.record = make_record("peer", endpoints=endpoints)
        wire.node.peer_discovered(("data://seed",), None, wire.now_s)
        [dial] = wire.effects(e.OpenPath)
        wire.node.path_up(dial.path, wire.now_s)
        [ping] = wire.frames()
        wire.session = 0
        wire.say(f.Pong(ping.token), path=dial.path)
        wire.hear()
        wire.session = 1
        wire.say(f.Welcome(1, "default", wire.node_session, encode_record(wire.record)), path=dial.path)
        return wire, dial.path

    def test_connection_to_a_seed_falls_back_to_the_members_other_address(self) -> None:
        wire, path = self.meet_seed("data://other", "data://seed")
        wire.frames_during(3.5)
        wire.node.path_down(path, wire.now_s)
        wire.frames_during(0.25)
        assert [dial.endpoint for dial in wire.effects(e.OpenPath)] == ["data://other"]

    def test_dead_member_at_a_seed_is_dialled_only_once(self) -> None:
        wire, path = self.meet_seed("data://seed")
        wire.node.path_down(path, wire.now_s)
        wire.frames_during(20.0)
        assert PEER not in wire.node.membership
        assert [dial.endpoint for dial in wire.effects(e.OpenPath)] == ["data://seed"]

    def test_handshake_that_is_under_way_is_estimated_by_that_of_tcp(self) -> None:
        wire = Wire()
        wire.node.peer_discovered(("data://seed",), None, wire.now_s)
        [dial] = wire.effects(e.OpenPath)
        for after_s in (1.0, 13.0):  # the second is a repetition
            wire.node.path_connected(dial.path, wire.now_s + after_s)
            assert wire.node.slowest_handshake_s() == 4.0

    def test_seed_that_has_refused_us_is_asked_until_it_responds_after_its_restart(self) -> None:
        wire = Wire()
        wire.node.peer_discovered(("data://peer",), None, wire.now_s)
        [dial] = wire.effects(e.OpenPath)
        wire.node.path_up(dial.path, wire.now_s)
        [ping] = wire.frames()
        wire.session = 0
        wire.say(f.Pong(ping.token), path=dial.path)
        wire.hear()
        wire.say(f.Bye(WireCode.WRONG_CLUSTER, ""), path=dial.path)
        assert wire.frames_during(5.0) == []
        wire.node.path_down(dial.path, wire.now_s)
        wire.node.path_up(dial.path, wire.now_s)
        assert wire.frames_during(5.0).count(ping) > 1
