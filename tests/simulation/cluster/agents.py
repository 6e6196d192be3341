"""The application. Most agents have a list of ids as their state, so that every effect can be counted.

Its second release has a new message class, a new state version, and a workflow with a further step.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, event, rpc

from tests.simulation.cluster.oracle import PlannedError, Waiver
from zmqagents import Retry, concurrency, durable_sleep, idempotent, persistent, step, wait_for_job, wait_for_signal
from zmqagents.conversations import Adapter, TurnResponse, TurnResult, ask, host

TYPES = ("ledger", "tally", "billing", "archive", "shop")
FOREVER_S = 1e6
FANOUT = 4


class FlakyError(PlannedError):
    """A retry succeeds."""


class BrokenError(PlannedError):
    """It lasts until an operator has repaired the cause."""


@dataclass
class Item:
    id: str
    work_s: float = 0.0
    flaky: bool = False
    moves: list[str] = field(default_factory=list)


class Deposit(Item):
    """Its handler is ``@idempotent``."""


class Refund(Item):
    """Only the second release handles it."""


# -- lists of ids --------------------------------------------------------------------------------------------------


class Book(RoutedAgent):
    def __init__(self, world):
        super().__init__("Books items")
        self.world = world
        self.oracle = world.oracle
        self.ids = []

    def begin(self, item):
        """Returns how often the item's handler has begun."""
        runs = self.oracle.ran(f"{self.id} {item.id}")
        job = self.oracle.job(self.id, item.id)
        self.oracle.check(job is None or runs <= job.starts, "attempt is not counted", item.id)
        return runs

    async def work(self, item):
        runs = self.begin(item)
        await asyncio.sleep(item.work_s)
        if item.flaky and runs == 1:
            raise FlakyError

    def book(self, item, ctx):
        """All occurrences of a schedule have the same message."""
        self.ids.append(f"{item.id}@{ctx.message_id}" if item.id.startswith("schedule") else item.id)
        return len(self.ids)

    async def save_state(self):
        return {"ids": list(self.ids)}

    async def load_state(self, state):
        self.ids = list(state["ids"])


class Account(Book):
    @rpc
    async def on_item(self, message: Item, ctx: MessageContext) -> int:
        return await self.handle(message, ctx)

    @idempotent
    @rpc
    async def on_deposit(self, message: Deposit, ctx: MessageContext) -> int:
        return await self.handle(message, ctx)


@concurrency(per_agent=1)
class Ledger(Account):
    """Changes its state first, and so relies on rollbacks."""

    async def handle(self, item, ctx):
        position = self.book(item, ctx)
        await self.work(item)
        return position


class Tally(Account):
    """Has no limit, and changes its state after its last await, as the manual asks."""

    async def handle(self, item, ctx):
        await self.work(item)
        return self.book(item, ctx)


@persistent(version=2, migrate=lambda state, _version: {**state, "currency": "EUR"})
class NewLedger(Ledger):
    @rpc
    async def on_refund(self, message: Refund, ctx: MessageContext) -> int:
        return await self.handle(message, ctx)

    async def save_state(self):
        return {**await super().save_state(), "currency": "EUR"}

    async def load_state(self, state):
        self.oracle.check("currency" in state, "state is not migrated", str(self.id))
        await super().load_state(state)


@concurrency(per_agent=1)
class Billing(Book):
    @event
    async def on_item(self, message: Item, ctx: MessageContext) -> None:
        self.book(message, ctx)
        await self.work(message)
        await self.publish_message(Item(message.id), TopicId("bills", self.id.key))


class Archive(Book):
    @event
    async def on_item(self, message: Item, ctx: MessageContext) -> None:
        await self.work(message)
        self.book(message, ctx)


# -- workflows -----------------------------------------------------------------------------------------------------


