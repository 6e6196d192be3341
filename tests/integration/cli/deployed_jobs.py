"""Jobs before and after a deploy, for ``zmqagents jobs check``. Each workflow is an agent type with one job.

Run with a store's URL, this leaves all of them unfinished and crashes. What a check must never run prints ``RAN``.
"""

import asyncio
import os
import sys
import time
import uuid
from contextlib import suppress

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler
from pydantic import BaseModel

from zmqagents import Retry, ZmqAgentRuntime, concurrency, durable_sleep, patched, step, wait_for_job, wait_for_signal

IS_NEW = bool(os.environ.get("DEPLOYED"))
V2 = "-v2" if IS_NEW else ""
MAILER = AgentId("mailer", "ann")
WORKFLOWS = {}
hanging = set()


class Receipt(BaseModel):
    cents: int
    if IS_NEW:
        currency: str


def workflow(changed=None, unchanged=""):
    """Register a workflow, with its findings as ``level:kind`` after the deploy and before it."""

    def register(function):
        WORKFLOWS[function.__name__] = function, unchanged if changed is None else changed, unchanged
        return function

    return register


def work(value="order"):
    print("RAN", value)  # noqa: T201
    return {"id": value}


def fail():
    work()
    raise ConnectionError("no courier")


async def hang(agent):
    work()
    hanging.add(agent.id.type)
    await asyncio.Event().wait()


async def steps(*names):
    return [(await step(name, work))["id"] for name in names]


# -- ordinary patterns ---------------------------------------------------------------------------------------------


@workflow()
async def gathered(agent):
    await asyncio.gather(steps("a", "b"), *(step("item", work, number) for number in range(3)))


@workflow()
async def guarded_rename(agent):
    await steps("a")
    await steps("pay" if IS_NEW and await patched("billing") else "charge")


@workflow()
async def raced(agent):
    tasks = [asyncio.ensure_future(one) for one in (step("slow", asyncio.Event().wait), step("fast", work))]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    tasks[0].cancel()
    await steps("after")


@workflow()
async def saga(agent):
    try:
        await step.options(retry=Retry(attempts=2, backoff_s=0.001))("ship", fail)
    except ConnectionError:
        await steps("refund")


@workflow()
async def backing_off(agent):
    await steps("a")
    await step.options(retry=Retry(attempts=2, backoff_s=3_600))("ship", fail)


@workflow()
async def retried(agent):
    await steps("a")
    await step("ship", fail)


@workflow()
async def parent(agent):
    await (await agent.runtime.submit("hello", MAILER)).result()
    later = await agent.runtime.submit("later", MAILER, job_id="later", in_s=3_600)
    await later.signal("note", 1)
    await agent.publish_message("news", TopicId("news", "ann"))
    await wait_for_job(later)


@workflow()
async def approval(agent):
    with suppress(TimeoutError):
        await wait_for_signal("early", timeout_s=0)
    await wait_for_signal("refund", approvers="managers")


@workflow()
async def committed(agent):
    number = await step.options(commit=True)("number", agent.draw_number)
    await step("bill", work, (number, agent.invoices))


@workflow()
async def running(agent):
    await steps("a", "b")
    work("after the last outcome")
    await step("slow", hang, agent)


@workflow()
async def running_beside_others(agent):
    await asyncio.gather(step("slow", asyncio.Event().wait), running(agent))


@workflow()
async def cancelled(agent):
    await steps(*"x" if IS_NEW else "")  # no difference stops a clean-up
    try:
        await steps("reserve")
        await wait_for_signal("paid")
    except asyncio.CancelledError:
        await steps("release")
        await step("slow", hang, agent)


@workflow()
async def stubborn(agent):
    with suppress(asyncio.CancelledError):
        await wait_for_signal("paid")
    effects = [steps("undo"), agent.runtime.submit("undo", MAILER), agent.runtime.remind(MAILER, "undo", in_s=0)]
    await asyncio.gather(*effects, agent.send_message("undo", MAILER), return_exceptions=True)


@workflow()
async def calling(agent):
    await agent.send_message("hello", MAILER)
    await agent.runtime.remind(MAILER, "later", in_s=3_600)


@workflow()
async def calling_now(agent):
    await steps("a")
    await agent.send_message("hang", MAILER)


@workflow()
async def without_steps(agent):
    await hang(agent)


# -- changes -------------------------------------------------------------------------------------------------------


@workflow("error:path")
async def renamed_first(agent):
    await steps("a" + V2, "b", "c")


@workflow("error:path")
async def renamed_middle(agent):
    await steps("a", "b" + V2, "c")


@workflow("error:path")
async def renamed_last(agent):
    await steps("a", "b", "c" + V2)


@workflow("error:path")
async def renamed_while_running(agent):
    await steps("a" + V2, "b" + V2)
    work("after the last outcome")
    await step("slow", hang, agent)


@workflow("error:path")
async def renamed_in_loop(agent):
    for number in range(5):
        assert await step("page" + V2, work, number) == {"id": number}


