"""Generated jobs with agent state, children, signals and calls, and the agents that run them and take their effects.

A program is a tree of tuples. Each node gets a value, uses it in its effect, and returns the value for the next node.
The nodes in ``CARELESS`` break a rule of docs/steps.md. The others follow it, except that some make two calls in a
step. Unlike a workflow of ``workflows.py``, a program has no races, so it has only one right outcome.

What varies by nature, such as the time or a number that is drawn, is a *reading* like ``<job.1=3>``: its place in the
program, and its number. Outcomes are compared without the numbers that the job has ended up with.
"""

from __future__ import annotations

import asyncio
import contextvars
import re
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import dataclass, field

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from hypothesis import strategies as st

from zmqagents import JobFinishedError, Retry, concurrency, durable_sleep, step, wait_for_job, wait_for_signal
from zmqagents.errors import StoreError

CALLEE, CHILD, COLLECTOR = AgentId("ledger", "calls"), AgentId("ledger", "children"), AgentId("collector", "1")
READING = re.compile(r"<([^<>=]+)=(\d+)>")
LONG_S = 0.045  # a wait of this length suspends its job
TIMER_S = 0.1
CALLS = ["call", "two calls", "concurrent calls", "retried call"]
STORED = {*CALLS, "step", "read", "draw", "refused draw", "nested", "awaited child"}
"""The nodes whose end is in the journal once the handler has seen it."""

_durations_s = st.sampled_from([0, 0.004, LONG_S])
_effects = st.one_of(
    st.tuples(st.just("step"), _durations_s),
    st.tuples(st.sampled_from(["child", "signal", "draw", "refused draw"])),
    st.tuples(st.sampled_from(CALLS), _durations_s),
)
_readings = st.tuples(st.just("read"), st.sampled_from(["clock", "state"]))
_waits = st.one_of(
    st.tuples(st.sampled_from(["sleep", "approval", "timeout"]), _durations_s),
    st.tuples(st.just("awaited child"), st.booleans()),
)
_nested = st.tuples(st.just("nested"), st.lists(_effects | _readings, min_size=1, max_size=3))
_leaves = st.one_of(_effects, _effects, _readings, _waits, _waits, _nested, st.just(("flaky",)))

CARELESS = {
    "read outside": st.tuples(st.just("read outside"), st.sampled_from(["clock", "state"]), _effects),
    "varying loop": st.tuples(st.just("varying loop"), _effects),
    "varying branch": st.tuples(st.just("varying branch"), _effects, _effects),
    "change in step": st.tuples(st.just("change in step"), _durations_s),
    "change outside": st.just(("change outside",)),
    "call outside": st.just(("call outside",)),
    "stamped call": st.tuples(st.just("stamped call"), _durations_s),
    "asyncio timer": st.tuples(st.just("asyncio timer"), st.booleans()),
    "finally outside": st.tuples(
        st.just("finally outside"), _waits | _effects, st.sampled_from([("call outside",), ("change outside",)])
    ),
    "reraise": st.just(("reraise",)),
}


def _compounds(nodes):
    return st.one_of(
        st.tuples(st.sampled_from(["sequence", "gather"]), st.lists(nodes, min_size=2, max_size=3)),
        st.tuples(st.sampled_from(["loop", "each"]), nodes),
        st.tuples(st.just("finally"), nodes, _effects),
    )


_nodes = st.recursive(_leaves, _compounds, max_leaves=4)


_batches = st.tuples(
    st.just("batch"),
    st.sampled_from([(0,), (1,), (0, 1), (0, 2)]),
    st.lists(st.sampled_from([("child",), ("signal",), ("step", 0)]), max_size=1),
    st.lists(_effects | _readings | _waits | _nested, min_size=1, max_size=2),
)


@st.composite
def _careful(draw):
    ending = draw(st.sampled_from([[], [], [], [("compensate", False)], [("compensate", True)]]))
    return draw(st.lists(st.one_of(_nodes, _nodes, _nodes, _batches), min_size=1, max_size=4)) + ending


@st.composite
def _careless(draw):
    """Only one node is careless, since its warning would excuse the others."""
    node = draw(st.one_of(*CARELESS.values()))
    node = draw(st.sampled_from([node, node, ("loop", node), ("gather", [node, ("step", 0.004)])]))
    return [*draw(st.lists(_nodes, max_size=1)), node, *draw(st.lists(_nodes, max_size=2))]


careful_programs, careless_programs = _careful(), _careless()
NEIGHBOUR = [("draw",), ("step", 0.004), ("draw",)]


class RefusedError(Exception):
    pass


class RefundedError(Exception):
    pass


