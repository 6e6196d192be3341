"""How links end: BYE's acknowledgement shows what was certainly not executed, in any order of arrival."""

from __future__ import annotations

import pytest
from msgspec import structs
from msgspec.structs import replace

from tests.simulation.application import STUCK, name_of
from tests.simulation.network import Network
from tests.simulation.process import Call, Process, start
from tests.unit.protocol.builders import event, reply, request
from zmqagents.errors import LocalProtocolError, WireCode
from zmqagents.protocol.effects import CallFailure
from zmqagents.protocol.link.calls import CallLimits
from zmqagents.protocol.link.events import EventLimits
from zmqagents.protocol.liveness.departures import BYE_TIMEOUT_S
from zmqagents.protocol.state import NodeLimits
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import Delta, encode_envelope, encode_gossip
from zmqagents.protocol.wire.records import Phase, encode_record

LIMITS = NodeLimits(calls=CallLimits(window_calls=4), events=EventLimits(window_events=4))


def ended(*calls: Call) -> bool:
    return all(call.outcomes for call in calls)


def hear_that_left(a: Process, b: Process) -> None:
    """Gossip tells ``a`` that ``b`` has left, before ``b`` does."""
    own = b.node.record
    gone = encode_record(replace(own, phase=Phase.LEFT, version=own.version + 1))
    a.do(lambda: a.receive_gossip([*encode_gossip(Delta(b.node_id, [gone]))]))
    assert a.lost(b)


class Leaving:
    """``a`` has called ``b``, which has read three calls and answered none; three more are on their way."""

    def __init__(self, seed: int = 0) -> None:
        self.network = Network(seed)
        self.a, self.b = start(self.network, "a", "b", handler_s=None)
        self.read = [self.a.call(self.b) for _ in range(3)]
        self.network.run(0.1)
        self.crossing = [self.a.call(self.b) for _ in range(3)]
        self.network.run(0.0)

    def hear_of_it(self) -> None:
        hear_that_left(self.a, self.b)

    def ended(self) -> bool:
        return ended(*self.read, *self.crossing)

    def check(self) -> None:
        """What ``b`` had read may have been executed, the rest was not; and nothing is left of ``b``."""
        assert [call.outcome for call in self.read] == [CallFailure.PEER_LOST] * 3
        assert [call.outcome for call in self.crossing] == [CallFailure.UNDELIVERABLE] * 3
        self.network.run(BYE_TIMEOUT_S)
        assert self.b.executed.total() == 3
        assert self.a.node._state.peers == {}
        assert self.a.node.pending.has_capacity(self.b.node_id)


@pytest.fixture(params=range(5))
def scene(request: pytest.FixtureRequest) -> Leaving:
    return Leaving(request.param)


def test_calls_that_cross_a_bye_are_undeliverable_and_those_read_before_it_are_lost(scene: Leaving) -> None:
    scene.b.leave()
    scene.network.run_until(scene.ended, within_s=0.1)
    scene.check()


def test_bye_has_the_same_effect_when_it_arrives_before_all_other_updates(scene: Leaving) -> None:
    scene.network.gossip_loss = 1.0
    peer = scene.b.node._state.peers[scene.a.node_id]
    peer.announced = dict.fromkeys(peer.announced, 1 << 40)
    scene.b.leave()
    scene.network.run_until(scene.ended, within_s=0.1)
    assert scene.a.lost(scene.b)
    scene.check()


def test_bye_has_the_same_effect_when_its_gossip_arrives_first(scene: Leaving) -> None:
    scene.hear_of_it()
    scene.b.leave()
    assert not scene.ended(), "its own word is waited for"
    scene.network.run_until(scene.ended, within_s=0.1)
    scene.check()


