"""Intervention handlers see each job, reminder and stored event once, wherever it comes from."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass

import pytest
from autogen_core import (
    AgentId,
    DefaultInterventionHandler,
    DropMessage,
    MessageContext,
    RoutedAgent,
    TopicId,
    message_handler,
    type_subscription,
)
from autogen_core.exceptions import MessageDroppedException

from tests.support.clusters import eventually
from tests.support.mistakes import name_of
from zmqagents import Retry, step, wait_for_signal

CLERK, TOPIC = AgentId("clerk", "1"), TopicId("orders", "1")

seen, ran = [], []


@pytest.fixture(autouse=True)
def _reset():
    seen.clear()
    ran.clear()


@dataclass
class Order:
    text: str


@type_subscription(TOPIC.type)
class Clerk(RoutedAgent):
    def __init__(self):
        super().__init__("Does what an order says")

    @message_handler
    async def on_order(self, message: Order, ctx: MessageContext) -> str:
        ran.append(message.text)
        if "fail" in message.text and len(ran) == 1:
            raise ConnectionResetError
        if "wait" in message.text:
            await step("note", str, message.text)
            await wait_for_signal("go")
        if "forward" in message.text:
            return await self.send_message(Order("onward"), AgentId("backoffice", "1"))
        return message.text

    async def save_state(self):
        return {}

    async def load_state(self, state):
        pass


class Backoffice(Clerk):
    pass


class Stamp(DefaultInterventionHandler):
    """Changes each order in place, and drops those that say so."""

    async def on_send(self, message, **_):
        seen.append(message.text)
        message.text += "!"
        return DropMessage if "drop" in message.text else message

    on_publish = on_send


def stamping(*, if_=True):
    return {"intervention_handlers": [Stamp()] if if_ else []}


def problems_in(caplog):
    """The name of each warning or error, and whether it has a traceback."""
    return [(name_of(record), bool(record.exc_info)) for record in caplog.records if record.levelno >= logging.WARNING]


wherever_it_is_first_seen = pytest.mark.parametrize("at_sender", [False, True], ids=["at the host", "at the sender"])


@wherever_it_is_first_seen
async def test_job_is_seen_once_for_all_its_attempts(wired, start_host, at_sender):
    await start_host(Clerk, **stamping())
    caller = await wired.host(**stamping(if_=at_sender))
    job = await caller.submit(Order("fail"), CLERK, retry=Retry(attempts=2))
    assert await job.result() == "fail!"
    assert (seen, ran) == (["fail"], ["fail!", "fail!"])


@wherever_it_is_first_seen
@pytest.mark.parametrize("is_local", [False, True], ids=["importable class", "local class"])
async def test_replay_on_the_next_host_gets_the_same_message(wired, start_host, at_sender, is_local):
    def new_settings():
        class Local(Stamp):
            pass

        return {"intervention_handlers": [Local() if is_local else Stamp()]}

    settings = new_settings()
    first = await start_host(Clerk, **settings)
    caller = await wired.host(**(settings if at_sender else {}))
    job = await caller.submit(Order("wait"), CLERK)
    await asyncio.sleep(5)
    await first.stop()
    await start_host(Clerk, **new_settings())
    await job.signal("go")
    assert await job.result() == "wait!"
    assert (seen, ran) == (["wait"], ["wait!", "wait!"])


async def test_job_is_not_seen_again_after_its_submitter_has_restarted(start_host):
    first = await start_host(Clerk, **stamping())
    job = await first.submit(Order("later"), CLERK, in_s=5)
    await first.stop()
    second = await start_host(Clerk, **stamping())
    assert await second.job(CLERK, job.id).result() == "later!"
    assert seen == ["later"]


async def test_job_that_its_host_has_changed_can_be_submitted_again(wired, start_host):
    await start_host(Clerk, **stamping())
    caller = await wired.host()
    for _ in range(2):
        job = await caller.submit(Order("once"), CLERK, job_id="one")
        assert await job.result() == "once!"
    assert (await job.message(), ran) == (Order("once"), ["once!"])


async def test_dropped_job_is_seen_again_only_when_an_operator_retries_it(wired, start_host, caplog):
    await start_host(Clerk, **stamping())
    job = await (await wired.host()).submit(Order("drop"), CLERK, retry=Retry())
    with pytest.raises(MessageDroppedException):
        await job.result()
    await job.retry()
    with pytest.raises(MessageDroppedException):
        await job.result()
    assert (seen, ran) == (["drop", "drop"], [])
    assert problems_in(caplog) == [("attempt-not-retried", False)] * 2


async def test_job_is_accepted_while_its_decision_is_pending(wired, start_host):
    class Undecided(DefaultInterventionHandler):
        async def on_send(self, message, **_):
            await asyncio.Event().wait()

    await start_host(Clerk, intervention_handlers=[Undecided()])
    job = await asyncio.wait_for((await wired.host()).submit(Order("a"), CLERK), 1)
    await job.cancel()
    assert not ran


async def test_mark_does_not_pass_to_the_calls_of_an_agent(wired, start_host):
    await start_host(Clerk)
    await start_host(Backoffice, **stamping())
    caller = await wired.host(**stamping())
    assert await caller.send_message(Order("forward"), CLERK) == "onward!"
    assert await (await caller.submit(Order("forward"), CLERK)).result() == "onward!"


async def test_each_occurrence_of_a_reminder_is_seen_once(start_host):
    host = await start_host(Clerk, **stamping())
    await host.remind(CLERK, Order("fail"), in_s=0, every_s=10)
    await asyncio.sleep(15)
    assert (seen, ran) == (["fail"] * 2, ["fail!"] * 3)


async def test_dropped_occurrence_is_not_retried_and_does_not_end_its_reminder(start_host, caplog):
    host = await start_host(Clerk, **stamping())
    await host.remind(CLERK, Order("drop"), in_s=0, every_s=10)
    await asyncio.sleep(15)
    assert (seen, ran) == (["drop"] * 2, [])
    assert problems_in(caplog) == [("dead-letter-stored", False)] * 2


@wherever_it_is_first_seen
async def test_durable_event_is_seen_once_for_all_its_attempts(wired, start_host, at_sender):
    await start_host(Clerk, **stamping())
    publisher = await wired.host(**stamping(if_=at_sender))
    await publisher.wait_for_agents("clerk")
    await publisher.publish_message(Order("fail"), TOPIC, durable=True)
    await eventually(lambda: len(ran) == 2, 600)
    assert (seen, ran) == (["fail"], ["fail!", "fail!"])


async def test_own_event_is_not_seen_again_when_it_comes_from_the_store(start_host):
    host = await start_host(Clerk, **stamping())
    await host.publish_message(Order("fail"), TOPIC, durable=True)
    await eventually(lambda: len(ran) == 2, 600)
    assert (seen, ran) == (["fail"], ["fail!", "fail!"])
