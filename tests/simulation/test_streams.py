"""Streamed responses under broken connections and killed processes: no part is lost, duplicated or reordered."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

import pytest

from tests.simulation.application import Handler
from tests.simulation.network import Network
from tests.simulation.process import Call, Process, agent_at
from tests.unit.protocol.builders import reply, request
from zmqagents.protocol import effects as e
from zmqagents.protocol.agents.parts import AHEAD_BYTES
from zmqagents.protocol.wire import frames as f

PARTS = 300
SLOW_S = 0.01  # of a reader for one part; the handler is quicker


@dataclass(eq=False)
class Telling(Call):
    """A call whose answer comes in parts."""

    came: list[int] = field(default_factory=list)


class Teller(Process):
    """Answers in PARTS numbers, as its readers take them, and reads those of others slowly."""

    def __init__(self, network: Network, name: str) -> None:
        super().__init__(network, name)
        self._told: Counter[Handler] = Counter()
        """The parts that each handler has sent."""

    def listen(self, target: Teller) -> Telling:
        """Call the agent that the other process has for good."""
        call = Telling(self.node.pending.next_id(), "", target.node_id)
        frame = request(call.call_id, agent_at(target.node_id))
        assert self.node.call(target.node_id, frame, call, None, self.now_s, in_parts=True)
        self._settle()
        return call

    def apply(self, effect: e.Effect) -> None:
        """See Shell."""
        if isinstance(effect, e.PartReceived):
            effect.token.came.append(int(effect.frame.type_name))
            self.after(self.network.random.uniform(0, SLOW_S), lambda: self._read(effect.frame))
        elif isinstance(effect, e.PartsRequested):
            self._tell(effect.token)
        else:
            super().apply(effect)

    def _read(self, part: f.AnswerPart) -> None:
        self.node.parts.read(part)

    def work(self, handler: Handler) -> None:
        """See Application."""
        self._tell(handler)

    def _tell(self, handler: Handler) -> None:
        parts = self.node.parts
        while not handler.ended and self._told[handler] < PARTS and parts.has_credit(handler.peer, handler.call_id):
            size_bytes = self.network.random.choice([0, 0, 0, AHEAD_BYTES])
            parts.send(handler.peer, f.AnswerPart(handler.call_id, str(self._told[handler]), "", bytes(size_bytes)))
            self._told[handler] += 1
        if self._told[handler] == PARTS:
            self._finish(handler, reply(handler.call_id, "the end"))


def tellers(network: Network) -> tuple[Teller, Teller]:
    one, other = Teller(network, "one"), Teller(network, "other")
    one.sight(other)
    other.sight(one)
    network.run_until(lambda: one.knows(other) and other.knows(one))
    return one, other


@pytest.mark.parametrize("seed", range(5))
def test_brief_outages_neither_lose_nor_duplicate_a_part(seed: int) -> None:
    network = Network(seed)
    one, other = tellers(network)
    calls = [one.listen(other), one.listen(other), other.listen(one)]
    until_s = network.now_s + 60
    while not all(call.outcomes for call in calls):
        network.run(network.random.uniform(0, 0.3))
        network.blip("one", "other")
        assert network.now_s < until_s, "a handler waits for credit that never comes"
    assert [call.outcome for call in calls] == [reply(call.call_id, "the end") for call in calls]
    assert [call.came for call in calls] == [list(range(PARTS))] * 3


def test_stream_from_a_killed_process_ends_as_peer_lost_after_the_received_parts() -> None:
    network = Network()
    one, other = tellers(network)
    call = one.listen(other)
    network.run_until(lambda: len(call.came) > 50)
    other.kill()
    killed_s = network.now_s
    network.run_until(lambda: bool(call.outcomes))
    assert call.outcome is e.CallFailure.PEER_LOST
    assert network.now_s - killed_s < 1.0
    assert call.came == list(range(len(call.came)))