def test_responses_in_flight_arrive_though_gossip_reports_that_their_sender_left() -> None:
    network = Network()
    a, b = start(network, "a", "b", handler_s=0.02)
    calls = [a.call(b) for _ in range(20)]
    network.run(0.01)
    hear_that_left(a, b)
    network.run_until(lambda: ended(*calls), within_s=0.2)
    assert all(isinstance(call.outcome, f.Reply) for call in calls)


def test_nothing_new_is_sent_to_a_peer_reported_as_left(scene: Leaving) -> None:
    scene.hear_of_it()
    with pytest.raises(LocalProtocolError, match="is not a member"):
        scene.a.call(scene.b)
    with pytest.raises(LocalProtocolError, match="is not a member"):
        scene.a.publish(scene.b, "e1")


def test_silent_peer_reported_as_left_is_lost_after_a_while(scene: Leaving) -> None:
    scene.b.freeze(60.0)
    scene.hear_of_it()
    before_s = scene.network.now_s
    scene.network.run_until(scene.ended, within_s=10.0)
    assert scene.network.now_s - before_s == pytest.approx(BYE_TIMEOUT_S, abs=0.3)
    assert {call.outcome for call in scene.read + scene.crossing} == {CallFailure.PEER_LOST}
    assert scene.a.node._state.peers == {}


def test_peer_reported_as_left_is_lost_when_its_connection_is_refused(scene: Leaving) -> None:
    scene.hear_of_it()
    scene.b.kill()
    scene.network.run_until(scene.ended, within_s=1.0)
    assert {call.outcome for call in scene.read + scene.crossing} == {CallFailure.PEER_LOST}


def test_peer_with_nothing_pending_is_removed_when_reported_as_left() -> None:
    network = Network()
    a, b = start(network, "a", "b")
    network.run(0.5)
    hear_that_left(a, b)
    assert a.node._state.peers == {}


def test_node_that_has_left_reads_nothing_more() -> None:
    network = Network()
    a, b = start(network, "a", "b")
    b.leave()
    calls = [a.call(b) for _ in range(3)]
    c = Process(network, "c")
    c.sight(b)
    network.run(0.09)
    assert b.alive
    assert b.executed.total() == 0
    assert [call.outcome for call in calls] == [CallFailure.UNDELIVERABLE] * 3
    assert "c" not in b.members


def test_calls_beyond_the_acknowledgement_of_a_protocol_error_are_undeliverable_and_never_executed() -> None:
    network = Network()
    a, b = start(network, "a", "b", handler_s=None)
    read = [a.call(b) for _ in range(3)]
    network.run(0.1)
    illegal = structs.replace(a.node._state.peers[b.node_id].link.envelope([f.Pong(1)]), ack=99)
    a.inject(b, encode_envelope(illegal))
    behind = [a.call(b) for _ in range(3)]
    network.run_until(lambda: ended(*read, *behind), within_s=0.1)
    assert [call.outcome for call in read] == [CallFailure.PEER_LOST] * 3
    assert [call.outcome for call in behind] == [CallFailure.UNDELIVERABLE] * 3
    network.run(5.0)
    assert b.executed.total() == 3
    call = a.call(b)
    network.run(0.5)
    assert b.executed.total() == 4, "a new link takes the place of the old one"
    last = a.call(b)
    network.run(0.0)
    b.kill()
    network.run_until(lambda: ended(call, last), within_s=1.0)
    assert [call.outcome, last.outcome] == [CallFailure.PEER_LOST] * 2, (
        "it has said nothing about this life of the link"
    )


def test_response_sent_during_shutdown_arrives_before_the_bye() -> None:
    network = Network()
    a, b = start(network, "a", "b", handler_s=None)
    call = a.call(b)
    network.run(0.1)

    def answer_and_leave() -> None:
        b.node.respond(a.node_id, reply(call.call_id))
        b.node.leave()

    b.do(answer_and_leave)
    network.run_until(lambda: ended(call), within_s=0.1)
    assert isinstance(call.outcome, f.Reply)


