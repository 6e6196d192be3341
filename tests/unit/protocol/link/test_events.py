"""Events that are unfinished at a peer, or here (SPEC.md sections 5 and 8.5)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.unit.protocol.builders import event
from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.link.events import EventInbox, EventLimits, EventOutbox, PendingAck, Sent
from zmqagents.protocol.link.windows import weight_bytes
from zmqagents.protocol.wire.bounds import MAX_EVENT_HOPS
from zmqagents.protocol.wire.frames import Event

EMPTY_WEIGHT = weight_bytes(event("e1", text=""))


def sent(event: Event) -> Sent:
    """The event as the outbox keeps it."""
    return Sent(event, weight_bytes(event))


def outbox_with(*sizes_bytes: int, window_events: int = 3, payload_bytes: int = 100) -> EventOutbox:
    """``payload_bytes``: of two events in a window."""
    window_bytes = 2 * EMPTY_WEIGHT + payload_bytes
    outbox = EventOutbox(EventLimits(window_events=window_events, window_bytes=window_bytes))
    for number, size_bytes in enumerate(sizes_bytes, 1):
        outbox.sent(number, sent(event(f"e{number}", text="x" * size_bytes)))
    return outbox


def test_outbox_keeps_events_until_they_are_finished() -> None:
    outbox = outbox_with(1, 1, 1)
    assert [one.event.message_id for one in outbox.done([1, 3])] == ["e1", "e3"]
    assert len(outbox) == 1
    assert [kept.event.message_id for kept in outbox.drain()] == ["e2"]


def test_outbox_takes_a_finish_once() -> None:
    outbox = outbox_with(60, 60)
    assert len(outbox.done([1, 1, 9])) == 1
    assert outbox.done([1]) == []
    assert outbox.has_capacity(), "the bytes were given back once"


def test_outbox_is_full_at_its_event_limit() -> None:
    outbox = outbox_with(0, 0, 0, payload_bytes=10_000)
    assert not outbox.has_capacity()
    outbox.done([2])
    assert outbox.has_capacity()


def test_outbox_is_full_at_its_byte_limit() -> None:
    outbox = outbox_with(60, 60)
    assert not outbox.has_capacity()
    outbox.done([1])
    assert outbox.has_capacity()


def test_empty_outbox_accepts_an_event_of_any_size() -> None:
    assert outbox_with(window_events=1, payload_bytes=-2 * EMPTY_WEIGHT).has_capacity()


def test_events_of_no_size_fill_a_window_too() -> None:
    assert not outbox_with(0, 0, window_events=9, payload_bytes=0).has_capacity()


def test_drained_outbox_returns_its_events_in_order_and_resets() -> None:
    outbox = outbox_with(50, 50, 50)
    assert [kept.event.message_id for kept in outbox.drain()] == ["e1", "e2", "e3"]
    assert (len(outbox), outbox.has_capacity(), outbox.drain()) == (0, True, [])


def test_one_event_per_hop_count_exceeds_the_window_if_none_has_more_hops() -> None:
    outbox = outbox_with(0, 0, 0, payload_bytes=10_000)
    rooms = []
    for number, hops in enumerate((3, 1, 2, 5, 4), 4):
        rooms.append([hops for hops in range(7) if outbox.has_capacity(hops)])
        outbox.sent(number, sent(replace(event(f"e{number}"), hops=hops)))
    assert rooms == [[1, 2, 3, 4, 5, 6], [4, 5, 6], [4, 5, 6], [4, 5, 6], [6]]
    outbox.done([4, 7])
    assert [hops for hops in range(7) if outbox.has_capacity(hops)] == [5, 6]


def test_event_that_may_exceed_the_window_can_have_any_size() -> None:
    outbox = outbox_with(10_000)
    outbox.sent(2, sent(replace(event("e2", text="x" * 10_000), hops=1)))
    assert (outbox.has_capacity(1), outbox.has_capacity(2)) == (False, True)


def test_waiting_events_with_the_most_hops_go_first() -> None:
    outbox = outbox_with(0, 0, 0, payload_bytes=10_000)
    for hops in (0, 1, 2, 1):
        outbox.defer(Sent(replace(event(f"hops {hops}"), hops=hops), 1))
    assert not outbox.has_capacity(1), "it would overtake"
    taken = []
    while (kept := outbox.take()) is not None:
        taken.append(kept.event.message_id)
        outbox.sent(10 + len(taken), kept)
    assert (taken, len(outbox)) == (["hops 2"], 7)
    outbox.done([1, 2, 3])
    while (kept := outbox.take()) is not None:
        taken.append(kept.event.message_id)
        outbox.sent(10 + len(taken), kept)
    assert taken == ["hops 2", "hops 1", "hops 1"]
    assert [one.event.message_id for one in outbox.drain()] == ["hops 2", "hops 1", "hops 1", "hops 0"]


def test_inbox_accepts_exactly_what_the_outbox_may_send() -> None:
    inbox = EventInbox(EventLimits(window_events=3))
    for number in range(6):
        inbox.receive(number, 1)
    farthest = [inbox.receive(6 + hops, 1, hops=hops) for hops in (1, 2, MAX_EVENT_HOPS)][-1]
    for hops in (0, 1, 2, MAX_EVENT_HOPS, MAX_EVENT_HOPS + 1):
        with pytest.raises(RemoteProtocolError, match="the window is 3"):
            inbox.receive(9, 1, hops=hops)
    assert farthest.finish()
    inbox.receive(9, 1, hops=3)


def test_waiting_event_is_sent_in_order_when_there_is_capacity() -> None:
    outbox = outbox_with(0, 0, 0, payload_bytes=10_000)
    for message_id in ("e4", "e5"):
        outbox.defer(Sent(event(message_id), 1))
    assert (outbox.take(), len(outbox)) == (None, 5)
    outbox.done([1, 2])
    assert not outbox.has_capacity(), "it would overtake"
    for number in (4, 5):
        kept = outbox.take()
        assert kept is not None
        assert kept.event.message_id == f"e{number}"
        outbox.sent(number, kept)
    assert outbox.take() is None
    assert len(outbox) == 3


def test_drained_outbox_returns_waiting_events_after_sent_ones() -> None:
    outbox = outbox_with(0, 0, 0)
    outbox.defer(Sent(event("e4"), 1))
    assert [one.event.message_id for one in outbox.drain()] == ["e1", "e2", "e3", "e4"]
    assert (len(outbox), outbox.take(), outbox.has_capacity()) == (0, None, True)


def inbox_with(count: int, *, weight: int = 0) -> tuple[EventInbox, list[PendingAck]]:
    inbox = EventInbox(EventLimits(window_events=3, window_bytes=1_000))
    return inbox, [inbox.receive(number, weight) for number in range(1, count + 1)]


def test_inbox_reports_the_number_of_an_event_once() -> None:
    inbox, [_, second] = inbox_with(2)
    assert (second.finish(), second.finish(), inbox.done, len(inbox)) == (True, False, [2], 1)


def test_event_is_finished_by_its_last_recipient() -> None:
    inbox, _ = inbox_with(0)
    pending_ack = inbox.receive(1, 0, recipients=3)
    assert (pending_ack.finish(2), pending_ack.finish(), inbox.done) == (False, True, [1])


def test_inbox_accepts_a_sender_that_respects_its_window() -> None:
    inbox_with(3)[0].receive(1, 0)
    inbox_with(1, weight=1_500)[0].receive(1, 0)


@pytest.mark.parametrize(("count", "weight"), [(6, 0), (2, 1_000)])
def test_inbox_refuses_a_sender_that_ignores_its_window(count: int, weight: int) -> None:
    inbox, [first, *_] = inbox_with(count, weight=weight)
    with pytest.raises(RemoteProtocolError, match="unfinished events") as caught:
        inbox.receive(1, 0)
    assert caught.value.code is WireCode.TOO_LARGE
    first.finish()
    inbox.receive(1, 0)


def test_large_event_leaves_small_ones_a_window_until_they_fill_it() -> None:
    outbox = EventOutbox(EventLimits(window_bytes=1_000))
    outbox.sent(1, Sent(event("large"), 100 << 20))
    assert (outbox.has_capacity(), outbox.has_capacity(small=True)) == (False, True)
    outbox.sent(2, Sent(event("small"), 1_000))
    assert not outbox.has_capacity(small=True)
    outbox.done([1])
    assert not outbox.has_capacity(small=True)


def test_inbox_admits_only_small_events_beside_one_of_twice_the_window() -> None:
    inbox = EventInbox()
    large = inbox.receive(1, 100 << 20)
    inbox.receive(2, 300)
    with pytest.raises(RemoteProtocolError):
        inbox.receive(3, 2 << 20)
    large.finish()
    assert (inbox.load.weight_bytes, inbox.large_bytes) == (300, 0)
