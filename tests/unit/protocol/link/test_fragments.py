"""Fragmentation of large payloads: SPEC.md section 5.1."""

from __future__ import annotations

from collections import deque

import pytest
from msgspec.structs import replace

from tests.unit.protocol.agents.wiring import QUIET, Site, Wiring
from tests.unit.protocol.builders import event, reply, request
from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.link.fragments import (
    MAX_ANNOUNCED,
    QUEUE_S,
    CongestionWindow,
    Fragmenter,
    FragmentLimits,
    Reassembler,
)
from zmqagents.protocol.link.link import LinkLimits
from zmqagents.protocol.state import NodeLimits
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import encode_envelope

SIZES = FragmentLimits(whole_bytes=20, min_fragment_bytes=10, max_fragment_bytes=10, shared_bytes=500, most_bytes=40)
LIMITS = NodeLimits(heartbeat_s=QUIET.heartbeat_s, link=LinkLimits(fragments=SIZES))
LARGE, SMALL = "L" * 200, "s"
MAX_BYTES = 1_000


@pytest.fixture
def pair() -> tuple[Wiring, Site, Site]:
    """A caller and a host, to which 20 bytes are much."""
    wiring = Wiring()
    return wiring, wiring.join(0, limits=LIMITS), wiring.join(1, ["worker"], limits=LIMITS)


def texts(host: Site) -> list[str]:
    """What the agents of a host have handled, in order."""
    return [text for _, text in host.handled]


class TestOrder:
    """What passes what."""

    def test_small_call_and_its_response_pass_large_ones_both_ways(self, pair: tuple[Wiring, Site, Site]) -> None:
        wiring, caller, host = pair
        large, small = caller.call("worker/a", LARGE), caller.call("worker/a", SMALL)
        wiring.settle(lambda: bool(small.outcomes))
        assert (texts(host), large.outcomes) == ([SMALL], [])
        wiring.settle(lambda: LARGE in texts(host))
        small = caller.call("worker/a", SMALL)
        wiring.settle(lambda: bool(small.outcomes))
        assert large.outcomes == [], "its answer is on its way"
        wiring.settle()
        assert large.outcomes == [f"1:{LARGE}"]

    def test_large_calls_share_the_bandwidth(self, pair: tuple[Wiring, Site, Site]) -> None:
        wiring, caller, host = pair
        for text in (LARGE, LARGE, LARGE[:50]):
            caller.call("worker/a", text)
        wiring.settle()
        assert texts(host) == [LARGE[:50], LARGE, LARGE]

    def test_events_of_one_publisher_stay_in_order(self, pair: tuple[Wiring, Site, Site]) -> None:
        wiring, caller, host = pair
        for text in ("1", LARGE, "3", LARGE[:30], "5"):
            caller.publish(text, "worker/a")
        wiring.settle()
        assert texts(host) == ["1", LARGE, "3", LARGE[:30], "5"]
        assert caller.node.unfinished_events == 0

    def test_event_passes_the_large_one_of_another_publisher(self, pair: tuple[Wiring, Site, Site]) -> None:
        wiring, caller, host = pair
        for publisher, text in (("p/1", LARGE), ("p/1", "2"), ("p/2", "3")):
            caller.node.deliver(replace(event(text, text=text), sender=publisher), wiring.now_s)
        caller.work()
        wiring.settle()
        assert texts(host) == ["3", LARGE, "2"]

    def test_payloads_in_flight_stay_within_the_bound_of_the_receiver(self) -> None:
        cutter = Fragmenter(SIZES)
        for number in (1, 2, 3):
            cutter.begin(number, reply(number, LARGE), 0)
        numbers = [cutter.next_fragment(number, 0.0).number for number in range(4, 44)]
        assert numbers == [1, 2] * 20, "600 bytes would be too many"
        assert cutter.next_fragment(44, 0.0).number == 3

    def test_cancelled_call_leaves_its_share_to_others(self) -> None:
        cutter = Fragmenter(SIZES)
        for number in (1, 2):
            cutter.begin(number, request(number, text=LARGE), 0)
            cutter.next_fragment(10, 0.0)
            cutter.give_up(number)
        for number in (3, 4):
            cutter.begin(number, reply(number, LARGE), 0)
        assert [cutter.next_fragment(number, 0.0).number for number in range(11, 15)] == [3, 4, 3, 4]


