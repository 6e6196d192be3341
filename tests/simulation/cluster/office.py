"""The examples of docs/steps.md and the textbook workflows, written as that page teaches.

No submit, signal or call in a step has a hand-made id. As in ``agents.py``, the state is a list of ids, from which an
invoice number or a stock follows. A plan gets these agents only if one of its stories needs them.
"""

from __future__ import annotations

import asyncio
import builtins
import math
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from autogen_core import AgentId, MessageContext, rpc

from tests.simulation.cluster.agents import FOREVER_S, Book, BrokenError, FlakyError, Item, Replay
from tests.simulation.cluster.oracle import TRANSIENT, PlannedError, Waiver
from tests.simulation.cluster.plan import WORKFLOWS
from zmqagents import Retry, concurrency, durable_sleep, patched, step, wait_for_job, wait_for_signal

TYPES = ("desk", "hall")
STOCK = 2
LEVELS = ("clerk", "manager", "director")
PATIENCE = Retry(attempts=8, on=FlakyError, backoff_s=0.2, max_backoff_s=1)

committing = step.options(commit=True)


class DeclinedError(PlannedError):
    """A service says no, however often it is asked."""


@dataclass
class Work:
    """``Hall`` has a method with the name ``workflow``."""

    workflow: str
    id: str
    count: int = 1
    work_s: float = 0.0
    flaky: bool = False
    number: int = 0
    """Which of its story's jobs this is."""
    server: str = ""
    """The address of the job that it signals."""


@dataclass
class Tick:
    work: Work


class Effect(NamedTuple):
    """What the outside world has applied under one idempotency key."""

    story_id: str
    action: str
    details: tuple


class Service(Replay):
    """The outside world, as one attempt sees it. It applies each idempotency key once."""

    def __init__(self, world, address, work):
        super().__init__(world, address, work.work_s)
        self._story_id = work.id.partition(".")[0]

    async def call(self, action, *details, failures=0, declines=False):
        """A repeat must have the same ``details``, but gets another response."""
        response = await self.work(action, failures)
        if declines:
            raise DeclinedError
        key, effect = f"{self.id}/{action}", Effect(self._story_id, action, details)
        self._world.oracle.check(self._world.applied.setdefault(key, effect) == effect, "key has two requests", key)
        return response

    def step(self, action, *details, runner=step, **options):
        return self.value(action, runner(action, self.call, action, *details, **options))


