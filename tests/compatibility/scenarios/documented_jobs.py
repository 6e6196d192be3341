"""Unfinished jobs that follow steps.md of release 0.13.0. None is stopped, and none repeats an effect.

One job breaks its rules by a call outside steps, and is stopped until an operator decides.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from zoneinfo import ZoneInfo

from autogen_core import AgentId, DefaultTopicId, MessageContext, RoutedAgent, TypeSubscription, event, rpc
from pydantic import BaseModel

from tests.compatibility.chats import with_logs
from tests.integration.conversations.conformance.script import Log
from tests.unit.runtime.durable.steps.scripts import reach
from zmqagents import Retry, durable_sleep, step, wait_for_job, wait_for_signal

RELEASES = ("0.13.0",)
ROLLS_BACK = False

ITEMS = ("a", "b", "c", "d")
FAILING = ("b", "d")
BATCHES = [f"batch {names} {order}" for names in ("distinct", "shared") for order in ("concurrent", "sequential")]
LATER = Retry(attempts=3, backoff_s=30)  # it is due in ``finish``, a minute after the crash
SOON = Retry(attempts=3, backoff_s=0.01)

WAITING = {
    "loop": "list a b c d end",
    "loop_with_waits": "a b c d end",
    "concurrent": "a b c d a b c d end",
    "captured": "a b c d end",
    "objects": "a b c d end",
    "fallback": "primary backup end",
    "children": "end",
    "signals": "end",
    "events": "first end",
    "zones": "slot book book end",
    "defaults": "dataclass model nested captured end",
    "committed": "end",
    **{f"{batch} retried": "a b b c d d end" for batch in BATCHES},
}
"""The effects of each job that waits for the signal "go" at the upgrade. Its id is a workflow and its arguments."""
BACKING_OFF = {f"{batch} due": "a b b c d d end" for batch in BATCHES}


@dataclass
class Line:
    item: str
    count: int = 1
    note: str | None = None
    tags: list[str] = field(default_factory=list)


class Order(BaseModel):
    customer: str
    lines: list[Line] = []
    currency: str = "EUR"
    is_gift: bool = False


class Slot(BaseModel):
    at: datetime


@dataclass
class Visit:
    at: datetime


@dataclass
class Posting:
    account: str
    cents: int = 100
    memo: str = ""


@dataclass
class Notice:
    account: str
    level: str = "info"


class Customer:
    """Has no hash."""

    def __init__(self, name, work):
        self.name = name
        self._work = work

    def bill(self):
        return self._work(self.name)


def log_of(key):
    return Log(Log.folder / key.replace(" ", "-"))


class Ledger(RoutedAgent):
    def __init__(self):
        super().__init__("Counts what it receives")
        self.counts = Counter()

    @rpc
    async def on_posting(self, message: Posting, ctx: MessageContext) -> int:
        self.counts[message.account] += 1
        return self.counts[message.account]

    @event
    async def on_notice(self, message: Notice, ctx: MessageContext) -> None:
        self.counts[message.account] += 1

    async def save_state(self):
        return dict(self.counts)

    async def load_state(self, state):
        self.counts = Counter(state)


LEDGER = AgentId("ledger", "books")


class Clerk(RoutedAgent):
    """Each job has an agent and a log of its own, whose key is the job's id. Children share one."""

    is_cut_off = False

    def __init__(self):
        super().__init__("Runs workflows")
        self.invoices = 0

    async def save_state(self):
        return {"invoices": self.invoices}

    async def load_state(self, state):
        self.invoices = state["invoices"]

    @rpc
    async def on_workflow(self, message: str, ctx: MessageContext) -> None:
        workflow, *arguments = message.split()
        await getattr(self, workflow)(*arguments)
        await wait_for_signal("go")
        await step("end", self.work, "end")

    @rpc
    async def on_line(self, message: Line, ctx: MessageContext) -> str:
        return await step("pack", self.work, message.item)

    @rpc
    async def on_notice(self, message: Notice, ctx: MessageContext) -> list:
        return [await wait_for_signal("line") for _ in range(3)]

    def work(self, name, *values, result=None):
        log_of(self.id.key).add(name)
        return result or name

    async def work_slowly(self, name):
        """The items end in the reverse of their order."""
        await asyncio.sleep(0.01 * (len(ITEMS) - ITEMS.index(name)))
        return self.work(name)

    def fail_once(self, name):
        is_first = name not in log_of(self.id.key).lines()
        self.work(name)
        if is_first and name in (*FAILING, "primary"):
            raise ConnectionError(name)
        return name

    async def loop(self):
        for item in await step("list", lambda: self.work("list", result=list(ITEMS))):
            assert await step("bill", self.work, item) == item

    async def loop_with_waits(self):
        for item in ITEMS:
            await step(f"bill-{item}", self.work, item)
            await durable_sleep("pause", 0.15)

    async def concurrent(self):
        distinct = await asyncio.gather(*(step(f"page-{item}", self.work_slowly, item) for item in ITEMS))
        async with asyncio.TaskGroup() as tasks:
            shared = [tasks.create_task(step("page", self.work_slowly, item)) for item in ITEMS]
        assert distinct == [task.result() for task in shared] == list(ITEMS)

    async def captured(self):
        for item in ITEMS:
            assert await step("bill", lambda: self.work(item)) == item  # noqa: B023 - it runs at once

    async def objects(self):
        for customer in [Customer(item, self.work) for item in ITEMS]:
            assert await step("bill", customer.bill) == customer.name

    async def fallback(self):
        try:
            await step("primary", self.fail_once, "primary")
        except ConnectionError:
            await step("backup", self.work, "backup")

    async def batch(self, names, order, _when):
        steps = [partial(step, f"item-{n}" if names == "distinct" else "item", self.fail_once, n) for n in ITEMS]
        if order == "concurrent":
            outcomes = await asyncio.gather(*(run() for run in steps), return_exceptions=True)
        else:
            outcomes = [await _outcome_of(run) for run in steps]
        if errors := [one for one in outcomes if isinstance(one, Exception)]:
            raise ExceptionGroup("items have failed", errors)
        assert outcomes == list(ITEMS)

    async def children(self):
        jobs = [await self.runtime.submit(Line(item), AgentId("clerk", "packer")) for item in ("a", "b", "b")]
        assert [await wait_for_job(job) for job in jobs] == ["a", "b", "b"]

    async def signals(self):
        child = await self.runtime.submit(Notice("lines"), AgentId("clerk", "listener"), job_id="listener")
        for item in ("a", "a"):
            await child.signal("line", Line(item))

    async def events(self):
        await self.publish_message(Notice("events"), DefaultTopicId("notices", LEDGER.key))
        await step("first", self.work, "first")
        await self.publish_message(Notice("events", "done"), DefaultTopicId("notices", LEDGER.key))

    async def zones(self):
        """Release 0.13.0 stores these results with an offset instead of their zone."""
        at = datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))
        slot = await step("slot", lambda: self.work("slot", result=Slot(at=at)))
        visit = await step("visit", lambda: Visit(at))
        await step("book", self.work, "book", slot)
        await step("book", self.work, "book", visit.at)
        assert slot.at == visit.at == at

    async def defaults(self):
        order = Order(customer="ann", lines=[Line("tea"), Line("pot", 2, tags=["red"])], currency="EUR")
        await step("dataclass", self.work, "dataclass", Line("tea"))
        await step("model", self.work, "model", Order(customer="ann"))
        await step("nested", self.work, "nested", {"orders": [order]})
        await step("captured", lambda: self.work("captured", order))
        assert await step("post", self.send_message, Posting("defaults"), LEDGER) == 1

    async def committed(self):
        def draw_number():
            self.invoices += 1
            return self.invoices

        assert await step.options(commit=True)("number", draw_number) == 1

    async def interrupted(self):
        async def post():
            count = await self.send_message(Posting("interrupted"), LEDGER)
            self.work("post")
            if self.is_cut_off:
                await asyncio.Event().wait()
            return count

        assert await step("post", post) == 1

    async def call_outside_steps(self):
        await self.send_message(Posting("outside"), LEDGER)


