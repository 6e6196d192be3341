"""The wait for everything that a node has caused (SPEC.md section 8.9)."""

import pytest
from msgspec.structs import replace

from tests.unit.protocol.builders import make_record, node_id
from zmqagents.protocol.causality.ancestry import origin_of
from zmqagents.protocol.causality.idle import POLL_S, Activity, IdleWait
from zmqagents.protocol.state import NodeLimits, NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.records import CAUSALITY, encode_record

PEER = node_id("peer")
OURS = f.CausalPast(origin_of(node_id("own")), ())


class Bench:
    def __init__(self):
        own, peer = (replace(make_record(name), features=frozenset({CAUSALITY})) for name in ("own", "peer"))
        state = NodeState(own, NodeLimits(), 0.0)
        state.membership.merge(encode_record(peer), 0.0)
        self.queries = []
        self.activity = Activity(state, lambda _, frame: self.queries.append(frame), list)
        self.wait = IdleWait(state, self.activity)

    def is_over_after_report(self, period):
        self.activity.receive(PEER, f.IdleReport(self.queries.pop().token, period, [], [], True))
        return self.wait.step(0.0)


@pytest.fixture
def bench():
    return Bench()


def test_wait_ends_at_the_first_poll_after_the_last_handler(bench):
    bench.activity.begin("handler", "worker/a", OURS)
    assert not bench.wait.step(0.0)
    bench.activity.end("handler")
    assert bench.wait.step(POLL_S)


def test_wait_ends_only_when_two_waves_find_the_same_idle_period(bench):
    bench.activity.sent(PEER, OURS)
    assert not bench.wait.step(0.0)
    assert not bench.is_over_after_report(period=1)
    assert not bench.is_over_after_report(period=2)
    assert bench.is_over_after_report(period=2)