@pytest.mark.parametrize("seed", range(5))
def test_interrupted_events_and_calls_are_not_treated_as_done(seed: int) -> None:
    network = Network(seed)
    a, b = start(network, "a", "b")
    keys = [f"worker/{number}" for number in range(8)]
    calls = [a.ask(key, STUCK) for key in keys]
    a.tell(keys, STUCK)
    network.run(0.5)
    cut_off = {key for key, _, _ in b.listening}
    assert cut_off
    a.handler_s = 0.001
    b.retire(drain_s=0.2)
    network.run_until(lambda: not b.alive, within_s=3.0)
    assert {call.key for call in calls if call.outcomes and name_of(call.outcomes[0]) == "cancelled"} == cut_off
    assert {hearing.key for hearing in a.hearings} == set(keys), "they are heard at the next home"
    assert a.dead == []


def limited(network: Network) -> tuple[Process, Process]:
    """Two processes that know each other, of which neither ever answers, with small windows."""
    a, b = (Process(network, name, types=["worker"], handler_s=None, limits=LIMITS) for name in "ab")
    a.sight(b)
    network.run(1.0)
    return a, b


@pytest.mark.parametrize("kind", ["call", "event"])
def test_peer_that_ignores_its_window_loses_its_link(kind: str) -> None:
    network = Network()
    a, b = limited(network)
    link = a.node._state.peers[b.node_id].link
    for number in range(2 * LIMITS.calls.window_calls + 1):
        link.send(request(number) if kind == "call" else event(f"e{number}"))
    a.do(lambda: a.node._state.dirty.update({b.node_id: None}))
    network.run(0.1)
    assert [stray.code for stray in b.strays] == [WireCode.TOO_LARGE]
    assert [refusal.code for refusal in a.refusals] == [WireCode.TOO_LARGE]
    network.run(2.0)
    assert len(b.node._state.peers[a.node_id].handling) == 0


def test_peer_that_uses_a_call_id_twice_loses_its_link() -> None:
    network = Network()
    a, b = start(network, "a", "b", handler_s=None)
    call = a.call(b)
    a.node._state.peers[b.node_id].link.send(request(call.call_id))
    a.call(b)
    network.run(0.1)
    assert [stray.code for stray in b.strays] == [WireCode.BAD_FIELD]
    assert b.executed.total() == 1


def test_call_window_counts_abandoned_calls_until_their_handlers_end() -> None:
    network = Network()
    a, b = limited(network)
    calls = [a.call(b, deadline_s=0.1 if number < 2 else None) for number in range(LIMITS.calls.window_calls)]
    assert not a.node.can_send(b.node_id)
    assert a.node.can_publish(b.node_id), "events have a window of their own"
    network.run(0.1)
    assert not a.node.can_send(b.node_id), "given up, and not answered"
    network.run_until(lambda: a.node.can_send(b.node_id), within_s=0.1)
    assert [call.outcome for call in calls] == [CallFailure.DEADLINE, CallFailure.DEADLINE, None, None]
    assert a.node.pending.unanswered(b.node_id) == 2


def test_events_queued_beyond_the_window_are_sent_when_others_have_ended() -> None:
    network = Network()
    a, b = limited(network)
    for number in range(3 * LIMITS.events.window_events):
        a.publish(b, f"e{number}")
    network.run(0.1)
    assert b.heard == [(a.node_id, f"e{number}") for number in range(LIMITS.events.window_events)]
    assert a.node.unfinished_events == 3 * LIMITS.events.window_events
    assert not a.node.can_publish(b.node_id)
    b.handler_s = 0.001
    for _, _, pending_ack in list(b.listening):
        b.do(lambda pending_ack=pending_ack: b.node.event_done(a.node_id, pending_ack, "worker/a"))  # type: ignore[misc]
    network.run_until(lambda: a.node.unfinished_events == 0, within_s=1.0)
    assert b.heard == [(a.node_id, f"e{number}") for number in range(3 * LIMITS.events.window_events)]
    assert b.strays == []
