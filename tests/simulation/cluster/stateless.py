"""Agents under the stateless policies, on workers of unequal speed.

They have no state to count effects in, so ``Queues`` records where each message has waited and run. A plan gets only
the types that its stories need.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial

from autogen_core import AgentId, MessageContext, RoutedAgent, TypeSubscription, event, rpc

from tests.simulation.cluster.agents import ANN, FlakyError, Replay, check_user
from tests.simulation.cluster.incidents import Harm
from tests.simulation.cluster.oracle import TRANSIENT
from tests.simulation.cluster.plan import BURST
from zmqagents import concurrency, durable_sleep, idempotent, placement
from zmqagents.errors import RuntimeNotStartedError
from zmqagents.runtime.limits.pool import RedirectedError

SLOWDOWNS = (2, 0.25, 1)  # of the handlers, by the number of their process
MAX_MOVES = 3
MAX_FAILURES = 3  # after which a host takes no work from others for a while
BROKEN_AFTER = 8  # failures, after which it passes its own work on
MAX_PROBES = 6  # for each slot: the message that it had admitted by then, and one after each rest
BROKEN_PROCESS = 1
IDLE_S = 1.5  # for which a host may idle beside another's queue
RENEWAL_S = 10  # until a giver repeats its request, which then includes a host that was cut off; see SPEC.md 8.2
LOST = Harm.KILLED | Harm.STOPPED | Harm.DISCONNECTED
EVENTS = ("event", "durable event")
JOBS = ("job", "workflow")


class HostBrokenError(FlakyError):
    pass


@dataclass
class Prompt:
    id: str
    move: str
    """How it is sent; one of ``BURST_MOVES``."""
    work_s: float
    flaky: bool = False


class IdempotentPrompt(Prompt):
    pass


class Announcement(Prompt):
    pass


@dataclass(eq=False)
class Host:
    """One type in one process."""

    story: object
    """One of those that use the type."""
    process: object
    slowdown: float
    weight: int
    is_broken: bool
    queued_s: dict = field(default_factory=dict)
    """By id: since when each message that could move has been waiting here."""
    started: list = field(default_factory=list)
    handlers: int = 0
    working: Counter = field(default_factory=Counter)
    """By agent: the handlers that certainly hold a slot, since they await no other agent and no timer."""
    failures: int = 0
    active_s: float = 0.0
    """When a handler last ended."""


class Queues:
    """The rules on where messages wait. Those on how they end are in ``stories/bursts.py``."""

    def __init__(self, world):
        self._world = world
        self._kernel = world.kernel
        self._oracle = world.oracle
        self.hosts = {}
        """By type and process."""
        self._givers = {}
        """By id: the hosts that have passed on a message that is now on its way."""
        self.handled = Counter()
        """By id: how often a handler has returned."""
        self.broken = Counter()
        """By id: how often a handler has failed on a broken host."""

    @contextmanager
    def waiting(self, agent, message):
        """Encloses a message's wait for a slot in the current process."""
        host = self.hosts.get((agent.partition("/")[0], self._kernel.current))
        if host is None:
            yield
            return
        self._kernel.show(f"queues {message.id}")
        givers = self._givers.pop(message.id, [])
        is_stored = message.move in (*JOBS, "reminder")
        may_move = policy_of(host.story) == "least_loaded" and message.move not in EVENTS
        if givers and not self._world.plan.faults:
            self._oracle.check(may_move, "message doesn't stay put", message.id)
            self._oracle.check(host.weight >= givers[-1].weight, "work moves to a lighter host", message.id)
            self._oracle.check(is_stored or len(givers) <= MAX_MOVES, "call moves too often", message.id)
        if may_move and len(givers) < MAX_MOVES:
            host.queued_s[message.id] = self._kernel.now_s
            self._kernel.after(IDLE_S, self._check_nobody_idles, host, message.id, is_stored)
        try:
            yield
        except RedirectedError as redirect:
            self._kernel.show(f"{'moves' if getattr(redirect, 'to', None) else 'hands back'} {message.id}")
            self._givers[message.id] = [*givers, host]
            raise
        finally:
            host.queued_s.pop(message.id, None)

    def _check_nobody_idles(self, host, message_id, is_stored):
        if message_id not in host.queued_s or not host.process.is_alive:
            return
        self._kernel.after(IDLE_S / 3, self._check_nobody_idles, host, message_id, is_stored)
        plan, incidents = self._world.plan, self._world.incidents
        queued_s, since_s = host.queued_s[message_id], self._kernel.now_s - IDLE_S
        was_cut_off = incidents.between(Harm.SPLIT, since_s - RENEWAL_S)
        is_disturbed = plan.faults and (incidents.between(~Harm(0), since_s) or was_cut_off)
        may_lack_caller = not is_stored and incidents.between(LOST, queued_s)  # only that can send it elsewhere
        if queued_s > since_s or is_disturbed or may_lack_caller or plan.settings.limit == "per_cluster":
            return
        for (agent_type, process), other in self.hosts.items():
            is_peer = agent_type == type_of(host.story) and process.is_alive
            if is_peer and other.weight >= host.weight and other.failures < MAX_FAILURES:
                example = f"{process.name}, while {message_id} waits at {host.process.name}"
                self._oracle.check(other.handlers or other.active_s > since_s, "host idles", example)

    async def call(self, runtime, prompt, agent, **options):
        """Return the response, or None after an error that a fault or a deadline explains. No id is sent twice."""
        oracle, is_denied = self._oracle, False

        def check():
            runs = oracle.runs[prompt.id]
            may_repeat = isinstance(prompt, IdempotentPrompt) and self._world.plan.faults
            oracle.check(runs <= 1 or may_repeat, "call runs twice", prompt.id)
            oracle.check(not (runs and is_denied), "call runs although executed=False", prompt.id)

        oracle.at_end(check)
        try:
            response = await runtime.send_message(prompt, agent, **options)
        except RuntimeNotStartedError:
            is_stopped = self._world.incidents.between(Harm.STOPPED, 0, process=self._kernel.current)
            oracle.check(is_stopped, "running caller is told that it has stopped", prompt.id)
            return None
        except (FlakyError, *TRANSIENT) as error:
            self._kernel.show(f"{prompt.id} fails with {error!r}")
            is_denied = getattr(error, "executed", None) is False
            is_late = isinstance(error, TimeoutError) and options.get("timeout_s")
            is_planned = is_late or (prompt.flaky and "FlakyError" in repr(error)) or self.broken[prompt.id]
            oracle.check(is_planned or self._world.plan.faults, "call fails without a fault", f"{prompt.id}: {error!r}")
            return None
        is_its_own = response == prompt.id and self.handled[prompt.id]
        oracle.check(is_its_own, "wrong response", f"{response} to {prompt.id}")
        return response