class Hall(Book):
    """Has no limit. Each workflow takes its message and the outside world."""

    def __init__(self, world, has_patch):
        super().__init__(world)
        self.has_patch = has_patch

    @rpc
    async def on_work(self, message: Work, ctx: MessageContext) -> list:
        service = Service(self.world, f"{self.id}/{ctx.message_id}", message)
        return [await getattr(self, message.workflow)(message, service)]

    @rpc
    async def on_tick(self, message: Tick, ctx: MessageContext) -> None:
        """The recipe of docs/schedules.md."""
        await self.runtime.submit(message.work, self.id, job_id=ctx.message_id, retry=PATIENCE)
        self.oracle.expect_effect(self.id, f"{message.work.id}@{self.id}/{ctx.message_id}")
        if self.oracle.ran(f"{self.id} tick {ctx.message_id}") == 1 and message.work.flaky:
            raise FlakyError

    def add(self, entry):
        """Returns how many entries have the same ending now."""
        self.ids.append(entry)
        return self.count("", entry.rpartition(".")[2])

    def count(self, prefix, ending):
        return sum(one.startswith(prefix) and one.endswith(f".{ending}") for one in self.ids)

    def partner(self, agent_type):
        return AgentId(agent_type, f"of-{self.id.key}")

    def job_at(self, address):
        agent, _, job_id = address.rpartition("/")
        return self.runtime.job(AgentId.from_str(agent), job_id)

    def reserve(self, work, name, runner=step):
        """A call in a step. The ledger relies on rollbacks, which a call that raises doesn't get."""
        item = Item(f"{work.id}.{name}", work.work_s, work.flaky)
        return runner(name, self.send_message, item, self.partner("tally" if work.flaky else "ledger"))

    # -- docs/steps.md -----------------------------------------------------------------------------------------

    async def order(self, work, service):
        """Of three orders, one is never packed."""
        number = await committing("number", self.add, f"{work.id}.invoice")
        await service.step("charge", number)
        try:
            await wait_for_signal("packed", timeout_s=2 if work.number % 3 == 2 else FOREVER_S)
            patiently = step.options(retry=Retry(attempts=3, on=FlakyError, backoff_s=0.1), timeout_s=FOREVER_S)
            await service.step("ship", number, runner=patiently, failures=math.inf if work.flaky else 1)
        except FlakyError, TimeoutError:
            await service.step("refund", number)
            return [number, "refunded"]
        return [number, "shipped"]

    async def billing(self, work, service):
        def load_unpaid():
            return [one for one in range(work.count) if f"{service.id}/bill {one}" not in self.world.applied]

        today = await step("today", lambda: self.world.kernel.now_s)
        customers = await step("unpaid", load_unpaid)
        for customer in customers:
            await step("bill", service.call, f"bill {customer}", today, failures=int(work.flaky))
        self.add(f"{work.id}.billed")
        return customers

    async def call(self, work, _service):
        patiently = step.options(retry=PATIENCE)
        for number in range(work.count):
            await self.reserve(work, f"reserve{number}", patiently)

    async def audit(self, work, service):
        """Its ``finally`` block looks like a compensation, so an outage blocks it."""
        for number in range(work.count):
            try:
                await self.reserve(replace(work, flaky=False), f"reserve{number}")
            except TRANSIENT:
                if self.world.plan.faults:
                    self.oracle.compensating.add(work.id)
                raise
            finally:
                await service.step(f"audit {number}")

    async def batch(self, work, service):
        """Every other item fails once. A flaky batch raises a group, if Python has those."""
        steps = (service.step(f"item {number}", failures=1 - number % 2) for number in range(work.count))
        outcomes = await asyncio.gather(*steps, return_exceptions=True)
        if errors := [one for one in outcomes if isinstance(one, Exception)]:
            if work.flaky and (group := getattr(builtins, "ExceptionGroup", None)):
                raise group("items have failed", errors)
            raise FlakyError from errors[0]
        self.add(f"{work.id}.converted")
        return len(outcomes)

    async def seat(self, work, service):
        await committing("hold", self.add, f"{work.id}.held")
        try:
            await service.step("reserve")
            await wait_for_signal("paid")
        except asyncio.CancelledError:
            await committing("free", self.add, f"{work.id}.freed")
            await service.step("release")
            await self.runtime.submit(replace(work, workflow="letter"), self.partner(self.id.type))
            raise

    async def letter(self, work, service):
        await service.step("write")
        self.add(f"{work.id}.written")
        return work.number

    async def payroll(self, work, service):
        await service.step("pay")
        await service.step("mail", failures=int(work.flaky))
        self.add(f"{work.id}@{service.id}")

    # -- the textbook ------------------------------------------------------------------------------------------

    async def trip(self, work, service):
        """A saga. If it is flaky, its last booking is declined."""
        booked = []
        try:
            for leg in range(work.count):
                await service.step(f"book {leg}", declines=work.flaky and leg == work.count - 1)
                booked.append(leg)
                await self.reserve(replace(work, flaky=False), f"debit{leg}")
        except DeclinedError:
            for leg in reversed(booked):
                await service.step(f"cancel {leg}")
                await self.reserve(replace(work, flaky=False), f"credit{leg}")
            raise BrokenError from None
        return booked

    async def entity(self, work, _service):
        taken, senders = [], 2
        while senders:
            if entry := await wait_for_signal("add"):
                await committing("add", self.add, entry)
                taken.append(entry)
            else:
                senders -= 1
        return sorted(taken, key=lambda entry: entry.rpartition(".")[0])  # each sender's stay in their order

    async def sender(self, work, _service):
        entity = self.job_at(work.server)
        for number in range(work.count):
            await entity.signal("add", f"{work.id}.{number}")
            if work.number:
                await durable_sleep("pause", work.work_s)
        await entity.signal("add", "")

    async def semaphore(self, work, _service):
        """No outage may block it, although items begin after another has failed."""
        patiently = step.options(retry=PATIENCE)
        await _two_at_a_time(lambda number: self.reserve(work, f"item{number}", patiently), work.count)

    async def fanout(self, work, _service):
        patiently = step.options(retry=PATIENCE)
        await asyncio.gather(*(self.reserve(work, f"item{number}", patiently) for number in range(work.count)))

    async def window(self, work, _service):
        async def child(number):
            letter = replace(work, workflow="letter", id=f"{work.id}.{number}", number=number)
            return await wait_for_job(await self.runtime.submit(letter, self.partner(self.id.type)))

        return await _two_at_a_time(child, work.count)

    async def polling(self, work, service):
        def now_s():
            return self.world.kernel.now_s

        await service.step("export")
        ready_s = await step("started", now_s) + work.count
        while not await step("poll", lambda: now_s() >= ready_s):
            await durable_sleep("pause", 1)
        await service.step("download")
        self.add(f"{work.id}.downloaded")

    async def escalation(self, work, service):
        for level in LEVELS:
            await service.step(f"page {level}")
            with suppress(TimeoutError):
                await wait_for_signal("ack", timeout_s=None if level == LEVELS[-1] else 2)
                break
        self.add(f"{work.id}.acknowledged")
        return level

    async def subscription(self, work, service):
        """Each period is a job, which submits the next."""
        await service.step(f"charge {work.number}", runner=step.options(retry=PATIENCE), failures=2 * work.flaky)
        await committing("extend", self.add, f"{work.id}.period{work.number}")
        with suppress(TimeoutError):
            await wait_for_signal("cancel", timeout_s=1)
            return
        if work.number + 1 < work.count:
            await self.runtime.submit(replace(work, number=work.number + 1), self.id)
        await service.step(f"receipt {work.number}")

    async def inventory(self, work, _service):
        def take(buyer_id):
            is_in_stock = self.count(f"{work.id}.", "taken") - self.count(f"{work.id}.", "returned") < STOCK
            return is_in_stock and bool(self.add(f"{buyer_id}.taken"))

        for _ in range(2 * work.count):
            request, buyer_id, address = await wait_for_signal("request")
            if request == "take":
                await self.job_at(address).signal("answer", await committing("take", take, buyer_id))
            elif request == "return":
                await committing("return", self.add, f"{buyer_id}.returned")

    async def buyer(self, work, service):
        """Every other one can't pay."""
        inventory, outcome = self.job_at(work.server), "sold out"
        await inventory.signal("request", ["take", work.id, service.id])
        if await wait_for_signal("answer"):
            try:
                await service.step("pay", declines=work.number % 2 == 1)
                outcome = "bought"
            except DeclinedError:
                outcome = "return"
        await inventory.signal("request", [outcome, work.id, service.id])
        return outcome

    async def mutex(self, work, _service):
        for _ in range(work.count):
            await self.job_at(await wait_for_signal("acquire")).signal("granted")
            await wait_for_signal("release")

    async def holder(self, work, service):
        mutex = self.job_at(work.server)
        await mutex.signal("acquire", service.id)
        await wait_for_signal("granted")
        try:
            await service.step("enter")
            await durable_sleep("hold", 0.5)
            await service.step("leave")
        finally:
            await mutex.signal("release")

    async def research(self, work, service):
        """docs/functions.md. No seed draws it; see ``test_plans.py``."""
        from tests.simulation.cluster.research import research  # its imports may not exist in another commit

        return await research(work, service)

    # -- redone and rolled-back jobs ---------------------------------------------------------------------------

    async def report(self, work, service):
        """Its summary is that of the current edition. All that follows must be too, and all else must run once."""

        async def summarize():
            edition = self.world.editions[work.id]
            await service.work(f"summarize {edition}")
            return edition

        async def mail(edition, review):
            await service.call(f"mail {edition}", review)
            return edition

        await service.step("charge", await committing("number", self.add, f"{work.id}.invoice"))
        subject = await wait_for_signal("subject")
        edition, _ = await asyncio.gather(step("summarize", summarize), service.step("illustrate"))
        await step("archive", self.send_message, Item(f"{work.id}.edition{edition}"), self.partner("ledger"))
        await wait_for_signal("surplus")
        review = await wait_for_signal("review")
        mailed = await step("mail", mail, edition, review)
        if not work.flaky and edition < min(work.count, 2):
            raise BrokenError
        return [subject, mailed, review]

    async def checkout(self, work, service):
        """The example of docs/deploying.md. A worker that was rolled back has only the old branch."""

        def charge():
            world = self.world
            has_moved = world.oracle.has_moved(service.id)
            has_begun_new_branch = world.oracle.runs[f"{service.id} fraud"]
            waiver = Waiver.RESUMED if has_moved else None
            world.oracle.check(not has_begun_new_branch, "old branch follows the new one", work.id, unless=waiver)
            return service.call("charge")

        await service.step("reserve")
        if self.has_patch and await patched("new-billing", replaces=["charge"]):
            await service.step("fraud")
            await service.step("pay")
        else:
            await service.value("charge", step("charge", charge))
        await wait_for_signal("packed")
        await service.step("ship")


@concurrency(per_agent=1)
class Desk(Hall):
    pass


async def _two_at_a_time(function, count):
    async def limited(number):
        async with semaphore:
            return await function(number)

    semaphore = asyncio.Semaphore(2)
    return await asyncio.gather(*map(limited, range(count)))


def types_in(plan):
    return TYPES if any(story.kind in WORKFLOWS for story in plan.stories) else ()


async def register(runtime, world):
    has_patch = world.kernel.current not in world.fleet.rolled_back
    for name, cls in zip(types_in(world.plan), (Desk, Hall), strict=False):
        await cls.register(runtime, name, partial(cls, world, has_patch))