class Replay:
    """One attempt at a job. It checks that a step or wait which has returned is replayed, with the same value."""

    def __init__(self, world, job_id, work_s, *, is_job=True):
        self.id = job_id
        self.work_s = work_s
        self._world = world
        self._is_job = is_job
        self._returned = world.returned[job_id]
        self._returned_before = set(self._returned)

    async def work(self, name, failures=0, factor=1.0):
        """The function of a step. Each run has another result."""
        world, label = self._world, f"{self.id} {name}"
        waiver = Waiver.RESUMED if name in self._returned_before and world.oracle.has_moved(self.id) else None
        world.oracle.check(name not in self._returned_before, "step runs after it has returned", label, unless=waiver)
        runs = world.oracle.ran(label)
        await asyncio.sleep(self.work_s * factor)
        if runs <= failures:
            raise FlakyError
        world.kernel.note(f"finishes {label}")
        processes = world.finished[label]
        processes.append(world.kernel.current)
        if self._is_job:
            world.oracle.at_end(partial(self._check_once, label, processes))
        return runs

    def _check_once(self, label, processes):
        """Each run but one needs an excuse. A frozen process may finish its run last."""
        oracle = self._world.oracle
        excuses = [oracle.excuses[process] for process in processes if process in oracle.excuses]
        waiver = excuses[0] if excuses and len(excuses) >= len(processes) - 1 else None
        oracle.check(len(processes) == 1, "finished step runs again", label, unless=waiver)

    async def value(self, name, awaitable):
        value = await awaitable
        is_same = self._returned.setdefault(name, value) == value
        self._world.oracle.check(is_same, "replay changes a value", f"{self.id} {name}")
        return value

    def step(self, name, **options):
        return self.value(name, step(name, self.work, name, **options))


@concurrency(per_agent=1)
class Shop(Book):
    """Reserves, makes the moves that the order lists, and releases the reservation if it is cancelled."""

    @rpc
    async def on_item(self, message: Item, ctx: MessageContext) -> list:
        replay = Replay(self.world, message.id, message.work_s)
        self.begin(message)
        self.book(message, ctx)
        await self.reserve(replay)
        try:
            results = [
                await getattr(self, f"move_{move}")(replay, f"{move}{number}")
                for number, move in enumerate(message.moves)
            ]
        except asyncio.CancelledError:
            await replay.step("release")
            raise
        if message.flaky and self.oracle.ran(f"{message.id} end") == 1:
            raise FlakyError
        return results

    async def reserve(self, replay):
        await replay.step("reserve")

    def partner(self, agent_type):
        return AgentId(agent_type, f"of-{self.id.key}")

    def submit_child(self, item, agent=None):
        return self.runtime.submit(item, agent or self.partner("ledger"), job_id=item.id)

    # Steps

    async def move_step(self, replay, name):
        await replay.step(name)

    async def move_gather(self, replay, name):
        await asyncio.gather(replay.step(f"{name}a"), replay.step(f"{name}b", factor=0.5))

    async def move_race(self, replay, name):
        async def winner():
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return next(number for number, task in enumerate(tasks) if task.done())

        tasks = [asyncio.ensure_future(replay.step(f"{name}{side}")) for side in "ab"]
        try:
            await replay.value(name, winner())
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def move_caught(self, replay, name):
        try:
            await step(name, replay.work, name, failures=1_000)
        except FlakyError:
            return "caught"

    async def move_flaky(self, replay, name):
        patiently = step.options(retry=Retry(attempts=3, on=FlakyError, backoff_s=1.5))
        await replay.value(name, patiently(name, replay.work, name, failures=2))

    async def move_broken(self, replay, name):
        async def call_service():
            if replay.id not in self.oracle.resumable:
                raise BrokenError
            return await replay.work(name)

        await replay.value(name, step(name, call_service))

    # Waits

    async def move_signal(self, replay, name):
        return await replay.value(name, wait_for_signal("go"))

    async def move_approval(self, replay, name):
        return await replay.value(name, wait_for_signal(name, approvers="managers"))

    async def move_timeout(self, replay, name):
        with suppress(TimeoutError):
            return await wait_for_signal("never", timeout_s=2)
        return "timed out"

    async def move_sleep(self, replay, name):
        await durable_sleep(name, 3)

    # Other agents

    async def move_child(self, replay, name):
        await replay.value(name, wait_for_job(await self.submit_child(Item(f"{replay.id}.{name}", replay.work_s))))

    async def move_await(self, replay, name):
        child = await self.submit_child(Item(f"{replay.id}.{name}", replay.work_s))
        await replay.value(name, child.result())

    async def move_fanout(self, replay, name):
        items = [Item(f"{replay.id}.{name}.{number}", replay.work_s / FANOUT) for number in range(FANOUT)]
        for child in await asyncio.gather(*map(self.submit_child, items)):
            await replay.value(child.id, wait_for_job(child))

    async def move_hang(self, replay, name):
        """Only ``cancel(children=True)`` ends this child."""
        item = Item(f"{replay.id}.{name}", FOREVER_S)
        await wait_for_job(await self.submit_child(item, AgentId("ledger", item.id)))

    async def move_call(self, replay, name):
        item = Item(f"{replay.id}.{name}", replay.work_s)
        await replay.value(name, step(name, self.send_message, item, self.partner("ledger"), message_id=item.id))

    async def move_announce(self, replay, name):
        item, topic = Item(f"{replay.id}.{name}"), TopicId("bills", self.partner("archive").key)
        await self.runtime.publish_message(item, topic, sender=self.id, message_id=item.id, durable=True)

    async def move_remind(self, replay, name):
        async def remind():
            if self.oracle.ran(f"{replay.id} {name}") > 1:
                self.oracle.repeatable[item.id] = Waiver.SET_AGAIN
            await self.runtime.remind(self.partner("ledger"), item, in_s=1, name=item.id)

        item = Item(f"{replay.id}.{name}")
        await step(name, remind)

    async def move_publish(self, replay, name):
        await self.publish_message(Item(f"{replay.id}.{name}"), TopicId("bills", self.partner("archive").key))


