"""The coordinator process: one agent that calls the workers and then publishes an event."""

from __future__ import annotations

import asyncio
import time

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, message_handler

from zmqagents import ZmqAgentRuntime

from . import child, reports
from .messages import NUMBERS, RESULTS_TOPIC, Answer, Finished, Research, Round, Task


class Coordinator(RoutedAgent):
    """Gives each number to its own worker agent; the runtime decides where that agent lives."""

    def __init__(self) -> None:
        super().__init__("Coordinates the workers")

    @message_handler
    async def on_round(self, message: Round, ctx: MessageContext) -> None:
        """Make one call per number concurrently, then publish the results if requested."""
        await asyncio.gather(*(self._ask(number) for number in message.numbers))
        if message.publish:
            reports.send(reports.Published(answers=len(message.numbers)))
            await self.publish_message(Finished(answers=len(message.numbers)), TopicId(RESULTS_TOPIC, "demo"))

    async def _ask(self, number: int) -> None:
        started = time.monotonic()
        answer: Answer = await self.send_message(Task(number), AgentId("worker", str(number)))
        took_ms = (time.monotonic() - started) * 1000
        reports.send(reports.Answered(number, answer.factors, answer.process, answer.asked, took_ms))


async def register(runtime: ZmqAgentRuntime) -> None:
    """Host the coordinator agent."""
    await Coordinator.register(runtime, "coordinator", Coordinator)


async def play(runtime: ZmqAgentRuntime) -> None:
    """Wait for both workers and both listeners; run a round, a job whose worker is killed, and another round."""
    await child.meet(runtime, worker=2, archive=1, audit=1)
    coordinator = AgentId("coordinator", "default")
    await runtime.send_message(Round(NUMBERS, publish=True), coordinator)
    job = await runtime.submit(Research("primes"), AgentId("worker", str(NUMBERS[0])), job_id="research-1")
    reports.send(reports.JobFinished(await job.result(), (await job.status()).attempts))
    while len(runtime.peers()) > 1:  # noqa: ASYNC110 - the runtime has no event for it
        await asyncio.sleep(0.01)
    await runtime.send_message(Round(NUMBERS), coordinator)


if __name__ == "__main__":
    child.run(register, play)