class TestEnds:
    """Calls that end while they are on their way."""

    def test_cancelled_call_sends_no_more_and_is_answered(self, pair: tuple[Wiring, Site, Site]) -> None:
        wiring, caller, host = pair
        call = caller.call("worker/a", LARGE)
        wiring.settle(lambda: wiring.sent["Piece"] >= 8)
        caller.cancel(call)
        wiring.settle()
        assert wiring.sent["Piece"] < len(LARGE) / SIZES.max_fragment_bytes
        assert (host.handled, len(host.node.served), caller.node.pending.unanswered(host.node_id)) == ([], 0, 0)
        assert caller.node.is_quiet()

    def test_timeout_of_a_call_runs_while_its_fragments_arrive(self, pair: tuple[Wiring, Site, Site]) -> None:
        wiring, caller, host = pair
        host.slow.add("worker/a")
        caller.call("worker/a", LARGE, timeout_s=5.0)
        wiring.settle(lambda: wiring.sent["Piece"] >= 8)
        wiring.now_s += 2.0
        wiring.settle()
        frame = host.running[0].frame
        assert isinstance(frame, f.Request)
        assert frame.timeout_ms == pytest.approx(3_000, abs=1)

    def test_incompletely_sent_call_was_certainly_not_executed(self, pair: tuple[Wiring, Site, Site]) -> None:
        wiring, caller, host = pair
        call = caller.call("worker/a", LARGE)
        wiring.settle(lambda: wiring.sent["Piece"] >= 8)
        wiring.reset(caller, host)
        assert (call.asked, call.outcomes) == ([host.node_id] * 2, []), "it is sent anew"
        wiring.pass_time(2.0)
        assert (call.outcomes, texts(host)) == ([f"1:{LARGE}"], [LARGE])

    def test_partly_sent_events_are_sent_again_after_a_reset(self, pair: tuple[Wiring, Site, Site]) -> None:
        wiring, caller, host = pair
        for text in (LARGE, "2"):
            caller.publish(text, "worker/a")
        wiring.settle(lambda: wiring.sent["Piece"] >= 8)
        wiring.reset(host, caller)
        wiring.pass_time(2.0)
        assert (texts(host), caller.node.unfinished_events) == ([LARGE, "2"], 0)