@workflow("error:path")
async def renamed_in_gather(agent):
    await asyncio.gather(steps("a" + V2), steps("b", "c"))


@workflow("error:path")
async def renamed_wait(agent):
    await steps("a")
    await durable_sleep("trial" + V2, 3_600)


@workflow("error:path")
async def removed(agent):
    await steps(*"b" if IS_NEW else "ab")


@workflow("error:path")
async def removed_while_running(agent):
    await steps(*"ab" if IS_NEW else "xab")
    await step("slow", hang, agent)


@workflow()
async def reordered(agent):
    await steps(*"ba" if IS_NEW else "ab")


@workflow("error:path")
async def added_last(agent):
    await steps(*"ab" if IS_NEW else "a")


@workflow("error:path")
async def added_while_running(agent):
    await steps(*"x" if IS_NEW else "")
    await running(agent)


@workflow("note:added_step")
async def marked_as_added(agent):
    if IS_NEW and await step.options(added=True)("fraud", work):
        raise ValueError("rejected")
    await steps("a")


@workflow("unchecked:added_step")
async def marked_as_added_and_needed(agent):
    if not IS_NEW or (await step.options(added=True)("fraud", work))["score"] < 1:
        await steps("a")


@workflow("error:arguments")
async def other_arguments(agent):
    await step("a", work, V2)


@workflow("error:message")
async def other_message(agent):
    await (await agent.runtime.submit("hello" + V2, MAILER)).result()


@workflow("error:path")
async def added_call(agent):
    await steps("a")
    if IS_NEW:
        await agent.send_message("hello", MAILER)


@workflow(unchanged="error:arguments")
async def blocked(agent):
    await step("a", work, uuid.uuid4().hex)
    await wait_for_signal("again")


@workflow("error:unreadable")
async def unreadable_result(agent):
    with suppress(Exception):
        await step("charge", Receipt, cents=5)


@workflow("error:unreadable")
async def unreadable_state(agent):
    await committed(agent)


@workflow("error:raises")
async def raising(agent):
    await step("b", work, (await step("a", work))["id" + V2])


# -- what can't be checked -----------------------------------------------------------------------------------------


@workflow("unchecked:timeout")
async def slow(agent):
    await asyncio.sleep(3_600 * IS_NEW)


@workflow("unchecked:timeout")
async def blocking(agent):
    time.sleep(3_600 * IS_NEW)  # noqa: ASYNC251


@workflow(unchanged="unchecked:inner_steps")
async def nested(agent):
    await step("outer", running, agent)


@concurrency(per_agent=1)
class Shop(RoutedAgent):
    invoices = 0

    def draw_number(self):
        work()
        self.invoices += 1
        return self.invoices

    @message_handler
    async def on_order(self, message: str, ctx: MessageContext) -> None:
        await WORKFLOWS[self.id.type][0](self)
        await wait_for_signal("packed")
        work("after the wait")

    async def save_state(self):
        return {"invoices": self.invoices}

    async def load_state(self, state):
        self.invoices = state["invoices" + V2 * (self.id.type == "unreadable_state")]


class Mailer(RoutedAgent):
    @message_handler
    async def on_text(self, message: str, ctx: MessageContext) -> None:
        work(message)
        if message == "hang":
            hanging.add(ctx.sender.type)
            await asyncio.Event().wait()


async def setup(runtime):
    for name in WORKFLOWS:
        await Shop.register(runtime, name, lambda: Shop("Sells tea"))
    await Mailer.register(runtime, "mailer", lambda: Mailer("Sends mail"))
    await runtime.add_subscription(TypeSubscription("news", "mailer"))
    await runtime.start()
    await runtime.submit("from the setup", MAILER)
    await runtime.remind(MAILER, "from the setup", in_s=0)
    await runtime.publish_message("from the setup", TopicId("news", "ann"), durable=True)


async def setup_with_own_runtime(runtime):
    async with ZmqAgentRuntime() as own:
        assert own.config.state is None
    await setup(runtime)


async def setup_with_call(runtime):
    await setup(runtime)
    await runtime.send_message("hello", MAILER)


async def until_at_rest(job):
    while job.agent.type not in hanging:
        status = await job.status()
        if status.state == "waiting" or (status.state == "queued" and status.last_error):
            return
        await asyncio.sleep(0.02)


async def fill_and_crash(url):
    runtime = ZmqAgentRuntime(cluster=uuid.uuid4().hex, discovery="none", listen="loopback", state=url)
    await setup(runtime)
    retry = Retry(attempts=2, backoff_s=3_600)
    jobs = {name: await runtime.submit("tea", AgentId(name, "ann"), job_id="o-1", retry=retry) for name in WORKFLOWS}
    await asyncio.gather(*map(until_at_rest, jobs.values()))
    await jobs["cancelled"].cancel()
    await jobs["blocked"].signal("again")
    await asyncio.gather(*map(until_at_rest, jobs.values()))
    os._exit(0)


def main():
    asyncio.run(fill_and_crash(sys.argv[1]))
