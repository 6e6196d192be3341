"""The backlog for slow readers is bounded, per reader and in total."""

from __future__ import annotations

import pytest
import zmq

from zmqagents.transport.zeromq.backlog import MAX_WAITING, RelayQueues

A, B, C = (bytes([number]) * 16 for number in (1, 2, 3))
LARGE = [b"x" * 1_000]


class Tracker(zmq.MessageTracker):
    """Of a message that libzmq has until the test says that it has left."""

    left = False

    @property
    def done(self) -> bool:
        return self.left


@pytest.fixture
def backlog() -> RelayQueues:
    return RelayQueues(each_bytes=5_000, all_bytes=12_000)


def fill(backlog: RelayQueues, node: bytes) -> int:
    """How many messages of 1,000 bytes it takes for the node."""
    count = 0
    while backlog.enqueue(node, LARGE, 1_000):
        count += 1
    return count


def test_messages_wait_in_order(backlog: RelayQueues) -> None:
    for text in (b"1", b"2"):
        assert backlog.enqueue(A, [text], 1)
    assert A in backlog
    assert B not in backlog
    assert backlog.first(A) == [b"1"]
    backlog.dequeue(A)
    assert backlog.first(A) == [b"2"]
    backlog.dequeue(A)
    assert (A in backlog, backlog.waiting, backlog.size_bytes, backlog.destinations()) == (False, 0, 0, [])


def test_each_destination_is_bounded_and_later_ones_get_the_remainder(backlog: RelayQueues) -> None:
    assert fill(backlog, A) == 4
    assert fill(backlog, B) == 3
    assert fill(backlog, C) == 2
    assert backlog.size_bytes <= 12_000
    assert backlog.forget(A) == 4
    assert fill(backlog, C) == 2
    assert backlog.forget(A) == 0


def test_one_message_is_always_taken_whatever_its_size(backlog: RelayQueues) -> None:
    assert backlog.enqueue(A, LARGE, 11_000)
    assert not backlog.enqueue(A, LARGE, 1)
    assert backlog.enqueue(B, LARGE, 11_000)
    assert not backlog.enqueue(C, LARGE, 1)  # there is nothing left at all


def test_small_messages_are_bounded_in_number() -> None:
    backlog = RelayQueues(each_bytes=1 << 30, all_bytes=1 << 30)
    taken = sum(backlog.enqueue(A, [b""], 0) for _ in range(MAX_WAITING + 5))
    assert taken == MAX_WAITING


def test_large_messages_count_until_libzmq_is_done_with_them(backlog: RelayQueues) -> None:
    first, second = Tracker(), Tracker()
    assert backlog.can_send(A, 9_000)
    backlog.add_in_flight(A, first, 2_000)
    assert not backlog.can_send(A, 2_000)
    assert backlog.can_send(A, 500)
    backlog.add_in_flight(A, second, 500)
    assert fill(backlog, A) == 2
    first.left = True
    assert backlog.can_send(A, 2_000)
    second.left = True
    assert backlog.forget(A) == 2
    assert backlog.size_bytes == 0


def test_reap_forgets_sent_messages(backlog: RelayQueues) -> None:
    tracker = Tracker()
    backlog.add_in_flight(A, tracker, 12_000)
    assert not backlog.has_capacity(B, 1)
    tracker.left = True
    assert backlog.has_capacity(B, 1)
    assert backlog.size_bytes == 0