@dataclass
class Execution:
    """One run of a step's function."""

    value: str
    runtime: object


@dataclass
class World:
    """What happens outside the store, in one run of a program."""

    program: list
    caller: object = None
    dead: list = field(default_factory=list)
    """The hosts that were killed."""
    host: object = None
    """That of the latest attempt."""
    on_event: object = bool
    clock: int = 0
    visits: Counter = field(default_factory=Counter)
    branches: dict = field(default_factory=dict)
    """By place: the way that a varying branch has last gone."""
    decided: dict = field(default_factory=dict)
    """The same, for those that must not vary in this run."""
    numbers: dict = field(default_factory=dict)
    """By place: the number of the reading that a handler has last got."""
    executions: dict = field(default_factory=lambda: defaultdict(list))
    observed: set = field(default_factory=set)
    repeated: list = field(default_factory=list)
    """The steps that have run again although the handler had seen their outcome."""
    exposures: int = 0
    covered: int = 0
    """How often careless code has run outside steps, and how many of those a stored step or wait has followed."""
    careless_steps: set = field(default_factory=set)
    """The places of those that have begun, and have not ended."""
    exposed_hosts: list = field(default_factory=list)
    """Those on which an attempt has ended with careless code that its journal doesn't show."""
    sent_twice: set = field(default_factory=set)
    """The places at which one run of a step has repeated a message."""
    stale_steps: set = field(default_factory=set)
    """The names of the steps that have run again after that."""
    approved: set = field(default_factory=set)
    tasks: list = field(default_factory=list)

    def begin_attempt(self, host):
        if self.covered < self.exposures or self.careless_steps:
            self.exposed_hosts.append(self.host)
        self.host, self.covered = host, self.exposures
        self.careless_steps.clear()

    def without_numbers(self, text):
        """A reading that the job has not ended up with keeps its number, and so equals no other."""
        return READING.sub(lambda found: f"<{found[1]}>" if self.numbers.get(found[1]) == found[2] else found[0], text)


worlds = []
"""The last one is that of the present run."""


async def patiently(request, *arguments, **options):
    """For a client, whose requests fail while a host has lost the store."""
    while True:
        with suppress(StoreError):
            return await request(*arguments, **options)
        await asyncio.sleep(0.01)