class NewShop(Shop):
    async def reserve(self, replay):
        await step("audit", asyncio.sleep, 0.01)
        await super().reserve(replay)


# -- a hosted agent ------------------------------------------------------------------------------------------------


@dataclass
class Parrot:
    """Responds with all that it remembers. A turn's data says which tools it calls."""

    world: object


class ParrotAdapter(Adapter):
    can_keep = True
    _turn = None
    _finished_tools = ()

    @classmethod
    def accepts(cls, agent):
        return isinstance(agent, Parrot)

    async def run(self, turn):
        data = turn.input.data
        move = data["move"]
        replay = Replay(self.agent.world, turn.input.text, data["work_s"], is_job=move != "send")
        self._turn, self._finished_tools = turn, []

        async def refund():
            approvers = "managers" if move == "approve" else None
            return await ask("Refund?", kind="approval", approvers=approvers) and await replay.work("refund")

        await turn.step("model", partial(replay.work, "model", failures=int(data["flaky"])))
        if move in ("ask", "approve"):
            await replay.value("refund", turn.step("refund", refund))
        if move in ("stop", "cancel"):
            await replay.value("pay", turn.step("pay", partial(replay.work, "pay")))
            self._finished_tools.append("paid")
            await turn.step("think", partial(asyncio.sleep, FOREVER_S))
        words = await self.stopped(turn)
        return TurnResult(words, TurnResponse(" ".join(words)))

    async def stopped(self, turn):
        return [*(turn.state or []), turn.input.text, *(self._finished_tools if turn is self._turn else ())]


async def register(runtime, world, release):
    classes = (Ledger, Tally, Billing, Archive, Shop) if release == 1 else (NewLedger, Tally, Billing, Archive, NewShop)
    for name, cls in zip(TYPES, classes, strict=True):
        await cls.register(runtime, name, partial(cls, world))
    for topic, name in (("orders", "billing"), ("bills", "archive")):
        await runtime.add_subscription(TypeSubscription(topic, name))
    await host(runtime, Parrot(world), name="parrot", adapter=ParrotAdapter)
