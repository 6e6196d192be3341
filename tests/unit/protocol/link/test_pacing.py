"""Segments, and the window that paces them (SPEC.md section 5.2). Whole transfers are in tests/simulation."""

import pytest

from tests.unit.protocol.builders import reply, request
from tests.unit.protocol.link.test_link import NOW_S, OURS, OWN, PEER, THEIRS, make_link, receive, transmit
from zmqagents.protocol.link.pacing import JITTER_SAMPLES, WATCH_EVERY_S, LoopWatch, Pacer, PacingLimits, SegmentJoiner
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import SMALL_PART_BYTES, encode_frame


def segment(number, frame, start, stop=None):
    encoded = encode_frame(frame)
    return f.Envelope(PEER, OWN, THEIRS, number, OURS, 0, [f.Segment(start, len(encoded), encoded[start:stop])])


def test_cancelled_call_is_not_replaced_once_a_segment_of_it_has_left():
    link, call = make_link(), request(1, text="x" * 20_000)
    link.start_pacing(NOW_S, may_be_slow=True, is_on_subnet=False)
    link.send(call, 20_000)
    transmit(link)
    link.cancel(1)
    link.resend()
    frames = [frame for envelope in transmit(link) if envelope.first for frame in envelope.frames]
    assert frames[0] == f.Segment(0, len(encode_frame(call)), encode_frame(call)[:1_024])


def test_duplicate_of_an_earlier_frame_keeps_the_segments_of_the_next():
    link, frame = make_link(), reply(1, "x" * 100)
    receive(link, 1)
    link.receive(segment(2, frame, 0, 50), NOW_S)
    receive(link, 1)
    assert link.receive(segment(2, frame, 50), NOW_S) == [(2, frame)]


def test_unpaced_link_sends_small_parts_from_a_loss_until_all_is_acknowledged():
    link, frame = make_link(), reply(1, "x" * 20_000)
    link.send(frame, 20_000)
    transmit(link)
    link.resend()
    [parts] = link.transmit(NOW_S)
    assert max(map(len, parts)) == SMALL_PART_BYTES
    receive(link, ack=1)
    link.send(frame, 20_000)
    [parts] = link.transmit(NOW_S)
    assert max(map(len, parts)) == 20_000


@pytest.mark.parametrize(("read_s", "delay_ms"), [(WATCH_EVERY_S / 2, 0), (WATCH_EVERY_S + 0.01, 10), (0.5, 500)])
def test_acknowledgement_says_how_long_the_event_loop_was_blocked(read_s, delay_ms):
    loop = LoopWatch()
    loop.watch(0.0)
    joiner = SegmentJoiner(loop)
    joiner.read(read_s)
    assert joiner.ack(read_s).delay_ms == delay_ms


@pytest.mark.parametrize(("first_round_trip_s", "shrinks"), [(0.01, True), (0.4, False)])
def test_window_shrinks_for_a_queue_but_not_for_a_long_path(first_round_trip_s, shrinks, monkeypatch):
    monkeypatch.setattr(LoopWatch, "blocked_s", lambda *_: 0.0)
    pacer = Pacer(PacingLimits(), LoopWatch())
    pacer.restart(8_000)
    for sent_s, round_trip_s in enumerate([first_round_trip_s, *[0.4] * JITTER_SAMPLES]):
        pacer.cut(1, reply(1, "x" * 50_000), 2_000)
        pacer.flown(2_000, sent_s)
        pacer.arrived(pacer.sent)
        pacer.measure(0.0, sent_s + round_trip_s)
    assert (pacer.window_bytes < 8_000) == shrinks