class Run:
    """One attempt's interpreter. ``place`` names one visit of a node; ``name`` is the same in all visits."""

    def __init__(self, world, agent, job_id):
        self.world, self.agent, self.job_id = world, agent, job_id

    @property
    def is_dead(self):
        return self.agent.runtime in self.world.dead

    async def node(self, node, name, place, value):
        exposures = self.world.exposures
        value = await getattr(self, "_" + node[0].replace(" ", "_"))(name, place, value, *node[1:])
        if node[0] in STORED and name.startswith("job") and not self.is_dead:
            self.world.covered = max(self.world.covered, exposures)
        self.see(place, value)
        return value

    def see(self, place, value):
        if not self.is_dead:
            self.world.observed.add(place)
            self.world.numbers.update(READING.findall(value))
            self.world.on_event()

    def expose(self):
        self.world.exposures += not self.is_dead

    async def careless_step(self, name, function, place):
        if not self.is_dead:
            self.world.careless_steps.add(place)
        result = await step(name, function, place)
        if not self.is_dead:
            self.world.careless_steps.discard(place)
        return result

    def visit(self, place):
        self.world.visits[place] += 1
        return self.world.visits[place]

    def reading(self, source, place):
        self.world.clock += 1
        return f"<{place}={self.world.clock if source == 'clock' else len(self.agent.drawn)}>"

    async def effect(self, place, value, duration_s=0):
        world = self.world
        if self.is_dead:
            await asyncio.Event().wait()
        if place in world.observed:
            world.repeated.append(place)
        world.executions[place].append(Execution(value, self.agent.runtime))
        world.on_event()
        if duration_s:
            await asyncio.sleep(duration_s)
        return value

    # -- steps

    async def _step(self, name, place, value, duration_s):
        return await step(name, self.effect, place, value, duration_s)

    async def _read(self, name, place, _value, source):
        return await step(name, self.reading, source, place)

    async def _read_outside(self, name, place, _value, source, user):
        self.expose()
        self.see(f"{place} read", value := self.reading(source, place))
        return await self.node(user, f"{name}.0", f"{place}.0", value)

    async def _flaky(self, name, place, value, fails=True):
        """It fails until the handler has seen that, so the job's retry succeeds."""

        def ship(place):
            if fails and f"{place} failed" not in self.world.observed:
                raise RefusedError(place)

        try:
            await step(name, ship, place)
        except RefusedError:
            self.see(f"{place} failed", "")
            raise
        return value

    async def _compensate(self, name, place, value, raises):
        try:
            return await self._flaky(name, place, value)
        except RefusedError:
            await self.node(("step", 0.004), f"{name}.refund", f"{place}.refund", value)
            if raises:
                raise RefundedError(value) from None
            return value

    async def _reraise(self, name, place, value):
        try:
            return await self._flaky(name, place, value)
        except RefusedError:
            await self.node(("step", 0.004), f"{name}.refund", f"{place}.refund", value)
            raise

    # -- the agent's state

    def draw(self, place, value):
        self.agent.drawn.append(place)
        self.agent.notes.append(f"{place} {value}")
        return f"<{place}={len(self.agent.drawn) - 1}>"

    async def _draw(self, name, place, value):
        return await step.options(commit=True)(name, self.draw, place, value)

    async def _refused_draw(self, name, place, value):
        def draw_and_refuse(place):
            self.draw(place, value)
            raise RefusedError(place)

        with suppress(RefusedError):
            await step.options(commit=True)(name, draw_and_refuse, place)
        return value

    async def _change_in_step(self, name, place, value, duration_s):
        async def change(place):
            self.agent.notes.append(f"{place} {value}")
            return await self.effect(place, value, duration_s)

        return await self.careless_step(name, change, place)

    async def _change_outside(self, _name, place, value):
        self.expose()
        self.agent.notes.append(f"{place} {value}")
        return value

    # -- calls

    async def send(self, place, value, duration_s=0):
        """Returns the value as the callee has it, and how many calls from this place it has applied."""
        count, _, applied = (await self.agent.send_message(f"{place} {value}", CALLEE)).partition(" ")
        self.world.on_event()
        await asyncio.sleep(duration_s)
        return applied, int(count)

    async def _call(self, name, place, value, duration_s):
        return (await step(name, self.send, place, value, duration_s))[0]

    async def _two_calls(self, name, place, value, duration_s):
        async def twice(place, value):
            if place in self.world.sent_twice:
                self.world.stale_steps.add(name)
            await self.send(place, value, duration_s)
            self.world.sent_twice.add(place)
            applied, _ = await self.send(place, value, duration_s)
            return applied

        return await step(name, twice, place, value)

    async def _concurrent_calls(self, name, place, value, duration_s):
        async def send_late(place, value, delay_s):
            await asyncio.sleep(delay_s)
            return await self.send(place, value, duration_s)

        async def both(place, value):
            delays_s = (0, 0.002) if self.visit(place) % 2 else (0.002, 0)
            await asyncio.gather(*(send_late(f"{place}.{n}", value, one) for n, one in enumerate(delays_s)))
            return value

        return await step(name, both, place, value)

    async def _retried_call(self, name, place, value, duration_s):
        async def until_second(place, value):
            applied, count = await self.send(place, value, duration_s)
            if count == 1:
                raise RefusedError(place)
            return applied

        patiently = step.options(retry=Retry(attempts=2, on=RefusedError, backoff_s=0.002))
        return await patiently(name, until_second, place, value)

    async def _stamped_call(self, name, place, _value, duration_s):
        """The time belongs into an earlier step, since a callee takes another message for another call."""

        async def send_time(place):
            return (await self.send(place, self.reading("clock", place), duration_s))[0]

        return await self.careless_step(name, send_time, place)

    async def _call_outside(self, _name, place, value):
        self.expose()
        return (await self.send(place, value))[0]

    # -- other jobs

    async def _child(self, _name, place, value):
        await self.agent.runtime.submit(f"{place} {value}", CHILD)
        return value

    async def _awaited_child(self, _name, place, value, suspends):
        child = await self.agent.runtime.submit(f"{place} {value}", CHILD)
        return (await (wait_for_job(child) if suspends else child.result())).partition(" ")[2]

    async def _signal(self, _name, place, value):
        await self.agent.runtime.job(COLLECTOR, "collector").signal("news", f"{place} {value}")
        return value

    # -- waits

    async def _sleep(self, name, _place, value, duration_s):
        await durable_sleep(name, duration_s)
        return value

    async def _approval(self, _name, place, value, delay_s):
        async def approve():
            await asyncio.sleep(delay_s)
            with suppress(JobFinishedError):
                await patiently(world.caller.job(self.agent.id, self.job_id).signal, place, signal_id=place)

        if place not in (world := self.world).approved:
            world.approved.add(place)
            world.tasks.append(contextvars.Context().run(asyncio.ensure_future, approve()))
        await wait_for_signal(place)
        return value

    async def _timeout(self, name, _place, value, timeout_s):
        with suppress(TimeoutError):
            await wait_for_signal(name, timeout_s)
        return value

    async def _asyncio_timer(self, name, _place, value, is_timeout):
        """No signal comes, so the job hangs if it is suspended."""
        if is_timeout:
            with suppress(TimeoutError):
                await asyncio.wait_for(wait_for_signal(name), TIMER_S)
            return value
        tasks = [asyncio.ensure_future(one) for one in (wait_for_signal(name), asyncio.sleep(TIMER_S))]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
        return value

    # -- compounds

    async def _sequence(self, name, place, value, nodes):
        for number, node in enumerate(nodes):
            value = await self.node(node, f"{name}.{number}", f"{place}.{number}", value)
        return value

    async def _nested(self, name, place, value, nodes):
        return await step(name, lambda place, value: self._sequence("inner", place, value, nodes), place, value)

    async def _gather(self, name, place, value, nodes):
        branches = [self.node(node, f"{name}.{n}", f"{place}.{n}", value) for n, node in enumerate(nodes)]
        return (await asyncio.gather(*branches))[0]

    async def _each(self, name, place, value, body):
        """Concurrent tasks that use the same names."""
        return (await asyncio.gather(*(self.node(body, f"{name}.0", f"{place}#{n}", value) for n in range(2))))[0]

    async def _loop(self, name, place, value, body):
        for item in await step(f"{name} items", list, range(2)):
            value = await self.node(body, f"{name}.0", f"{place}#{item}", value)
        return value

    async def _batch(self, name, place, value, failing, head, body):
        """It goes on after a failed item. All items use the same names."""
        errors = []
        for item in range(3):
            await self.node(("sequence", head), f"{name}.2", f"{place}#{item}.2", value)
            try:
                await self._flaky(f"{name}.0", f"{place}#{item}.0", value, item in failing)
            except RefusedError as error:
                errors.append(error)
                continue
            await self.node(("sequence", body), f"{name}.1", f"{place}#{item}.1", value)
        if errors:
            raise errors[-1]
        return value

    async def _varying_loop(self, name, place, value, body):
        """Its items come in another order each time, as those of a set may."""
        self.expose()
        for item in (0, 1) if self.visit(place) % 2 else (1, 0):
            await self.node(body, f"{name}.0", f"{place}#{item}", value)
        return value

    async def _varying_branch(self, name, place, value, first, later):
        self.expose()
        is_first = self.world.decided.get(place, self.visit(place) == 1)
        if not self.is_dead:
            self.world.branches[place] = is_first
        return await self.node(first if is_first else later, f"{name}.{is_first}", f"{place}.{is_first}", value)

    async def _finally(self, name, place, value, body, last):
        try:
            return await self.node(body, f"{name}.0", f"{place}.0", value)
        finally:
            await self.node(last, f"{name}.1", f"{place}.1", value)

    _finally_outside = _finally


