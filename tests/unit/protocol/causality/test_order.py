"""A message waits for the events that have led to it, and asks for those that don't come (SPEC.md section 8.9)."""

import pytest
from msgspec.structs import replace

from tests.unit.protocol.builders import make_record, node_id
from zmqagents.protocol.causality.ancestry import DETACHED, audience_of
from zmqagents.protocol.causality.order import FIRST_QUERY_S, CausalOrder, Waiter
from zmqagents.protocol.state import NodeLimits, NodeState
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.records import CAUSALITY, encode_record

KEY = "worker/a"


def stamp(number, publisher="publisher"):
    return f.Stamp(node_id(publisher), b"", number, audience_of([KEY]))


@pytest.fixture
def sent():
    return []


@pytest.fixture
def order(sent):
    state = NodeState(make_record("own"), NodeLimits(), 0.0)
    state.membership.merge(encode_record(replace(make_record("publisher"), features=frozenset({CAUSALITY}))), 0.0)
    return CausalOrder(state, lambda _, frame: sent.append(frame), list, lambda *_: False)


def hold_effect_of(order, number):
    waiter = Waiter(KEY, (stamp(number),), stamp(number, "relayer"), 0.0, lambda: None)
    assert not order.admit(KEY, f.CausalPast(b"", waiter.after), waiter.stamp)
    order.hold(waiter)
    return waiter


def test_event_waits_for_its_cause_and_later_ones_wait_until_it_has_started(order):
    waiter = hold_effect_of(order, 1)
    assert order.admit(KEY, DETACHED, stamp(1))
    assert waiter.woken
    assert not order.admit(KEY, DETACHED, stamp(2, "relayer"))
    order.resume(waiter, starts=True)
    assert order.admit(KEY, DETACHED, stamp(2, "relayer"))


def test_oldest_and_newest_missing_causes_are_queried_and_one_response_releases_all(order, sent):
    waiters = [hold_effect_of(order, number) for number in (1, 2, 3)]
    order.tick(FIRST_QUERY_S)
    assert sent == [f.EventQuery(KEY, stamp(1)), f.EventQuery(KEY, stamp(3))]
    order.receive(node_id("publisher"), f.EventSettled(KEY, stamp(3)), FIRST_QUERY_S)
    assert all(waiter.woken for waiter in waiters)
