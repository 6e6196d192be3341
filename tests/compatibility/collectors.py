"""A job that collects large signals, for any release. As a program, it takes a store and does a deploy's part."""

import asyncio
import sys

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from zmqagents import ZmqAgentRuntime, wait_for_signal

COLLECTOR = AgentId("collector", "1")
JOBS = ("finished-by-old", "finished-by-new")


def value_of(number):
    return f"{number:04}" * 2_500


class Collector(RoutedAgent):
    def __init__(self):
        super().__init__("Takes three signals as they come, and lets the others pile up")

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        values = [await wait_for_signal("next") for _ in range(3)]
        count = await wait_for_signal("count")
        values += [await wait_for_signal("next") for _ in range(count - 3)]
        return "whole" if values == list(map(value_of, range(count))) else "damaged"


async def send(runtime, job_id, numbers):
    for number in numbers:
        await runtime.job(COLLECTOR, job_id).signal("next", value_of(number), signal_id=str(number))


async def finish(runtime, job_id, count):
    job = runtime.job(COLLECTOR, job_id)
    await job.signal("count", count)
    return await job.result()


async def main(state, cluster):
    runtime = ZmqAgentRuntime(cluster=cluster, state=state, discovery="none", listen="loopback")
    await Collector.register(runtime, COLLECTOR.type, Collector)
    async with runtime:
        sys.stdout.write(await finish(runtime, JOBS[0], 20))
        await send(runtime, JOBS[1], range(18, 25))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
