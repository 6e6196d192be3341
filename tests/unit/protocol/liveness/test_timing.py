"""How long a handshake with a member is taken to be."""

import pytest

from tests.unit.protocol.builders import make_record, node_id
from zmqagents.protocol.liveness.dial import MAX_HANDSHAKE_S, Dial
from zmqagents.protocol.liveness.timing import PathTimer
from zmqagents.protocol.state import NodeLimits, NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import decode_envelope

PEER = node_id("peer")


class Bench:
    """A member that is reached through a forwarder."""

    def __init__(self):
        self.now_s = 100.0
        self.state = NodeState(make_record("own"), NodeLimits(), self.now_s)
        self.dials = []
        self.timer = PathTimer(self.state, lambda _: self.dials)
        self.peer = self.state.peer(PEER)
        self.peer.forwarded = 1

    def pings(self, seconds=0.25, *, is_watched=False):
        for _ in range(round(seconds / 0.25)):
            self.now_s += 0.25
            self.timer.check(self.peer, self.now_s, is_watched=is_watched)
        direct, self.state.direct = self.state.direct, []
        return [frame for _, parts in direct for frame in decode_envelope(parts).frames]

    def answer(self, ping, after_s, *, was_blocked=False):
        self.timer.answered(self.peer, f.Pong(ping.token + was_blocked), self.now_s + after_s)

    def measure(self, round_trip_s, *, was_blocked=False):
        while not (pings := self.pings(is_watched=True)):
            assert self.now_s < 1_000
        self.answer(*pings, round_trip_s, was_blocked=was_blocked)

    @property
    def handshake_s(self):
        return pytest.approx(self.timer.handshake_s(PEER))


@pytest.fixture
def bench():
    return Bench()


@pytest.mark.parametrize(("round_trip_s", "handshake_s"), [(0.42, 1.68), (60, MAX_HANDSHAKE_S)])
def test_handshake_takes_four_round_trips_up_to_a_limit(bench, round_trip_s, handshake_s):
    assert bench.handshake_s == 0
    bench.measure(round_trip_s)
    assert bench.handshake_s == handshake_s


def test_passing_delay_is_forgotten_and_a_quick_path_is_left_alone(bench):
    bench.measure(0.9)
    bench.measure(0.001)
    assert bench.handshake_s == 0.004
    assert bench.pings(100) == []


@pytest.mark.parametrize(("is_busy", "estimates"), [(False, [0.004, 0.004, 1.6]), (True, [0.004] * 3)])
def test_estimate_rises_after_three_slow_round_trips_unless_the_member_was_busy(bench, is_busy, estimates):
    bench.measure(0.001)
    for estimate in estimates:
        bench.measure(0.4, was_blocked=is_busy)
        assert bench.handshake_s == estimate


def test_response_says_whether_the_event_loop_was_blocked(bench):
    bench.state.loop.tick(100.0)
    assert [bench.timer.pong_for(f.Ping(8, 0), at_s) for at_s in (100.1, 103.0)] == [f.Pong(8), f.Pong(9)]


def test_slow_path_is_measured_ever_more_rarely(bench):
    bench.measure(0.42)
    assert len(bench.pings(1_024)) == 10


def test_late_response_is_not_taken_for_that_of_the_next_ping(bench):
    first, _ = bench.pings(1.25)
    bench.answer(first, 0.001)
    assert bench.handshake_s == 0


def test_quick_dial_saves_the_ping(bench):
    bench.dials.append(Dial(("x",), 0.0, up=True, handshake_s=0.003))
    assert bench.pings(100) == []
    assert bench.handshake_s == 0.003


def test_estimate_outlasts_its_path_until_the_next_is_measured(bench):
    bench.dials.append(Dial(("x",), 0.0, handshake_s=0.003))  # from the time on the LAN
    bench.measure(0.1)
    bench.peer.forwarded = None
    bench.pings()
    assert bench.handshake_s == 0.4
    bench.peer.forwarded = 2
    bench.measure(0.42)
    assert bench.handshake_s == 1.68


def test_member_without_a_path_is_judged_by_its_quickest_dial(bench):
    bench.dials += [Dial(("x",), 0.0, handshake_s=seconds) for seconds in (2.0, None, 1.5)]
    assert bench.handshake_s == 1.5
