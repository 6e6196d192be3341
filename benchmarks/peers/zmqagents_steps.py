"""zmqagents: jobs with steps, and jobs that wait for a signal."""

from __future__ import annotations

import asyncio
import statistics
import time
from dataclasses import dataclass

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from benchmarks.serving import Command
from zmqagents import Job, step, wait_for_signal

from .agents import Answer, Ask
from .base import Adapter, Address
from .databases import Database
from .kept_agents import AGENTS, Counting
from .zmqagents_jobs import JobCaller, JobServer
from .zmqagents_runtime import MEET_TIMEOUT_S


@dataclass
class Plan:
    """A job that echoes its text."""

    text: str
    steps: int = 0
    waits: bool = False


class Planner(RoutedAgent):
    """Has no state."""

    def __init__(self) -> None:
        super().__init__("Follows a plan")

    @message_handler
    async def on_plan(self, message: Plan, ctx: MessageContext) -> Answer:
        """Run the steps, and then wait."""
        text = message.text
        for _ in range(message.steps):
            text = await step("echo", str, text)
        return Answer(await wait_for_signal("go") if message.waits else text)


class Approver(Counting):
    """The agent of a lone job, but it waits first."""

    @message_handler
    async def on_ask(self, message: Ask, ctx: MessageContext) -> Answer:  # type: ignore[override]
        """Wait for a signal, and then count."""
        text = await wait_for_signal("go")
        self._count += 1
        return Answer(text)


class StepServer(JobServer):
    """Also hosts these agents."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        await Planner.register(self._runtime, "planner", Planner)
        await Approver.register(self._runtime, "approver", Approver)
        return address


class StepCaller(JobCaller):
    """Option ``steps``: how many each job has."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"signals": self.signals, "suspend": self.suspend}

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        await self._runtime.wait_for_agents("approver", 1, MEET_TIMEOUT_S)
        return address

    async def call(self, prepared: Ask) -> Answer:
        """See Caller."""
        plan = Plan(prepared.text, self.options["steps"])
        job = await self._runtime.submit(plan, next(self._targets))
        answer: Answer = await job.result()
        return answer

    async def signals(self, seconds: float) -> float:
        """The median microseconds from a signal to the result of a suspended job."""
        took_s: list[float] = []
        while sum(took_s) < seconds:
            jobs = [await self._runtime.submit(Ask(""), AgentId("approver", str(n))) for n in range(AGENTS)]
            await asyncio.gather(*map(_suspended, jobs))
            for job in jobs:
                started_s = time.perf_counter()
                await job.signal("go", "approved")
                await job.result()
                took_s.append(time.perf_counter() - started_s)
        return statistics.median(took_s) * 1e6

    async def suspend(self, count: int) -> None:
        """Add up to one waiting job with one step for each of the agents."""
        plan, agents = Plan("", steps=1, waits=True), [AgentId("planner", str(n)) for n in range(count)]
        jobs = await asyncio.gather(*(self._runtime.submit(plan, agent) for agent in agents))
        await asyncio.gather(*map(_suspended, jobs[-AGENTS:]))


async def _suspended(job: Job) -> None:
    while (await job.status()).state != "waiting":  # noqa: ASYNC110 - nothing announces it
        await asyncio.sleep(0.05)


ADAPTER = Adapter(StepCaller, StepServer, Database)
