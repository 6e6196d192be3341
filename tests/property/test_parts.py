"""The parts of a response arrive whole and in order; a handler is never far ahead, and never waits needlessly."""

from __future__ import annotations

from collections import deque

from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.protocol.agents.wiring import QUIET, Wiring
from zmqagents.protocol.agents.parts import AHEAD_BYTES
from zmqagents.protocol.link.fragments import FragmentLimits
from zmqagents.protocol.link.link import LinkLimits
from zmqagents.protocol.link.windows import weight_bytes
from zmqagents.protocol.state import NodeLimits
from zmqagents.protocol.wire import frames as f

PIECES = FragmentLimits(whole_bytes=9_000, min_fragment_bytes=2_000, max_fragment_bytes=4_000, shared_bytes=60_000)
LIMITS = NodeLimits(heartbeat_s=QUIET.heartbeat_s, link=LinkLimits(fragments=PIECES))
SIZES = st.sampled_from([0, 0, 0, 20, 3_000, 9_001, 20_000, 40_000])  # the last three travel in pieces
STEPS = st.lists(st.one_of(SIZES, st.sampled_from(["read", "read", "deliver", "deliver", "settle"])), max_size=80)


@settings(max_examples=60, deadline=None)
@given(STEPS, SIZES)
def test_parts_arrive_whole_and_in_order_while_the_handler_respects_its_credit(
    steps: list[int | str], answer_bytes: int
) -> None:
    wiring = Wiring()
    caller, host = wiring.join(0, limits=LIMITS), wiring.join(1, ["worker"], limits=LIMITS)
    host.slow.add("worker/a")
    call = caller.call("worker/a", in_parts=True)
    wiring.settle()
    sent: deque[f.AnswerPart] = deque()
    unread_bytes = 0

    def read() -> None:
        nonlocal unread_bytes
        part = call.parts.pop(0)
        assert part == sent.popleft()
        unread_bytes -= weight_bytes(part)
        caller.node.parts.read(part)
        caller.work()

    for number, step in enumerate(steps):
        if step == "settle":
            wiring.settle()
        elif step == "deliver" and (wires := wiring.ready(wiring.wires)):
            wiring.deliver(wires[number % len(wires)])
        elif step == "read" and call.parts:
            read()
        elif isinstance(step, int) and host.node.parts.has_credit(caller.node_id, call.sent_as):
            assert unread_bytes < AHEAD_BYTES
            part = f.AnswerPart(call.sent_as, str(number), "text", bytes(step))
            host.node.parts.send(caller.node_id, part)
            host.work()
            sent.append(part)
            unread_bytes += weight_bytes(part)
    if answer_bytes:
        host.node.respond(caller.node_id, f.Reply(call.sent_as, "Text", "text", b"." * answer_bytes))
    wiring.settle()
    while call.parts:
        read()
    wiring.settle()
    assert not sent
    assert call.outcomes == (["." * answer_bytes] if answer_bytes else [])
    assert answer_bytes or host.node.parts.has_credit(caller.node_id, call.sent_as)
    assert caller.node.counters.invalid_messages == host.node.counters.invalid_messages == 0
