"""A caller that checks for capacity before each call never overflows the receiver's window, whatever both ends do."""

from __future__ import annotations

from collections import deque

from hypothesis import strategies as st
from hypothesis.stateful import invariant, precondition, rule

from tests.property.machines import Machine, assert_seen, walk
from tests.unit.protocol.builders import node_id
from zmqagents.protocol.link.calls import CallLimits, PendingCalls, ServedCalls, window_of
from zmqagents.protocol.link.windows import EXCESS

HOST, CALLER = node_id("host"), node_id("caller")
WINDOW = CallLimits(window_calls=2 * EXCESS, window_bytes=(64 << 10) * EXCESS, nested=2)
STRICT = CallLimits(window_calls=2, window_bytes=64 << 10, nested=2)
"""With these, a receiver takes as many as the caller may send, and not one more."""


class Windows(Machine):
    def __init__(self):
        super().__init__()
        self.pending = PendingCalls(WINDOW)
        self.served = ServedCalls(STRICT)
        self.sent, self.running, self.answered = deque(), deque(), deque()

    @rule(size=st.sampled_from([0, 1_000, 65_536, 65_537, 5 << 20]), nested=st.booleans(), count=st.integers(1, 9))
    def call(self, size, nested, count):
        window = window_of(size, 1 if nested else None)
        for _ in range(count):
            if not self.pending.has_capacity(HOST, window):
                self.seen["full window"] += 1
                return
            call_id = self.pending.next_id()
            self.pending.begin(call_id, HOST, None, None, size, window)
            self.sent.append((call_id, size, window))

    @precondition(lambda self: self.sent)
    @rule()
    def arrive(self):
        call_id, size, window = self.sent.popleft()
        self.served.arrived(CALLER, call_id, size, window)  # raises if there are too many
        self.running.append(call_id)

    @precondition(lambda self: self.running)
    @rule(newest=st.booleans())
    def end_a_handler(self, newest):
        call_id = self.running.pop() if newest else self.running.popleft()
        self.served.end(CALLER, call_id)
        self.answered.append(call_id)

    @precondition(lambda self: self.answered)
    @rule()
    def read_a_response(self):
        self.pending.end(self.answered.popleft(), HOST)
        self.seen["response"] += 1

    @precondition(lambda self: self.pending.calls)
    @rule()
    def give_up(self):
        self.pending.abandon(next(iter(self.pending.calls)))

    @rule()
    def lose_the_link(self):
        self.pending.lose_peer(HOST)
        self.served.lose_peer(CALLER)
        self.sent, self.running, self.answered = deque(), deque(), deque()

    @invariant()
    def caller_counts_every_unanswered_call(self):
        assert self.pending.unanswered(HOST) == len(self.sent) + len(self.running) + len(self.answered)

    def finish(self):
        while self.sent:
            self.arrive()


def test_receiver_never_refuses_a_caller_that_respects_its_windows():
    assert_seen(walk(Windows, examples=100, steps=30), ["response", "full window"])
