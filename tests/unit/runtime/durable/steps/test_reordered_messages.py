"""A replay makes its submits and signals in another order, or with other messages."""

import asyncio

import pytest
from autogen_core import AgentId
from langgraph.graph import START, MessagesState, StateGraph

from tests.differential.effects.story import host_ledgers, lines_of
from tests.unit.runtime.durable.steps.scripts import (
    ACTOR,
    SOLOIST,
    calls,
    flaky,
    reach,
    script,
    signalled,
    warnings_of,
    why_blocked,
)
from tests.unit.runtime.durable.workers import gates
from zmqagents import JobBlockedError, JobFailedError, Retry, conversations, step, wait_for_signal

LEDGER = AgentId("ledger", "jobs")
AGAIN = Retry(attempts=2, backoff_s=0)
OTHER = "the submit to ledger/jobs has another message"


class Orders:
    """Books the letters of ``first``, and fails. Each later attempt books those of ``later``."""

    def __init__(self, runtime, first, later):
        self.runtime = runtime
        self.first = first
        self.later = later
        self.receipts = []
        """Those that the latest attempt has got."""

    async def book(self, _=None):
        self.receipts = []
        for letter in self.later if calls["mail"] else self.first:
            self.receipts.append(await (await self.runtime.submit(letter, LEDGER)).result())
        await flaky("mail")

    async def in_a_job(self):
        return await self.runtime.submit(script(self.book), ACTOR, retry=AGAIN)

    async def in_a_step(self):
        return await self.runtime.submit(script(lambda _: step("book", self.book)), ACTOR, retry=AGAIN)

    async def in_a_node(self):
        graph = StateGraph(MessagesState).add_node("book", self.book).add_edge(START, "book").compile()
        await conversations.host(self.runtime, graph, name="shop")
        turn = await conversations.Conversation(self.runtime, "shop", "ann").submit("Go", retry=AGAIN)
        return await turn.job()

    async def booked(self):
        return "".join(await lines_of(self.runtime, "jobs"))


@pytest.fixture(params=[Orders.in_a_job, Orders.in_a_step, pytest.param(Orders.in_a_node, marks=pytest.mark.slow)])
def start(request):
    return request.param


@pytest.fixture(autouse=True)
async def _ledgers(host):
    await host_ledgers(host)


@pytest.mark.parametrize(
    ("first", "later", "receipts"),
    [("abc", "bca", ["b 2", "c 3", "a 1"]), ("aab", "baad", ["b 3", "a 1", "a 2", "d 4"])],
)
async def test_equal_message_gets_its_own_job_at_any_position(host, start, first, later, receipts):
    orders = Orders(host, first, later)

    assert await warnings_of(await start(orders)) == ()
    assert (orders.receipts, len(await orders.booked())) == (receipts, len(later))


async def stopped(job):
    """The error of a job that is blocked, or of a turn that has failed."""
    with pytest.raises((JobBlockedError, JobFailedError)) as caught:
        await job.result()
    return str(caught.value)


@pytest.mark.parametrize(("changed", "booked"), [("keep", "axb"), ("run", "axby")])
async def test_other_message_stops_the_job_until_an_operator_decides(host, start, changed, booked):
    orders = Orders(host, "axb", "ayb")
    job = await start(orders)
    assert OTHER in await stopped(job)
    assert (await orders.booked(), orders.receipts) == ("axb", ["a 1"])
    await job.resume(changed=changed)
    await job.result()
    assert await orders.booked() == booked


@pytest.mark.parametrize(
    ("first", "later", "booked"),
    [("a", "ba", "ab"), ("ab", "bc", "abc"), ("a", "bca", "abc")],
    ids=["a new one first", "the first is done", "two new ones"],
)
async def test_shifted_messages_stop_the_job_and_are_then_sent_once(host, start, first, later, booked):
    orders = Orders(host, first, later)
    job = await start(orders)
    assert OTHER in await stopped(job)
    assert await orders.booked() == first

    await job.resume(changed="run")
    await job.result()
    assert await orders.booked() == booked
    assert "".join(receipt[0] for receipt in orders.receipts) == later


async def test_reworded_message_that_was_not_awaited_is_not_sent_too(host, start):
    class Unawaited(Orders):
        async def book(self, _=None):
            await self.runtime.submit(self.later if calls["mail"] else self.first, LEDGER)
            await flaky("mail")

    orders = Unawaited(host, "a", "A")
    assert OTHER in await stopped(await start(orders))
    assert await orders.booked() == "a"


async def test_new_message_in_the_position_of_a_failed_child_does_not_halt(host):
    async def charge(_):
        return await flaky("card")

    async def parent(_):
        for name in "ba" if calls["card"] else "a":
            await (await host.submit(f"{script(charge)} {name}", SOLOIST)).result()

    job = await host.submit(script(parent), ACTOR, retry=AGAIN)
    await job.result()
    assert (calls["charge a"], calls["charge b"], await warnings_of(job)) == (2, 1, ())


async def test_concurrent_tasks_in_another_order_stop_at_a_message_that_varies(host):
    async def book(text, delay_s):
        await asyncio.sleep(delay_s)
        await host.submit(text, LEDGER)

    async def parent(_):
        delays = (0, 0.02) if calls["parent"] == 1 else (0.02, 0)
        await asyncio.gather(*map(book, (f"time {calls['parent']}", "tea"), delays))
        await wait_for_signal("go")

    assert OTHER in await why_blocked(await signalled(host, parent))
    assert await lines_of(host, "jobs") == ["time 1", "tea"]


async def test_signals_in_another_order_are_sent_once(host):
    async def collect(_):
        return [await wait_for_signal("note") for _ in range(3)]

    async def parent(_):
        for letter in "ab" if calls["parent"] == 1 else "ba":
            await collector.signal("note", letter)
        await wait_for_signal("go")
        await collector.signal("note", "c")

    collector = await host.submit(script(collect), SOLOIST)
    assert await warnings_of(await signalled(host, parent)) == ()
    assert await collector.result() == repr(["a", "b", "c"])


async def test_cancelled_job_cleans_up_despite_shifted_messages(host):
    async def parent(_):
        for letter in "ab" if calls["parent"] == 1 else "bc":
            await host.submit(letter, LEDGER)
        try:
            await wait_for_signal("go")
        except asyncio.CancelledError:
            await step("undo", gates["undone"].set)
            raise

    job = await host.submit(script(parent), ACTOR)
    await reach(job, "waiting")
    await job.cancel()
    await gates["undone"].wait()
    assert await lines_of(host, "jobs") == ["a", "b"]
