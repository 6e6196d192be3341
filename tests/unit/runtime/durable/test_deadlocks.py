"""Two handlers on two hosts each hold what the other needs. That ends, in whichever way they wait."""

import asyncio
from functools import partial

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import within
from zmqagents import DeadlockError, step, wait_for_job


async def call(runtime, agent):
    await runtime.send_message(0, agent)


async def in_task(runtime, agent):
    await asyncio.create_task(call(runtime, agent))


async def in_step(runtime, agent):
    await step("call", partial(call, runtime, agent))


async def stream(runtime, agent):
    async with runtime.stream(0, agent) as parts:
        async for _ in parts:
            pass


async def result(runtime, agent):
    job = await runtime.submit(0, agent)
    await job.result()


async def parts(runtime, agent):
    job = await runtime.submit(0, agent)
    async for _ in job.parts():
        pass
    await job.result()


async def durable_wait(runtime, agent):
    await wait_for_job(await runtime.submit(0, agent))


class Rival(RoutedAgent):
    def __init__(self, wait):
        super().__init__("Waits for the agent that its message names")
        self.wait = wait

    @rpc
    async def on_name(self, message: str, ctx: MessageContext) -> bool:
        await asyncio.sleep(0.5)  # in virtual time, until the other has started
        try:
            await self.wait(self.runtime, AgentId.from_str(message))
        except DeadlockError:
            return False
        return True

    @rpc
    async def on_number(self, message: int, ctx: MessageContext) -> int:
        return message


@pytest.mark.parametrize("limit", ["per_agent", "per_process", "per_cluster"])
@pytest.mark.parametrize("wait", [call, in_task, in_step, stream, result, parts, durable_wait])
async def test_mutual_wait_ends(start_host, wait, limit):
    for name in "ab":
        host = await start_host(concurrency={name: {limit: 1}})
        await Rival.register(host, name, partial(Rival, wait))
    jobs = [await host.submit(f"{other}/1", AgentId(name, "1")) for name, other in ("ab", "ba")]
    outcomes = await within(asyncio.gather(*(job.result() for job in jobs)))
    keeps_lock = limit == "per_agent" and wait is not durable_wait
    assert sorted(outcomes) == [not keeps_lock, True]
