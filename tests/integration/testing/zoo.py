"""Small jobs with typical mistakes, and correct ones."""

import asyncio
import random
import uuid
from datetime import UTC, datetime

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, event, rpc

from zmqagents import Retry, concurrency, durable_sleep, step, wait_for_job, wait_for_signal
from zmqagents.testing import effect

APP, LEDGER = AgentId("app", "ann"), AgentId("ledger", "ann")
committing = step.options(commit=True)
outside = set()  # what an external service knows


async def service(name, *details, key=None):
    await asyncio.sleep(0.001)
    effect(name, *details, key=key, apply=lambda: outside.add(name))
    await asyncio.sleep(0.001)


class Stateful(RoutedAgent):
    def __init__(self):
        super().__init__("")
        self.items, self.unsaved = [], None

    async def save_state(self):
        return {"items": list(self.items)}

    async def load_state(self, state):
        self.items = list(state["items"])

    def add(self, item):
        self.items.append(item)
        return len(self.items)


@concurrency(per_agent=1)
class Ledger(Stateful):
    @rpc
    async def on_call(self, message: str, ctx: MessageContext) -> int:
        return self.add("call")

    @event
    async def on_event(self, message: int, ctx: MessageContext) -> None:
        self.add("event")

    @event
    async def on_bill(self, message: float, ctx: MessageContext) -> None:
        """A negative amount is billed without a key."""
        await service("bill", key=ctx.message_id if message > 0 else None)
        self.add("bill")


class App(Stateful):
    @rpc
    async def on_job(self, message: str, ctx: MessageContext) -> list:
        return [await globals()[message](self, ctx.message_id)]


async def setup(runtime):
    await App.register(runtime, "app", App)
    await Ledger.register(runtime, "ledger", Ledger)
    await runtime.add_subscription(TypeSubscription("bookings", "ledger"))


def scenario_of(program, *, jobs=1):
    """Return a scenario that runs one of this module's functions as a job."""

    async def scenario(runtime, cluster):
        outside.clear()
        retry = Retry(attempts=3, on=ConnectionError, backoff_s=60)
        handles = [await runtime.submit(program.__name__, APP, job_id=f"j{n}", retry=retry) for n in range(jobs)]
        if program is right_signal_and_sleep:
            await cluster.advance(3_600)
            await handles[0].signal("go", True, signal_id="go")
        await cluster.advance(7 * 86_400)
        return [await one.result() for one in handles]

    return scenario


# -- wrong ---------------------------------------------------------------------------------------------------------


async def wrong_no_key(self, job):
    await step("charge", service, "charge", 90)


async def wrong_key_drawn_in_its_step(self, job):
    await step("charge", lambda: service("charge", 90, key=str(uuid.uuid4())))


async def wrong_time_in_a_keyed_request(self, job):
    await step("charge", lambda: service("charge", 90, datetime.now(UTC).isoformat(), key=job))


async def wrong_id_drawn_outside_steps(self, job):
    order = str(uuid.uuid4())
    await step("charge", service, "charge", order, key=f"{order}/charge")
    await step("ship", service, "ship", order, key=f"{order}/ship")


async def wrong_effect_outside_steps(self, job):
    await service("mail")
    await step("charge", service, "charge", key=job)


async def wrong_state_outside_steps(self, job):
    self.add(job)
    await committing("number", self.add, "number")
    await step("charge", service, "charge", key=job)


async def wrong_attribute_set_in_a_step(self, job):
    await step("quote", setattr, self, "unsaved", 90)
    await step("charge", lambda: service("charge", self.unsaved, key=job))


async def wrong_branch_on_an_unrecorded_read(self, job):
    if "charge" not in outside:
        await step("charge", service, "charge", key=job)
        await step("ship", service, "ship", key=f"{job}/ship")


