"""Generated workflows, and an agent that interprets them and logs all that each attempt sees and does.

A workflow is a tree of tuples. Every execution of a step has a result of its own, and its duration and success vary
from one execution to the next. So a replay that runs a step again, or ends steps in another order, sees something else.
"""

from __future__ import annotations

import asyncio
import contextvars
import zlib
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from hypothesis import strategies as st

import zmqagents
from zmqagents import JobFinishedError, concurrency, durable_sleep, step, wait_for_signal

# The longest makes a wait suspend its job.
DURATIONS_S = st.sampled_from([0, 0, 0.002, 0.008, 0.045])

_steps = st.tuples(st.just("step"), DURATIONS_S, DURATIONS_S, st.sampled_from(["ok", "ok", "first fails", "fails"]))
_waits = st.one_of(
    st.tuples(st.just("signal"), DURATIONS_S, st.sampled_from([None, 0, 0.03])),
    st.tuples(st.just("sleep"), DURATIONS_S),
    st.tuples(st.just("child"), DURATIONS_S, st.booleans()),
)


def _compounds(nodes):
    several = st.lists(nodes, min_size=2, max_size=3)
    return st.one_of(
        st.tuples(st.sampled_from(["sequence", "gather", "race", "race and cancel", "as completed"]), several),
        st.tuples(st.sampled_from(["except", "finally", "if"]), nodes, nodes),
        st.tuples(st.sampled_from(["loop", "retry loop", "each"]), nodes),
    )


_nested = st.tuples(st.just("nested"), st.recursive(_steps, _compounds, max_leaves=3))
workflows = st.lists(st.recursive(_steps | _steps | _waits | _nested, _compounds, max_leaves=6), min_size=1, max_size=3)


@dataclass
class Attempt:
    runtime: object
    seen: list = field(default_factory=list)
    """Each outcome and decision outside all steps, in the order in which the handler's tasks got to them."""
    acted_on: int = 0
    """How much of that it had seen when it last began to have an effect."""
    is_dead: bool = False


@dataclass
class World:
    """What happens outside the store, in one run of a workflow."""

    workflow: list
    caller: object = None
    hosts: list = field(default_factory=list)
    """Those that have not been killed."""
    on_event: object = None
    attempts: list = field(default_factory=list)
    executions: Counter = field(default_factory=Counter)
    observed: set = field(default_factory=set)
    repeated: list = field(default_factory=list)
    """The steps that have run again although the handler had seen their outcome."""
    signalled: set = field(default_factory=set)
    tasks: list = field(default_factory=list)
    state: dict | None = None

    def spawn(self, work):
        task = asyncio.ensure_future(work)
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        self.tasks.append(task)
        return task


worlds = {}