class TestHostilePeer:
    """What the receiver refuses."""

    @pytest.mark.parametrize(
        "pieces",
        [
            pytest.param([(2, 10)], id="of no LARGE"),
            pytest.param([(1, 0)], id="without bytes, for ever"),
            pytest.param([(1, 9)], id="too small"),
            pytest.param([(1, 10), (1, 16)], id="more than is left"),
            pytest.param([(1, 25), (1, 10)], id="after the last one"),
        ],
    )
    def test_fragment_that_does_not_fit_is_refused(self, pieces: list[tuple[int, int]]) -> None:
        reassembler = reassembler_of(25)
        with pytest.raises(RemoteProtocolError) as caught:
            for number, size in pieces:
                reassembler.take(f.Piece(number, bytes(size)))
        assert caught.value.code is WireCode.BAD_FIELD

    def test_payload_over_the_limit_is_refused_when_announced(self) -> None:
        with pytest.raises(RemoteProtocolError) as caught:
            reassembler_of(MAX_BYTES + 1)
        assert caught.value.code is WireCode.TOO_LARGE

    def test_total_size_of_incomplete_payloads_is_bounded(self) -> None:
        reassembler = reassembler_of(300, 200, 10)
        for number in (1, 2):
            reassembler.take(f.Piece(number, bytes(10)))
        with pytest.raises(RemoteProtocolError) as caught:
            reassembler.take(f.Piece(3, bytes(10)))
        assert caught.value.code is WireCode.TOO_LARGE

    def test_complete_payloads_no_longer_count(self) -> None:
        reassembler = Reassembler(SIZES)
        for number in range(1, 5):
            reassembler.announced(number, 0, f.Large(300, reply(number)), MAX_BYTES, 0.0)
            assert reassembler.take(f.Piece(number, bytes(200))) is None
            assert reassembler.take(f.Piece(number, bytes(100))) is not None

    def test_number_of_announced_payloads_is_bounded(self) -> None:
        reassembler = reassembler_of(*[30] * MAX_ANNOUNCED)
        with pytest.raises(RemoteProtocolError) as caught:
            reassembler.announced(0, 0, f.Large(30, reply(1)), MAX_BYTES, 0.0)
        assert caught.value.code is WireCode.TOO_LARGE

    def test_illegal_fragment_resets_the_link_and_it_comes_back(self, pair: tuple[Wiring, Site, Site]) -> None:
        wiring, caller, host = pair
        caller.node._state.peer(host.node_id).link.send(f.Piece(1, b"x"))
        caller.work()
        wiring.pass_time(2.0)
        assert host.node.counters.resets == 1
        call = caller.call("worker/a", LARGE)
        wiring.settle()
        assert call.outcomes == [f"1:{LARGE}"]


class TestPace:
    """How much may be unacknowledged."""

    @pytest.mark.parametrize(
        ("bytes_per_s", "way_s", "least", "most"),
        [
            pytest.param(2e9, 0.001, 8 << 20, 8 << 20, id="within a machine: all there may be"),
            pytest.param(1e8, 0.001, 1e8 * QUEUE_S / 2, 1e8 * QUEUE_S * 2, id="LAN: what it carries in a moment"),
            pytest.param(2e6, 0.001, 1 << 18, 1 << 18, id="slow line: four small pieces"),
            pytest.param(5e7, 0.1, 5e7 * 0.1, 8 << 20, id="far line: enough to fill it"),
        ],
    )
    def test_window_adapts_to_the_bandwidth(self, bytes_per_s: float, way_s: float, least: float, most: float) -> None:
        assert least <= window_of_line(bytes_per_s, way_s) <= most


def test_fragment_on_a_fast_network_is_a_single_part() -> None:
    piece = f.Piece(1, bytes(FragmentLimits().max_fragment_bytes))
    wire = encode_envelope(f.Envelope(b"s" * 16, b"d" * 16, 1, 1, 1, 0, [piece]))
    assert len(wire) == 2, "the header and the payload"


def window_of_line(bytes_per_s: float, way_s: float) -> int:
    """The window after 1,000 pieces over a line that takes ``way_s`` there and back, and queues what is too much."""
    pace = CongestionWindow(FragmentLimits())
    flying: deque[tuple[int, int, float, float]] = deque()
    flying_bytes, now_s, free_at_s = 0, 0.0, 0.0
    for number in range(1, 1_001):
        while flying and flying_bytes + pace.fragment_bytes > pace.window_bytes:
            acked, size, sent_s, now_s = flying.popleft()
            pace.acknowledged(acked, now_s - sent_s, flying_bytes, number - 1)
            flying_bytes -= size
        free_at_s = max(free_at_s, now_s) + pace.fragment_bytes / bytes_per_s
        flying.append((number, pace.fragment_bytes, now_s, free_at_s + way_s))
        flying_bytes += pace.fragment_bytes
    return pace.window_bytes


def reassembler_of(*sizes: int) -> Reassembler:
    """One that was told of payloads of these sizes, numbered from 1."""
    reassembler = Reassembler(SIZES)
    for number, size in enumerate(sizes, 1):
        reassembler.announced(number, 0, f.Large(size, request(number)), MAX_BYTES, 0.0)
    return reassembler
