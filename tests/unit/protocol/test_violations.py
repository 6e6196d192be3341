"""A peer's mistakes are named, here and to the peer, and end its calls; what reconnections cause is dropped."""

from __future__ import annotations

import msgspec
import pytest

from tests.unit.protocol.builders import event, node_id, reply, request
from tests.unit.protocol.test_node import OWN, PEER, Wire
from zmqagents.errors import WireCode
from zmqagents.protocol import effects as e
from zmqagents.protocol.link.link import GAP_AGAIN_S
from zmqagents.protocol.violations import MAX_GAP_REPORTS, MAX_STALLS, STALE_S
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import encode_envelope, pack_records
from zmqagents.protocol.wire.records import encode_record


@pytest.fixture
def wire():
    """The link is up, and the peer owes the response to call 1."""
    wire = Wire()
    wire.bring_up()
    wire.node.gossip_up("gossip://peer", wire.now_s)
    wire.node.call(PEER, request(1), "token", None, wire.now_s)
    wire.hear()
    return wire


def send(wire, frame, *, first=1, session=None, ack_session=None):
    session = wire.session if session is None else session
    ack_session = wire.node_session if ack_session is None else ack_session
    envelope = f.Envelope(PEER, OWN, session, first, ack_session, wire.acknowledged, [frame])
    wire.node.receive(PEER, encode_envelope(envelope), wire.now_s)


def byes(wire):
    return [frame for frame in wire.frames() if isinstance(frame, f.Bye)]


def assert_is_explained(wire, cause, *, sent=None):
    [bye] = byes(wire) if sent is None else sent
    effects = wire.node.take_effects()
    *_, logged = [effect for effect in effects if isinstance(effect, e.MessageRejected)]
    assert bye.code == WireCode.BAD_FIELD
    assert cause in bye.text
    assert cause in logged.text
    assert cause in wire.node.violation_of(PEER)
    assert [effect.token for effect in effects if isinstance(effect, e.CallEnded)] == ["token"]


class TestMistakes:
    @pytest.mark.parametrize("session", [0, 7])
    def test_wrong_session(self, wire, session):
        send(wire, reply(1), session=session)
        assert_is_explained(wire, "session")

    @pytest.mark.parametrize("ack_session", [0, 999])
    def test_wrong_ack_session(self, wire, ack_session):
        send(wire, reply(1), ack_session=ack_session)
        assert_is_explained(wire, f"ack session {ack_session}")

    @pytest.mark.parametrize("session", [1, 3])
    def test_wrong_session_of_a_call_after_a_reset(self, wire, session):
        wire.session, wire.node_session, wire.acknowledged = 2, 0, 0
        wire.bring_up()
        wire.node.call(PEER, request(2), "token", None, wire.now_s)
        send(wire, request(5), session=session)
        assert byes(wire) == []
        wire.now_s += STALE_S
        send(wire, request(5), session=session)
        assert_is_explained(wire, f"data with session {session}")

    def test_number_of_an_event_is_used_again(self, wire):
        send(wire, event("first"))
        send(wire, event("second"))
        assert_is_explained(wire, "a new Event with sequence number 1")

    def test_ack_never_increases(self, wire):
        sent = []
        while not sent:
            assert wire.node._state.peers[PEER].link.counters.resends < MAX_STALLS
            wire.pass_time(0.5)
            pings = [frame for frame in wire.frames() if isinstance(frame, f.Ping)]
            wire.acknowledged = 0
            for ping in pings:
                wire.say(f.Pong(ping.token))
            sent = byes(wire)
        assert_is_explained(wire, "`ack` is still 0", sent=sent)

    def test_own_record_is_invalid(self, wire):
        fields = msgspec.msgpack.decode(encode_record(wire.record))
        fields[1] = 2.0
        wire.say(f.SyncPush(0, True, [], pack_records([msgspec.msgpack.encode(fields)])))
        assert_is_explained(wire, "in the record")

    def test_routing_id_is_not_the_node_id(self):
        wire = Wire()
        wire.say(wire.hello(), path=node_id("other"))
        told = [envelope.frames[0].text for envelope in wire.hear() if envelope.destination == PEER]
        assert told == ["BAD_FIELD: the source is not the routing id of the connection"]

    def test_sequence_numbers_start_at_0(self, wire):
        send(wire, reply(1), first=0)
        assert_is_explained(wire, "a sequence number from 1")

    @pytest.mark.parametrize("frame", [reply(1), request(6)], ids=["response", "call"])
    def test_sequence_number_is_used_again(self, wire, frame):
        send(wire, request(5))
        send(wire, frame)
        assert_is_explained(wire, "with sequence number 1, which was used")

    def test_sequence_number_is_skipped(self, wire):
        send(wire, reply(1), first=2)
        sent = []
        for _ in range(2 * MAX_GAP_REPORTS):
            wire.pass_time(GAP_AGAIN_S / 2)
            for ping in [frame for frame in wire.frames() if isinstance(frame, f.Ping)]:
                wire.say(f.Pong(ping.token))
            sent += byes(wire)
        assert_is_explained(wire, "sequence number 2 follows 0", sent=sent)

    def test_wrong_call_id(self, wire):
        send(wire, reply(2))
        assert_is_explained(wire, "call id 2, which no unanswered call has")