class Model(RoutedAgent):
    """Responds with its message's id."""

    def __init__(self, world, host):
        super().__init__("Takes its time")
        self.world = world
        self.oracle = world.oracle
        self.host = host

    @rpc
    async def on_prompt(self, message: Prompt, ctx: MessageContext) -> str:
        return await self.handle(message)

    @idempotent
    @rpc
    async def on_idempotent_prompt(self, message: IdempotentPrompt, ctx: MessageContext) -> str:
        return await self.handle(message)

    @event
    async def on_announcement(self, message: Announcement, ctx: MessageContext) -> None:
        await self.handle(message)

    async def handle(self, prompt):
        host, runs = self.host, self.oracle.ran(prompt.id)
        host.started.append(prompt.id)
        host.handlers += 1
        try:
            check_user(self.oracle, ANN if prompt.move in JOBS else None, prompt.id)
            if host.is_broken:
                self.fail_as_broken(prompt)
            if prompt.flaky and runs == 1:
                host.failures += 1
                raise FlakyError
            await self.work(prompt, prompt.work_s * host.slowdown)
        finally:
            host.handlers -= 1
            host.active_s = self.world.kernel.now_s
        self.world.queues.handled[prompt.id] += 1
        return prompt.id

    def fail_as_broken(self, prompt):
        host = self.host
        host.failures += 1
        self.world.queues.broken[prompt.id] += 1
        # It can pass nothing on if the only other worker has a lower weight.
        settings = self.world.plan.settings
        may_keep_work = self.world.plan.faults or (settings.weighted and settings.workers == 2)
        is_few = host.failures <= BROKEN_AFTER + MAX_PROBES * settings.slots
        self.oracle.check(is_few or may_keep_work, "broken host keeps its work", prompt.id)
        raise HostBrokenError

    async def work(self, prompt, work_s):
        replay = Replay(self.world, prompt.id, work_s, user=ANN)
        match prompt.move:
            case "job":  # like a step, it needs an excuse to finish twice
                await self.in_slot(replay.work("handler"))
            case "workflow":
                await self.in_slot(replay.step("draft", factor=0.5))
                await durable_sleep("pause", 1)
                await self.in_slot(replay.step("revise", factor=0.5))
            case "delegation":
                inner = replace(prompt, id=f"{prompt.id}.inner", move="call")
                await self.world.queues.call(self, inner, AgentId(self.id.type, "delegate"))
            case _:
                await self.in_slot(asyncio.sleep(work_s))

    async def in_slot(self, awaitable):
        working = self.host.working
        working[self.id] += 1
        self.oracle.check(working.total() <= self.world.plan.settings.slots, "per_process is exceeded", str(self.id))
        self.oracle.check(self.host.story.shared or working[self.id] == 1, "per_agent is exceeded", str(self.id))
        try:
            await awaitable
        finally:
            working[self.id] -= 1


def policy_of(story):
    return story.variant or "least_loaded"


def type_of(story):
    """Return the agent type of a burst, which is also the type of its topics."""
    name = policy_of(story) if story.shared else f"serial_{policy_of(story)}"
    return f"broken_{name}" if story.has_broken_host else name


def weight_of_worker(world):
    """Return the current process's weight."""
    return 200 if world.plan.settings.weighted and _slowdown(world.kernel) <= 1 else 100


def _slowdown(kernel):
    return SLOWDOWNS[kernel.processes.index(kernel.current) % len(SLOWDOWNS)]


async def register(runtime, world):
    settings, process = world.plan.settings, world.kernel.current
    for name, story in {type_of(one): one for one in world.plan.stories if one.kind == BURST}.items():

        @placement(policy_of(story))
        @concurrency(
            per_agent=None if story.shared else 1,
            per_process=settings.slots,
            per_cluster=3 if settings.limit == "per_cluster" else None,
        )
        class LimitedModel(Model):
            pass

        is_broken = story.has_broken_host and world.kernel.processes.index(process) == BROKEN_PROCESS
        host = world.queues.hosts[name, process] = Host(
            story, process, _slowdown(world.kernel), weight_of_worker(world), is_broken
        )
        await LimitedModel.register(runtime, name, partial(LimitedModel, world, host))
        await runtime.add_subscription(TypeSubscription(name, name))