class Run:
    """One attempt's interpreter. ``place`` names one visit of a node; ``name`` is the same in all visits."""

    def __init__(self, world, attempt, job, seen, outer=None):
        self.world, self.attempt, self.job, self.seen, self.outer = world, attempt, job, seen, outer
        self.has_ended = False

    @property
    def counts(self):
        """Nothing is stored for a killed process, nor for a task that has outlived its handler or its step."""
        return not self.attempt.is_dead and not self.has_ended and (self.outer is None or self.outer.counts)

    async def run(self, nodes, name, place):
        try:
            return await self._sequence(name, place, nodes)
        finally:
            self.has_ended = True

    def see(self, *observation):
        if self.counts:
            self.seen.append(observation)
            self.world.on_event()

    async def node(self, node, name, place):
        return await getattr(self, "_" + node[0].replace(" ", "_"))(name, place, *node[1:])

    def spawn_all(self, nodes, name, place):
        return [self.world.spawn(self.node(one, f"{name}.{n}", f"{place}.{n}")) for n, one in enumerate(nodes)]

    async def observing(self, place, work):
        try:
            result = await work
        except OSError as error:
            self.observe(place, repr(error))
            raise
        self.observe(place, result)
        return result

    def observe(self, place, outcome):
        if self.counts:
            self.world.observed.add(place)
        self.see(place, outcome)

    def acting(self):
        """Call it when an effect is requested, and its result when that begins."""
        count = len(self.attempt.seen)

        async def begin():
            if self.attempt.is_dead:
                await asyncio.Event().wait()
            self.attempt.acted_on = max(self.attempt.acted_on, count)

        return begin

    # -- leaves

    async def _step(self, name, place, first_s, later_s, behaviour):
        begin, world = self.acting(), self.world

        async def execute(place):
            await begin()
            if place in world.observed:
                world.repeated.append(place)
            number = world.executions[place] = world.executions[place] + 1
            world.on_event()
            if duration_s := first_s if number == 1 else later_s:
                await asyncio.sleep(duration_s)
            if behaviour == "fails" or (behaviour == "first fails" and number == 1 and place[-2:] != "#1"):
                raise ConnectionError(f"{place} {number}")
            return f"{place} {number}"

        return await self.observing(place, step(name, execute, place))

    async def _nested(self, name, place, node):
        async def outer(place):
            # What happens inside a step is replayed only if that step was cut off.
            return repr(await Run(self.world, self.attempt, self.job, [], self).run([node], "inner", f"{place}/inner"))

        return await self.observing(place, step(name, outer, place))

    async def _signal(self, name, place, delay_s, timeout_s):
        async def send():
            await asyncio.sleep(delay_s)
            with suppress(JobFinishedError):
                await self.job.signal(name, place, signal_id=place)

        if place not in self.world.signalled:
            self.world.signalled.add(place)
            contextvars.Context().run(self.world.spawn, send())
        try:
            value = await wait_for_signal(name, timeout_s)
        except TimeoutError:
            value = "timeout"
        self.see(place, value)
        return value

    async def _sleep(self, name, place, duration_s):
        await durable_sleep(name, duration_s)
        self.see(place, "woke")

    async def _child(self, name, place, duration_s, suspends):
        # Only the child's result is an outcome. A submit takes its time again, as does all code outside steps.
        child = self.attempt.runtime.job(AgentId("helper", self.job.id), place)

        async def submit(place):
            await self.attempt.runtime.submit(float(duration_s), child.agent, job_id=place)

        await step(f"submit {name}", submit, place)
        wait = getattr(zmqagents, "wait_for_job", None) if suspends else None
        self.see(place, await (child.result() if wait is None else wait(child)))

    # -- compounds

    async def _sequence(self, name, place, nodes):
        return [await self.node(one, f"{name}.{n}", f"{place}.{n}") for n, one in enumerate(nodes)]

    async def _gather(self, name, place, nodes):
        return await self.observing(f"{place} gathered", asyncio.gather(*self.spawn_all(nodes, name, place)))

    async def _race(self, name, place, nodes, *, cancels=False):
        tasks = self.spawn_all(nodes, name, place)
        done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        winners = sorted(map(tasks.index, done))
        self.see(place, winners)
        for loser in filter(pending.__contains__, tasks) if cancels else ():
            loser.cancel()
        return winners

    async def _race_and_cancel(self, name, place, nodes):
        return await self._race(name, place, nodes, cancels=True)

    async def _as_completed(self, name, place, nodes):
        async def numbered(number, task):
            with suppress(OSError):
                await task
            return number

        tasks = [self.world.spawn(numbered(*one)) for one in enumerate(self.spawn_all(nodes, name, place))]
        order = [await one for one in asyncio.as_completed(tasks)]
        self.see(place, order)
        return order

    async def _except(self, name, place, body, handler):
        try:
            return await self.node(body, f"{name}.0", f"{place}.0")
        except OSError:
            return await self.node(handler, f"{name}.1", f"{place}.1")

    async def _finally(self, name, place, body, last):
        try:
            return await self.node(body, f"{name}.0", f"{place}.0")
        finally:
            await self.node(last, f"{name}.1", f"{place}.1")

    async def _if(self, name, place, one, other):
        branch = zlib.crc32(repr(self.seen).encode()) % 2
        return await self.node((one, other)[branch], f"{name}.{branch}", f"{place}.{branch}")

    async def _loop(self, name, place, body):
        return [await self.node(body, f"{name}.0", f"{place}#{number}") for number in range(2)]

    async def _retry_loop(self, name, place, body):
        for number in range(3):
            with suppress(OSError):
                return await self.node(body, f"{name}.0", f"{place}#{number}")
        return None

    async def _each(self, name, place, body):
        """Concurrent tasks that use the same names."""

        async def item(number, duration_s):
            await self._step(f"{name}.look-up-{number}", f"{place}.look-up-{number}", duration_s, 0, "ok")
            return await self.node(body, f"{name}.0", f"{place}#{number}")

        return await asyncio.gather(*(self.world.spawn(item(*one)) for one in enumerate([0.01, 0])))


@concurrency(per_agent=1)
class Interpreter(RoutedAgent):
    def __init__(self):
        super().__init__("Runs a generated workflow")
        self.started = 0

    @rpc
    async def on_name(self, message: str, ctx: MessageContext) -> str:
        world, attempt = worlds[message], Attempt(self.runtime)
        attempt.is_dead = self.runtime not in world.hosts
        world.attempts.append(attempt)
        self.started += 1
        run = Run(world, attempt, world.caller.job(self.id, ctx.message_id), attempt.seen)
        last = "step", 0, 0, "ok"
        return repr(await run.run([*(("except", node, last) for node in world.workflow), last], "job", "job"))

    async def save_state(self):
        return {"started": self.started}

    async def load_state(self, state):
        self.started = state["started"]


class Helper(RoutedAgent):
    def __init__(self):
        super().__init__("Takes its time")

    @rpc
    async def on_duration(self, message: float, ctx: MessageContext) -> str:
        await asyncio.sleep(message)
        return ctx.message_id
