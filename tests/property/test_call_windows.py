"""A caller that checks for capacity before each call never overflows the receiver's window, whatever both ends do."""

from __future__ import annotations

from collections import deque

from hypothesis import given
from hypothesis import strategies as st

from tests.unit.protocol.builders import node_id
from zmqagents.protocol.link.calls import CallLimits, PendingCalls, ServedCalls, Window, window_of
from zmqagents.protocol.link.windows import EXCESS

HOST, CALLER = node_id("host"), node_id("caller")
WINDOW = CallLimits(window_calls=2 * EXCESS, window_bytes=(64 << 10) * EXCESS, nested=2)
STRICT = CallLimits(window_calls=2, window_bytes=64 << 10, nested=2)
"""With these, a receiver takes as many as the caller may send, and not one more."""

STEPS = st.one_of(
    st.tuples(st.just("call"), st.sampled_from([0, 1_000, 65_536, 65_537, 5 << 20]), st.booleans()),
    st.sampled_from([("arrive",), ("handled", 0), ("handled", 1), ("answered",), ("give up",), ("lose",)]),
)


@given(st.lists(STEPS, max_size=200))
def test_receiver_never_refuses_a_caller_that_respects_its_windows(steps: list[tuple[object, ...]]) -> None:
    pending: PendingCalls[None] = PendingCalls(WINDOW)
    served: ServedCalls[None] = ServedCalls(STRICT)
    there: deque[tuple[int, int, Window]] = deque()
    handled: deque[int] = deque()
    back: deque[int] = deque()
    for what, *arguments in steps:
        if what == "call":
            size, nested = arguments
            assert isinstance(size, int)
            window = window_of(size, 1 if nested else None)
            if pending.has_capacity(HOST, window):
                call_id = pending.next_id()
                pending.begin(call_id, HOST, None, None, size, window)
                there.append((call_id, size, window))
        elif what == "arrive" and there:
            served.arrived(CALLER, *there[0])  # raises if there are too many
            handled.append(there.popleft()[0])
        elif what == "handled" and handled:
            handled.rotate(1 if arguments == [1] else 0)
            call_id = handled.popleft()
            served.end(CALLER, call_id)
            back.append(call_id)
        elif what == "answered" and back:
            pending.end(back.popleft(), HOST)
        elif what == "give up" and pending.calls:
            pending.abandon(next(iter(pending.calls)))
        elif what == "lose":
            pending.lose_peer(HOST)
            served.lose_peer(CALLER)
            there.clear()
            handled.clear()
            back.clear()
    everything = len(there) + len(handled) + len(back)
    assert pending.unanswered(HOST) == everything
