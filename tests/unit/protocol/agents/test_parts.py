"""Streamed responses: SPEC.md section 8.8."""

from __future__ import annotations

import pytest

from tests.unit.protocol.agents.wiring import Call, Site, Wiring
from zmqagents.errors import WireCode
from zmqagents.protocol import effects as e
from zmqagents.protocol.agents.parts import AHEAD_BYTES
from zmqagents.protocol.wire import frames as f


class Scene:
    """A caller that wants the answer of a slow handler in parts."""

    def __init__(self, *, in_parts: bool = True) -> None:
        self.wiring = Wiring()
        self.caller: Site = self.wiring.join(0)
        self.host: Site = self.wiring.join(1, ["worker"])
        self.host.slow.add("worker/a")
        self.call: Call = self.caller.call("worker/a", in_parts=in_parts)
        self.wiring.settle()

    def send(self, size_bytes: int = 0) -> None:
        """Send a part, whatever the credit."""
        self.host.node.parts.send(self.caller.node_id, f.AnswerPart(self.call.sent_as, "", "", bytes(size_bytes)))

    @property
    def has_credit(self) -> bool:
        return self.host.node.parts.has_credit(self.caller.node_id, self.call.sent_as)


@pytest.fixture
def scene() -> Scene:
    return Scene()


def test_handler_stops_when_its_reader_reads_nothing(scene: Scene) -> None:
    for _ in range(AHEAD_BYTES // 256):
        assert scene.has_credit
        scene.send()
    scene.wiring.settle()
    assert not scene.has_credit


def test_reading_renews_the_credit(scene: Scene) -> None:
    scene.send(AHEAD_BYTES)
    scene.wiring.settle()
    assert not scene.has_credit
    assert scene.caller.node.parts.read(scene.call.parts.pop())
    scene.wiring.settle()
    assert scene.has_credit


def test_caller_ends_the_link_with_a_node_that_ignores_its_credit(scene: Scene) -> None:
    for _ in range(AHEAD_BYTES // 256 + 1):
        scene.send()
    for parts in scene.host.node.transmit(scene.wiring.now_s):
        scene.caller.node.receive(scene.host.node_id, parts[1], scene.wiring.now_s)
    strays = [effect.code for effect in scene.caller.node.take_effects() if isinstance(effect, e.MessageRejected)]
    assert strays == [WireCode.TOO_LARGE]


def test_parts_of_an_abandoned_call_are_dropped(scene: Scene) -> None:
    scene.send()
    scene.caller.cancel(scene.call)
    scene.wiring.settle()
    assert scene.call.parts == []


def test_plain_call_gets_no_parts() -> None:
    scene = Scene(in_parts=False)
    assert not scene.host.node.parts.are_wanted(scene.caller.node_id, scene.call.sent_as)
    scene.send()
    scene.host.finish("worker/a")
    scene.wiring.settle()
    assert (scene.call.parts, scene.call.outcomes) == ([], ["1:"])


def test_credit_of_an_ended_call_does_not_carry_over(scene: Scene) -> None:
    scene.host.finish("worker/a")
    scene.caller.node._state.peer(scene.host.node_id).link.send(f.Credit(scene.call.sent_as, AHEAD_BYTES))
    call = scene.caller.call("worker/a")
    scene.wiring.settle()
    assert not scene.host.node.parts.are_wanted(scene.caller.node_id, call.sent_as)


def test_redirected_call_keeps_its_credit(scene: Scene) -> None:
    other = scene.wiring.join(2, {"worker": 10**9})  # the home of all agents from now on
    other.slow.add("worker/a")
    call = Call(scene.caller, "worker/a", "", None)
    call.in_parts = True
    scene.caller.node.agents.locations.learn("worker/a", other.node_id)
    call.go()
    scene.wiring.settle()
    assert call.asked[-1] == scene.host.node_id
    assert scene.host.node.parts.are_wanted(scene.caller.node_id, call.sent_as)