async def wrong_check_covers_two_effects(self, job):
    async def pay_and_mail():
        if "charge" not in outside:
            await service("charge")
            await service("mail")

    await step("pay", pay_and_mail)


async def wrong_compensation_outside_steps(self, job):
    try:
        await step("reserve", service, "reserve", key=job)
        await step("charge", service, "charge", key=f"{job}/charge")
    except BaseException:
        await service("release", key=f"{job}/release")
        raise


async def wrong_call_outside_steps(self, job):
    await self.send_message("debit", LEDGER)
    await step("mail", service, "mail", key=job)


async def wrong_call_with_a_random_message(self, job):
    await step("debit", lambda: self.send_message(str(uuid.uuid4()), LEDGER))


async def wrong_check_covers_two_effects_without_an_await(self, job):
    def pay_and_mail():
        if "charge" not in outside:
            effect("charge")
            outside.add("charge")
            effect("mail")

    await step("pay", pay_and_mail)


async def wrong_one_key_for_two_requests(self, job):
    for amount in (10, 20):
        await step(f"charge-{amount}", service, "charge", amount, key=job)


# -- right ---------------------------------------------------------------------------------------------------------


async def right_key(self, job):
    await step("charge", service, "charge", 90, key=job)


async def right_state_in_a_plain_step(self, job):
    await step("book", self.add, job)
    await step("charge", service, "charge", key=job)


async def right_heartbeat_beside_a_sleep(self, job):
    """It gets a warning, since the heartbeat ends with the suspension."""
    async with asyncio.TaskGroup() as group:
        heartbeat = group.create_task(asyncio.sleep(3_600))
        await durable_sleep("trial", 86_400)
        heartbeat.cancel()
    await step("charge", service, "charge", key=job)


async def right_gather(self, job):
    await asyncio.gather(*(step(f"item-{n}", service, "convert", n, key=f"{job}/{n}") for n in range(3)))


async def right_children(self, job):
    return [await wait_for_job(await self.runtime.submit("debit", LEDGER)) for _ in range(2)]


async def right_call_in_a_step(self, job):
    return await step("debit", self.send_message, "debit", LEDGER)


async def right_event(self, job):
    await self.publish_message(1, TopicId("bookings", "ann"))
    await step("mail", service, "mail", key=job)


async def right_reminder(self, job):
    await step("remind", self.runtime.remind, LEDGER, "due", in_s=86_400, name="due")


async def right_signal_and_sleep(self, job):
    approved = await wait_for_signal("go", timeout_s=86_400)
    await durable_sleep("trial", 3 * 86_400)
    await step("pay", service, "pay", approved, key=job)


async def right_id_and_time_in_steps(self, job):
    order, now = await step("id", lambda: str(uuid.uuid4())), await step("now", datetime.now)
    await committing("book", self.add, [order, now.isoformat(timespec="seconds")])
    await step("charge", service, "charge", order, key=order)
    return order


async def right_check_then_act(self, job):
    async def charge():
        if "charge" not in outside:
            await service("charge")

    await step("charge", charge)


async def right_retry(self, job):
    async def ship():
        if "tried" not in outside:
            outside.add("tried")
            raise ConnectionError
        await service("ship", key=job)

    await step("charge", service, "charge", key=f"{job}/charge")
    await step("ship", ship)


async def right_compensation(self, job):
    await committing("hold", self.add, "held")
    try:
        await step("reserve", service, "reserve", key=job)
        await wait_for_signal("paid", timeout_s=86_400)
    except TimeoutError, asyncio.CancelledError:
        await step("release", service, "release", key=f"{job}/release")


# -- right, with several outcomes -------------------------------------------------------------------------------------


async def racing_for_numbers(self, job):
    await step("check", service, "check", key=job)
    return await committing("number", self.add, job)


async def drawing_a_variant(self, job):
    variant = await step("variant", random.choice, ["a", "b", "c"])
    await step("mail", service, f"mail {variant}", key=job)
    return variant