class Clerk(RoutedAgent):
    def __init__(self):
        super().__init__("Runs the program, or its neighbour")
        self.drawn, self.notes = [], []

    @rpc
    async def on_name(self, message: str, ctx: MessageContext) -> str:
        world = worlds[-1]
        if message == "job" and self.runtime not in world.dead:
            world.begin_attempt(self.runtime)
        program = world.program if message == "job" else NEIGHBOUR
        value = await Run(world, self, ctx.message_id).node(("sequence", program), message, message, "start")
        self.notes.append(f"{message} {value}")
        return value

    async def save_state(self):
        return {"drawn": list(self.drawn), "notes": list(self.notes)}

    async def load_state(self, state):
        self.drawn, self.notes = state["drawn"], state["notes"]


@concurrency(per_agent=1)
class SoleClerk(Clerk):
    pass


@concurrency(per_agent=1)
class Ledger(RoutedAgent):
    def __init__(self):
        super().__init__("Notes each call or job")
        self.lines = []

    @rpc
    async def on_line(self, message: str, ctx: MessageContext) -> str:
        await asyncio.sleep(0.002)
        self.lines.append(message)
        place, _, value = message.partition(" ")
        return f"{sum(line.startswith(f'{place} ') for line in self.lines)} {value}"

    async def save_state(self):
        return {"lines": list(self.lines)}

    async def load_state(self, state):
        self.lines = state["lines"]


class Collector(RoutedAgent):
    def __init__(self):
        super().__init__("Returns the signals that it has got")

    @rpc
    async def on_start(self, message: str, ctx: MessageContext) -> str:
        await wait_for_signal("end")
        lines = []
        with suppress(TimeoutError):
            while True:
                lines.append(await wait_for_signal("news", 0))
        return "\n".join(lines)
