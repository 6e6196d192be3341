"""Generated jobs with agent state, children, signals and calls, and the agents that run them and take their effects.

A program is a tree of tuples. Each node gets a value, uses it in its effect, and returns the value for the next node.
The nodes in ``CARELESS`` have varying values, or break another rule of docs/steps.md. Unlike a workflow of
``workflows.py``, a program doesn't act on who wins a race, so it has only one right outcome.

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

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, event, rpc
from hypothesis import strategies as st

from zmqagents import (
    JobFinishedError,
    RemoteCallError,
    Retry,
    concurrency,
    durable_sleep,
    step,
    wait_for_job,
    wait_for_signal,
)
from zmqagents.errors import StoreError

CALLEE, CHILD, COLLECTOR = AgentId("ledger", "calls"), AgentId("ledger", "children"), AgentId("collector", "1")
REMINDED, LISTENER, MARKET = AgentId("ledger", "reminders"), AgentId("listener", "1"), AgentId("market", "1")
NEWS = TopicId("news", LISTENER.key)
READING = re.compile(r"<([^<>=]+)=(\d+)>")
LONG_S = 0.045  # a wait of this length suspends its job
TIMER_S = 0.1
SLOW_S = 0.02  # of a call that loses a race
CALLS = ["call", "two calls", "concurrent calls", "retried call"]
FINISHED_STEPS = {*CALLS, "step", "read", "draw", "change in step", "nested"}
STORED = {*FINISHED_STEPS, "refused draw", "awaited child"}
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
_sends = st.one_of(
    st.tuples(st.sampled_from(["call outside", "event", "reminder"])),
    st.tuples(st.sampled_from(["call outside", "event", "failing call", "raced calls", "timed call"])),
)
_changes = st.tuples(st.just("change in step"), _durations_s)
_leaves = st.one_of(_effects, _effects, _readings, _waits, _waits, _nested, _sends, _changes, st.just(("flaky",)))
_acts = _effects | _sends

CARELESS = {
    "read outside": st.tuples(st.just("read outside"), st.sampled_from(["clock", "state"]), _acts),
    "varying loop": st.tuples(st.just("varying loop"), st.sampled_from([(1, 0), (1,), (1, 2), (0, 1, 2)]), _acts),
    "varying branch": st.tuples(st.just("varying branch"), _acts, _acts),
    "change outside": st.just(("change outside",)),
    "stamped call": st.tuples(st.just("stamped call"), _durations_s),
    "asyncio timer": st.tuples(st.just("asyncio timer"), st.booleans()),
    "finally outside": st.tuples(st.just("finally outside"), _waits | _effects, st.just(("change outside",))),
    "reraise": st.just(("reraise",)),
}
VARYING = ("read outside", "varying loop", "varying branch")


def _compounds(nodes):
    return st.one_of(
        st.tuples(st.sampled_from(["sequence", "gather"]), st.lists(nodes, min_size=2, max_size=3)),
        st.tuples(st.sampled_from(["loop", "each"]), nodes),
        st.tuples(st.just("finally"), nodes, _acts),
    )


_nodes = st.recursive(_leaves, _compounds, max_leaves=4)


_batches = st.tuples(
    st.just("batch"),
    st.sampled_from([(0,), (1,), (0, 1), (0, 2)]),
    st.lists(st.sampled_from([("child",), ("signal",), ("step", 0)]), max_size=1),
    st.lists(_acts | _readings | _waits | _nested, min_size=1, max_size=2),
)


@st.composite
def _careful(draw):
    ending = draw(st.sampled_from([[], [], [], [("compensate", False)], [("compensate", True)]]))
    return draw(st.lists(st.one_of(_nodes, _nodes, _nodes, _batches), min_size=1, max_size=4)) + ending


@st.composite
def _careless(draw):
    """Only one node is careless, since it would stop the job before the others."""
    varying = [CARELESS[name] for name in VARYING]
    node = draw(st.one_of(*CARELESS.values()) if draw(st.integers(0, 2)) == 2 else st.one_of(varying))
    node = draw(st.sampled_from([node, node, ("loop", node), ("gather", [node, ("step", 0.004)])]))
    replay = draw(st.sampled_from([[("sleep", LONG_S)], [("flaky",)], []]))
    return [*draw(st.lists(_nodes, max_size=1)), node, *replay, *draw(st.lists(_nodes, max_size=2))]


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
    decided: dict | None = None
    """In an undisturbed run, the ways of the varying branches and loops. Then nothing varies, and nothing is flaky."""
    caller: object = None
    dead: list = field(default_factory=list)
    """The hosts that were killed."""
    host: object = None
    """That of the latest attempt."""
    on_event: object = bool
    clock: int = 0
    visits: Counter = field(default_factory=Counter)
    branches: dict = field(default_factory=dict)
    """By place: the way that a varying branch or loop has last gone."""
    earlier_branches: list = field(default_factory=list)
    """The same, at the start of each attempt."""
    numbers: dict = field(default_factory=dict)
    """By place: the number of the reading that a handler has last got."""
    executions: dict = field(default_factory=lambda: defaultdict(list))
    observed: set = field(default_factory=set)
    repeated: list = field(default_factory=list)
    """The steps that have run again although the handler had seen their outcome."""
    exposures: int = 0
    covered: int = 0
    """How often careless code has run outside steps, and how many of those a stored step or wait has followed."""
    unfinished: set = field(default_factory=set)
    """The places of the careless nodes that have begun, and have not ended."""
    exposed_hosts: list = field(default_factory=list)
    """Those on which an attempt has ended with careless code that its journal doesn't show."""
    senders: dict = field(default_factory=lambda: defaultdict(list))
    """By place: the attempts that have reached a send outside steps before a finished step had followed it."""
    answers: dict = field(default_factory=dict)
    """By place: what the handler has got from such a send, once a finished step has followed it."""
    quotes: list = field(default_factory=list)
    """The places of the calls that the market has got."""
    posted: set = field(default_factory=set)
    """The places of the events and reminders that a handler has got past."""
    has_cleaned_up: bool = False
    """Whether a ``finally`` block has run after a failure."""
    violations: list = field(default_factory=list)
    approved: set = field(default_factory=set)
    tasks: list = field(default_factory=list)

    def begin_attempt(self, host):
        if self.covered < self.exposures or self.unfinished:
            self.exposed_hosts.append(self.host)
        self.host, self.covered = host, self.exposures
        self.unfinished.clear()
        self.earlier_branches.append(dict(self.branches))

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
        self.answers = {}
        self.has_failed = False

    @property
    def is_dead(self):
        return self.agent.runtime in self.world.dead

    async def node(self, node, name, place, value):
        exposures, answers = self.world.exposures, dict(self.answers)
        value = await getattr(self, "_" + node[0].replace(" ", "_"))(name, place, value, *node[1:])
        if node[0] in STORED and name.startswith("job") and not self.is_dead:
            self.world.covered = max(self.world.covered, exposures)
            if node[0] in FINISHED_STEPS:
                self.world.answers = answers | self.world.answers
        self.see(place, value)
        return value

    def see(self, place, value):
        if not self.is_dead:
            self.world.observed.add(place)
            self.world.numbers.update(READING.findall(value))
            self.world.on_event()

    def expose(self):
        self.world.exposures += not self.is_dead

    async def carelessly(self, place, work):
        """If an outage or a kill cuts this work off, the journal may lack what it has done."""
        if not self.is_dead:
            self.world.unfinished.add(place)
        result = await work
        if not self.is_dead:
            self.world.unfinished.discard(place)
        return result

    def visit(self, place):
        self.world.visits[place] += 1
        return self.world.visits[place]

    def choose(self, place, first, later):
        """A value that varies between attempts."""
        self.expose()
        if self.world.decided is not None:
            return self.world.decided.get(place, first)
        if self.is_dead:
            return first
        choice = self.world.branches[place] = first if self.visit(place) == 1 else later
        return choice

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
        value = self.reading(source, place) if self.world.decided is None else f"<{place}=0>"
        self.see(f"{place} read", value)
        await self.carelessly(place, self.node(user, f"{name}.0", f"{place}.0", value))
        return value

    async def _flaky(self, name, place, value, fails=True):
        return await self.shipping(name, place, value, fails and self.world.decided is None)

    async def shipping(self, name, place, value, fails=True):
        """It fails until the handler has seen that, so the job's retry succeeds."""

        def ship(place):
            if f"{place}.refund" in self.world.executions and not self.is_dead:
                self.world.violations.append(f"{place} is shipped after its refund")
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
            return await self.shipping(name, place, value)
        except RefusedError:
            await self.node(("step", 0.004), f"{name}.refund", f"{place}.refund", value)
            if raises:  # a few retries suffice, since each ends here again
                raise (RefundedError if self.visit(place) <= 3 else RuntimeError)(value) from None
            return value

    async def _reraise(self, name, place, value):
        if self.world.decided is not None:
            return await self._compensate(name, place, value, raises=False)
        try:
            return await self.shipping(name, place, value)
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

        return await step(name, change, place)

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
            await self.send(place, value, duration_s)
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

        return await self.carelessly(place, step(name, send_time, place))

    # -- sends outside steps

    async def sending(self, place, work, parts=("",)):
        """Await a send, and check that its answer stands once a finished step has followed it."""
        world = self.world
        if place not in world.answers:
            for part in parts:
                world.senders[place + part].append(self)
        answer = self.answers[place] = await work
        if world.answers.get(place, answer) != answer and not self.is_dead:
            world.violations.append(f"{place} has got {world.answers[place]!r}, and then {answer!r}")
        return answer

    def quote(self, place, value, behaviour):
        return self.agent.send_message(f"{place} {behaviour} {value}", MARKET)

    async def _call_outside(self, _name, place, value):
        return (await self.sending(place, self.send(place, value)))[0]

    async def _failing_call(self, _name, place, value):
        async def refusal():
            try:
                return await self.quote(place, value, "fails")
            except (RefusedError, RemoteCallError) as error:
                return repr(error)

        await self.sending(place, refusal())
        return value

    async def _raced_calls(self, _name, place, value):
        async def race():
            tasks = [asyncio.ensure_future(self.quote(f"{place}.{one}", value, one)) for one in ("slow", "quick")]
            try:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                return [task.result() for task in tasks if task in done]
            finally:
                for task in tasks:
                    task.cancel()

        await self.sending(place, race(), (".slow", ".quick"))
        return value

    async def _timed_call(self, _name, place, value):
        async def in_time():
            with suppress(TimeoutError):
                return await asyncio.wait_for(self.quote(place, value, "slow"), SLOW_S / 2)
            return "too late"

        await self.sending(place, in_time())
        return value

    async def _event(self, _name, place, value):
        await self.sending(place, self.agent.publish_message(f"{place} {value}", NEWS))
        self.world.posted.add(place)
        return value

    async def _reminder(self, _name, place, value):
        async def remind():
            await self.agent.runtime.remind(REMINDED, f"{place} {value}", in_s=0.01)

        await self.sending(place, remind())
        self.world.posted.add(place)
        return value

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
            raise ExceptionGroup("items have failed", errors)
        return value

    async def _varying_loop(self, name, place, value, later_items, body):
        """A replay has other items, as from a query, or has them in another order, as from a set."""
        for item in self.choose(place, (0, 1), later_items):
            await self.carelessly(place, self.node(body, f"{name}.0", f"{place}#{item}", value))
        return value

    async def _varying_branch(self, name, place, value, first, later):
        is_first = self.choose(place, True, False)
        branch = first if is_first else later
        return await self.carelessly(place, self.node(branch, f"{name}.{is_first}", f"{place}.{is_first}", value))

    async def _finally(self, name, place, value, body, last):
        try:
            return await self.node(body, f"{name}.0", f"{place}.0", value)
        except Exception:
            self.world.has_cleaned_up = True
            raise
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
        run = Run(world, self, ctx.message_id)
        try:
            value = await run.node(("sequence", program), message, message, "start")
        except Exception:
            run.has_failed = True
            raise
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


class Listener(Ledger):
    @event
    async def on_line(self, message: str, ctx: MessageContext) -> None:
        self.lines.append(message)


class Market(RoutedAgent):
    def __init__(self):
        super().__init__("Answers a repeated call differently, and at the other speed")

    @rpc
    async def on_line(self, message: str, ctx: MessageContext) -> str:
        place, behaviour, _ = message.split(" ")
        quotes = worlds[-1].quotes
        quotes.append(place)
        count = quotes.count(place)
        if behaviour == "fails":
            raise RefusedError(count)
        await asyncio.sleep(SLOW_S if (behaviour == "slow") == (count % 2 == 1) else 0.002)
        return f"{place} {count}"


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
