"""zmqagents: jobs with steps."""

from __future__ import annotations

from dataclasses import dataclass

from autogen_core import MessageContext, RoutedAgent, message_handler

from zmqagents import step

from .agents import Answer, Ask
from .base import Adapter, Address
from .databases import Database
from .zmqagents_jobs import JobCaller, JobServer
from .zmqagents_runtime import MEET_TIMEOUT_S


@dataclass
class Plan:
    """A job that echoes its text."""

    text: str
    steps: int


class Planner(RoutedAgent):
    """Has no state."""

    def __init__(self) -> None:
        super().__init__("Follows a plan")

    @message_handler
    async def on_plan(self, message: Plan, ctx: MessageContext) -> Answer:
        """Run the steps."""
        text = message.text
        for _ in range(message.steps):
            text = await step("echo", str, text)
        return Answer(text)


class StepServer(JobServer):
    """Also hosts the planners."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        await Planner.register(self._runtime, "planner", Planner)
        return address


class StepCaller(JobCaller):
    """Option ``steps``: how many each job has."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        await self._runtime.wait_for_agents("planner", 1, MEET_TIMEOUT_S)
        return address

    async def call(self, prepared: Ask) -> Answer:
        """See Caller."""
        plan = Plan(prepared.text, self.options["steps"])
        job = await self._runtime.submit(plan, next(self._targets))
        answer: Answer = await job.result()
        return answer


ADAPTER = Adapter(StepCaller, StepServer, Database)
