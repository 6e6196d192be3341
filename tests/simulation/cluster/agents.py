"""The application. Most agents have a list of ids as their state, so that every effect can be counted.

Its second release has a new message class, a new state version, and a workflow with a further step.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, event, rpc

from tests.simulation.cluster.days import DAY_S
from tests.simulation.cluster.incidents import StepRun
from tests.simulation.cluster.oracle import PlannedError, Waiver
from zmqagents import (
    Retry,
    User,
    concurrency,
    current_user,
    durable_sleep,
    idempotent,
    persistent,
    send_part,
    step,
    wait_for_job,
    wait_for_signal,
)
from zmqagents.conversations import Adapter, ToolResult, TurnResponse, TurnResult, ask, host

TYPES = ("ledger", "tally", "billing", "archive", "shop")
FOREVER_S = 1e6
FANOUT = 4
ANN = User("ann", {"customers"})
ROUNDING_S = 0.01  # of a stored deadline
WAKE_UP_S = 1.5  # from a deadline to the end of the replay, if nothing is in the way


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
    is_anns: bool = False
    """Whether its handler must see Ann as the current user, rather than nobody."""


class Deposit(Item):
    """Its handler is ``@idempotent``."""


class Refund(Item):
    """Only the second release handles it."""


class Quote(Item):
    """Its handler changes nothing, and gives another response each time."""


class Unserializable:
    """No state can hold it."""


def check_user(oracle, expected, label):
    oracle.check(current_user() == expected, "wrong user", f"{label}: {current_user()} instead of {expected}")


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
        check_user(self.oracle, ANN if item.is_anns else None, item.id)
        if "fail" in item.moves:
            raise BrokenError
        if "spoil" in item.moves and item.id not in self.oracle.resumable:
            self.ids.append(Unserializable())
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

    @rpc
    async def on_quote(self, message: Quote, ctx: MessageContext) -> int:
        await asyncio.sleep(message.work_s)
        return self.oracle.ran(f"{message.id} quote")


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

    def __init__(self, world, job_id, work_s, *, is_job=True, user=None):
        self.id = job_id
        self.work_s = work_s
        self._world = world
        self._is_job = is_job
        self._user = user
        self._began_s = world.kernel.now_s
        self._returned = world.returned[job_id]
        self._returned_before = set(self._returned)

    async def work(self, name, failures=0, factor=1.0, times=1):
        """The function of a step, which may finish ``times`` times. Each run has another result."""
        world, label = self._world, f"{self.id} {name}"
        if name in self._returned_before:
            may_have_moved = world.incidents.why_job_moves(world.kernel.current, self._began_s, world.kernel.now_s)
            waiver = Waiver.RESUMED if may_have_moved and world.oracle.has_moved(self.id) else None
            world.oracle.check(False, "step runs after it has returned", label, unless=waiver)
        runs = world.oracle.ran(label)
        await asyncio.sleep(self.work_s * factor)
        check_user(world.oracle, self._user, label)
        if runs <= failures:
            raise FlakyError
        world.kernel.note(f"finishes {label}")
        finished = world.finished[label]
        finished.append(StepRun(world.kernel.current, self._began_s, world.kernel.now_s))
        if self._is_job and len(finished) == 1:
            world.oracle.at_end(partial(self._check_count, label, finished, times))
        for callback in world.on_step_end:
            world.kernel.after(0, callback, world.kernel.current)
        return runs

    def _check_count(self, label, finished, times):
        """Each further run needs an excuse. A frozen process may finish its run last."""
        excuses = list(filter(None, map(self._world.incidents.why_step_repeats, finished)))
        waiver = excuses[0] if excuses and len(excuses) >= len(finished) - times else None
        self._world.oracle.check(len(finished) <= times, "finished step runs again", label, unless=waiver)

    async def value(self, name, awaitable):
        value = await awaitable
        first = self._returned.setdefault(name, value)
        self._world.oracle.check(first == value, "replay changes a value", f"{self.id} {name}: {first}, then {value}")
        return value

    def reach(self, name):
        """Return when any attempt first reached this point."""
        return self._world.reached_s.setdefault((self.id, name), self._world.kernel.wall_s)

    @contextmanager
    def lasting(self, name, duration_s):
        """Check the duration of the enclosed wait, from the first attempt that began it to the first that ended it."""
        world, began_s = self._world, self.reach(name)
        yield
        lasted_s = self.reach(f"end of {name}") - began_s
        example = f"{self.id} {name}: {lasted_s:.3f} s instead of {duration_s} s"
        tolerance_s = ROUNDING_S + 2 * world.database.clock_error_s
        world.oracle.check(lasted_s >= duration_s - tolerance_s, "wait ends early", example)
        if world.is_unhindered(self.id) and not world.calendar.day:
            world.oracle.check(lasted_s <= duration_s + WAKE_UP_S, "wait ends late", example)

    async def sleep(self, name, duration_s):
        with self.lasting(name, duration_s):
            await durable_sleep(name, duration_s)

    def step(self, name, **options):
        return self.value(name, step(name, self.work, name, **options))


@concurrency(per_agent=1)
class Shop(Book):
    """Reserves, makes the moves that the order lists, and releases the reservation if it is cancelled."""

    @rpc
    async def on_item(self, message: Item, ctx: MessageContext) -> list:
        replay = Replay(self.world, message.id, message.work_s, user=ANN)
        self.begin(message)
        self.book(message, ctx)
        await self.reserve(replay)
        try:
            results = [await self.move(replay, move, f"{move}{number}") for number, move in enumerate(message.moves)]
        except asyncio.CancelledError:
            await replay.step("release")
            raise
        replay.reach("end")
        if message.flaky and self.oracle.ran(f"{message.id} end") == 1:
            raise FlakyError
        return results

    async def reserve(self, replay):
        await replay.step("reserve")

    async def move(self, replay, move, name):
        replay.reach(name)
        result = await getattr(self, f"move_{move}")(replay, name)
        replay.reach(f"after {name}")
        check_user(self.oracle, ANN, f"{replay.id} {name}")
        return result

    def partner(self, agent_type):
        return AgentId(agent_type, f"of-{self.id.key}")

    def submit_child(self, item, agent=None):
        item.is_anns = True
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

    async def move_ranking(self, replay, name):
        """Steps end in another order than they began in. The sleep causes a replay, which must see the same order."""

        async def compete(side, factor):
            await replay.step(f"{name}{side}", factor=factor)
            ranking.append(side)

        async def rank():
            await asyncio.gather(*map(compete, "abc", (1, 0.1, 0.5)))
            return ranking

        ranking = []
        await replay.value(name, rank())
        await replay.sleep(f"{name}pause", 0.5)

    async def move_exhausted(self, replay, name):
        """A step fails in each of its tries, and the backoff between them suspends the job."""

        async def fail():
            await replay.work(name, factor=0, times=2)
            raise FlakyError

        with suppress(FlakyError):
            await step.options(retry=Retry(attempts=2, on=FlakyError, backoff_s=2))(name, fail)
        self.oracle.check(self.oracle.runs[f"{replay.id} {name}"] >= 2, "step is given up early", replay.id)
        await replay.step(f"{name}fallback", factor=0)

    async def move_parts(self, replay, name):
        """A replay sends the first part again, and takes the others from the journal."""

        async def write():
            await send_part(second)
            runs = await replay.work(name)
            await send_part(third)
            return runs

        first, second, third = parts_of(name)
        await send_part(first)
        await replay.value(name, step(name, write))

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

    async def move_prompt(self, replay, name):
        """Its signal comes at about the moment of the suspension."""
        return await replay.value(name, wait_for_signal(name))

    async def move_contest(self, replay, name):
        """Several users try to decide, and either of two managers may win."""
        decider = await self.move_approval(replay, name)
        self.oracle.check(decider in ("bob", "cat"), "outsider decides", f"{replay.id} {name}: {decider}")

    async def move_timeout(self, replay, name):
        with replay.lasting(name, 2), suppress(TimeoutError):
            return await wait_for_signal("never", timeout_s=2)
        return "timed out"

    async def move_sleep(self, replay, name):
        await replay.sleep(name, 3)

    async def move_timers(self, replay, name):
        """The end of the shorter sleep causes a replay, which must not restart the longer one."""
        await asyncio.gather(replay.sleep(f"{name}a", 3), replay.sleep(f"{name}b", 2))

    async def move_days(self, replay, name):
        self.oracle.asleep_until_s[replay.id] = replay.reach(name) + 2 * DAY_S
        await replay.sleep(name, 2 * DAY_S)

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
        self.world.endless.add(item.id)
        await wait_for_job(await self.submit_child(item, AgentId("ledger", item.id)))

    async def move_call(self, replay, name):
        item = Item(f"{replay.id}.{name}", replay.work_s, is_anns=True)
        await replay.value(name, step(name, self.send_message, item, self.partner("ledger"), message_id=item.id))

    async def move_quote(self, replay, name):
        """Calls and an event outside steps. Once the step has followed them, no replay may repeat them."""

        def quote(side, factor):
            return self.send_message(Quote(f"{replay.id}.{name}{side}", replay.work_s * factor), self.partner("tally"))

        async def accept(prices):
            await replay.work(name)
            return prices

        prices = [await quote("a", 0), *await asyncio.gather(quote("b", 0.5), quote("c", 0.1))]
        await self.move_publish(replay, name)
        accepted = await replay.value(name, step(name, accept, prices))
        self.oracle.check(accepted == prices, "replay changes a response", f"{replay.id} {name}: {accepted}, {prices}")
        await replay.sleep(f"{name}pause", 0.5)

    async def move_announce(self, replay, name):
        item, topic = Item(f"{replay.id}.{name}"), TopicId("bills", self.partner("archive").key)
        await self.runtime.publish_message(item, topic, sender=self.id, message_id=item.id, durable=True)

    async def move_remind(self, replay, name):
        async def remind():
            self.oracle.reminded[item.id] = self.oracle.ran(f"{replay.id} {name}")
            await self.runtime.remind(self.partner("ledger"), item, in_s=1, name=item.id)

        item = Item(f"{replay.id}.{name}")
        await step(name, remind)

    async def move_publish(self, replay, name):
        await self.publish_message(Item(f"{replay.id}.{name}"), TopicId("bills", self.partner("archive").key))


def parts_of(name):
    return [f"{name}{letter}" for letter in "abc"]


class NewShop(Shop):
    async def reserve(self, replay):
        await step.options(added=True)("audit", asyncio.sleep, 0.01)
        await super().reserve(replay)


# -- a hosted agent ------------------------------------------------------------------------------------------------


OVERSIZED = "oversized"
"""A result with which the parrot's model refuses every prompt."""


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
        is_job = move != "send"
        replay = Replay(self.agent.world, turn.input.text, data["work_s"], is_job=is_job, user=ANN if is_job else None)
        self._turn, self._finished_tools = turn, []
        check_user(self.agent.world.oracle, ANN if is_job else None, replay.id)  # also in the replay of a stopped turn

        async def refund():
            approvers = "managers" if move == "approve" else None
            return await ask("Refund?", kind="approval", approvers=approvers) and await replay.work("refund")

        async def ask_model():
            if OVERSIZED in (turn.state or ()):
                raise BrokenError
            return await replay.work("model", failures=int(data["flaky"]))

        async def refuse():
            raise BrokenError

        await turn.step("model", ask_model)
        if move in ("fail", "overflow"):
            await replay.value("pay", turn.step("pay", partial(replay.work, "pay")))
            await turn.emit(ToolResult("call", "pay", "paid"))
            self._finished_tools += ["paid", *[OVERSIZED] * (move == "overflow")]
            await turn.step("think", refuse)
        if move in ("ask", "approve"):
            await replay.value("refund", turn.step("refund", refund))
        if move in ("stop", "cancel"):
            await replay.value("pay", turn.step("pay", partial(replay.work, "pay")))
            self._finished_tools.append("paid")
            self.agent.world.endless.add(replay.id)
            await turn.step("think", partial(asyncio.sleep, FOREVER_S))
        words = await self.stopped(turn)
        return TurnResult(words, TurnResponse(" ".join(words)))

    async def stopped(self, turn):
        in_short_form = ["paid"] * ("pay (1 call)" in turn.closing)
        text, *stopped_later = turn.input.text.split("\n\n")  # a short form may cover several turns
        tools = self._finished_tools if turn is self._turn else in_short_form
        return [*(turn.state or []), text, *tools, *stopped_later]


async def register(runtime, world, release):
    classes = (Ledger, Tally, Billing, Archive, Shop) if release == 1 else (NewLedger, Tally, Billing, Archive, NewShop)
    for name, cls in zip(TYPES, classes, strict=True):
        await cls.register(runtime, name, partial(cls, world))
    for topic, name in (("orders", "billing"), ("bills", "archive")):
        await runtime.add_subscription(TypeSubscription(topic, name))
    await host(runtime, Parrot(world), name="parrot", adapter=ParrotAdapter, keep_failed=True, max_replaceable=8)