async def _outcome_of(run):
    try:
        return await run()
    except ConnectionError as error:
        return error


def job_of(runtime, job_id):
    return runtime.job(AgentId("clerk", job_id), job_id)


def submit(runtime, job_id, **options):
    return runtime.submit(job_id, AgentId("clerk", job_id), job_id=job_id, **options)


async def until(job, is_reached):
    while not is_reached(status := await job.status()):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    return status


def awaits_go(status):
    return status.state == "waiting" and [wait.name for wait in status.waiting_for] == ["go"]


async def start(scene):
    Clerk.is_cut_off = scene.half == "begin"
    runtime = scene.runtime()
    await Ledger.register(runtime, "ledger", Ledger)
    await Clerk.register(runtime, "clerk", Clerk)
    await runtime.add_subscription(TypeSubscription("notices", "ledger"))
    await runtime.start()
    return runtime


@with_logs
async def begin(scene):
    runtime = await start(scene)
    for job_id in (*WAITING, "call_outside_steps"):
        await until(await submit(runtime, job_id, retry=SOON), awaits_go)
    for job_id in BACKING_OFF:
        await until(await submit(runtime, job_id, retry=LATER), lambda status: status.last_error)
    await reach(runtime.job(AgentId("clerk", "listener"), "listener"), "waiting")
    await submit(runtime, "interrupted")
    await log_of("interrupted").wait_for("post")
    assert await runtime.agent_save_state(LEDGER) == {"events": 2, "defaults": 1, "outside": 1, "interrupted": 1}


@with_logs
async def finish(scene):
    runtime = await start(scene)
    expected = WAITING | BACKING_OFF | {"interrupted": "post post end"}
    counts = {"events": 2, "defaults": 1, "outside": 1, "interrupted": 1}
    if scene.is_imported and scene.is_from_before("0.14.0"):  # that export has no outcomes, so the step calls again
        del expected["interrupted"]
        await until(job_of(runtime, "interrupted"), lambda status: status.finished)
        counts["interrupted"] = 2
    outcomes = {}
    for job_id in expected:
        job = job_of(runtime, job_id)
        await job.signal("go")
        status = await until(job, lambda status: status.finished or status.difference)
        outcomes[job_id] = status.state, status.difference, sorted(log_of(job_id).lines())
    assert outcomes == {job_id: ("succeeded", None, sorted(effects.split())) for job_id, effects in expected.items()}

    assert log_of("packer").lines() == ["a", "b", "b"]
    listener = runtime.job(AgentId("clerk", "listener"), "listener")
    await listener.signal("line", Line("last"))
    assert await listener.result() == [Line("a"), Line("a"), Line("last")]

    outside = job_of(runtime, "call_outside_steps")
    await outside.signal("go")
    assert (await until(outside, lambda status: status.finished or status.difference)).state == "queued"
    assert await runtime.agent_save_state(LEDGER) == counts
    assert await outside.resume(changed="run")
    await outside.result()
    assert await runtime.agent_save_state(LEDGER) == counts | {"outside": 2}
