"""Which durable message may go to which host."""

import asyncio

import pytest

from tests.support.clusters import eventually
from zmqagents.runtime.durable.attempt import dispatch_order
from zmqagents.runtime.durable.core.message import DurableMessage, Kind

OWN, OLD, NEW = b"own", b"old", b"new"


@pytest.fixture
def order():
    return dispatch_order.DispatchOrder(OWN, lambda agent: agent.startswith("stateless"))


def job(number, agent="a/1"):
    return DurableMessage(Kind.JOB, agent, str(number), "Work", created_us=number, due_ms=0)


def held(order, number, agent="a/1"):
    message = job(number, agent)
    order.hold(message)
    return message


async def test_message_follows_earlier_ones_only_to_their_host(order):
    assert order.admit(held(order, 1), OLD)
    assert not order.admit(held(order, 2), NEW)
    assert order.admit(held(order, 2), OLD)
    assert order.admit(held(order, 3, "a/2"), NEW)


async def test_returned_messages_leave_in_their_original_order(order):
    dispatched = []

    async def dispatch(message):
        await order.wait(message)
        assert order.admit(message, OWN)
        dispatched.append(message.id)

    await asyncio.gather(*(dispatch(held(order, number)) for number in (3, 4, 2, 1)))
    assert dispatched == list("1234")
    assert order._entries == order._by_agent == {}


async def test_message_that_a_previous_host_retains_blocks_only_for_a_while(order, monkeypatch):
    monkeypatch.setattr(dispatch_order, "RETURN_S", 0.0)
    assert order.admit(held(order, 1), OLD)
    assert [order.admit(held(order, 2), NEW) for _ in range(2)] == [False, True]


async def test_stateless_agents_are_spread_over_hosts(order):
    assert order.admit(held(order, 1, "stateless/1"), OLD)
    assert order.admit(held(order, 2, "stateless/1"), NEW)


async def test_host_refuses_later_messages_until_the_returned_ones_have_come_again():
    returned = dispatch_order.ReturnedMessages()
    returned.add(job(1))
    assert returned.admit(job(2, "a/2"))
    arrivals = [(2, False), (1, True), (3, False), (2, True), (3, True), (4, True)]
    assert [(number, returned.admit(job(number))) for number, _ in arrivals] == arrivals


async def test_returned_message_that_never_comes_again_is_forgotten(monkeypatch):
    monkeypatch.setattr(dispatch_order, "RESEND_S", 0.01)
    returned = dispatch_order.ReturnedMessages()
    returned.add(job(1))
    await eventually(lambda: returned.admit(job(2)))