class TestReconnections:
    def test_repeated_call_and_response_are_dropped(self, wire):
        for _ in range(2):
            send(wire, request(5))
            send(wire, reply(1), first=2)
            send(wire, event("same"), first=3)
        assert (byes(wire), wire.effects(e.MessageRejected)) == ([], [])

    def test_response_to_a_cancelled_call_is_dropped(self, wire):
        wire.node.call(PEER, request(2), "other", None, wire.now_s)
        wire.node.cancel(1)
        wire.hear()
        send(wire, reply(1))
        assert (byes(wire), wire.effects(e.MessageRejected)) == ([], [])

    def test_frame_of_an_earlier_session_is_dropped(self, wire):
        earlier = {"session": wire.session, "ack_session": wire.node_session}
        wire.session, wire.node_session, wire.acknowledged = 2, 0, 0
        wire.bring_up()
        send(wire, reply(1), **earlier)
        assert wire.is_up
        assert (byes(wire), wire.effects(e.MessageRejected)) == ([], [])

    def test_gap_of_a_blocked_peer_is_not_held_against_it(self, wire):
        send(wire, request(5), first=2)
        for _ in range(10 * MAX_GAP_REPORTS):
            wire.pass_time(GAP_AGAIN_S / 2)
            assert byes(wire) == []
        send(wire, reply(1))
        assert e.CallEnded("token", PEER, reply(1)) in wire.node.take_effects()


class TestGreetings:
    @staticmethod
    def refusal(*fields):
        wire = Wire()
        hello = [f.Hello.__struct_config__.tag, *fields]
        wire.node.receive(PEER, [msgspec.msgpack.encode([f.LAYOUT, PEER, OWN, 1, 0, 0, 0, [hello]])], wire.now_s)
        [bye], [refused] = wire.frames(), wire.effects(e.PeerRefused)
        assert (bye.code, bye.text) == (refused.code, refused.text)
        return bye

    @pytest.mark.parametrize(
        ("fields", "cause"),
        [
            ((1, 1, "default", 0, b"\x91\x01"), "in the record"),
            ((1, 1.0, "default", 0, b""), "got `float`"),
            ((1, 1, b"default", 0, b""), "Expected `str`"),
            ((1, 1, "default"), "length"),
        ],
    )
    def test_malformed_one_is_refused_with_its_cause(self, fields, cause):
        bye = self.refusal(*fields)
        assert bye.code == WireCode.BAD_FIELD
        assert bye.text.startswith("invalid greeting")
        assert cause in bye.text

    def test_garbage_is_no_greeting(self):
        wire = Wire()
        wire.node.receive(PEER, [b"\x91\x01"], wire.now_s)
        assert wire.effects(e.PeerRefused) == []
        assert [bye.code for bye in byes(wire)] == [WireCode.BAD_FIELD]

    @staticmethod
    def dialled():
        wire = Wire()
        wire.node.peer_discovered(("data://peer",), PEER, wire.now_s)
        wire.node.path_up(1, wire.now_s)
        wire.hear()
        return wire

    @pytest.mark.parametrize("known_session", [0, 999])
    def test_welcome_for_a_session_that_never_was(self, known_session):
        wire = self.dialled()
        wire.node_session = 0
        wire.say(f.Welcome(1, "default", known_session, encode_record(wire.record)), path=1)
        [bye] = byes(wire)
        assert f"known session {known_session}" in bye.text

    def test_welcome_for_an_earlier_session_is_blamed_only_if_it_persists(self):
        wire = self.dialled()
        stale = f.Welcome(1, "default", wire.node_session, encode_record(wire.record))
        wire.node._state.reset_link(wire.node._state.peers[PEER])
        for seconds, count in ((0.0, 0), (STALE_S, 1)):
            wire.now_s += seconds
            wire.node_session = 0
            wire.say(stale, path=1)
            assert len(byes(wire)) == count
