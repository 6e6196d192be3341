"""A listing has the jobs that were stored during a rollback to release 0.3.0, which indexes none."""

import asyncio

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

PREPARED_BY = "0.13.0"
RELEASES = ("0.3.0",)
ROLLS_BACK = False

AGENT = AgentId("idler", "1")
COUNT = 120  # more than a page


class Idler(RoutedAgent):
    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> None:
        pass


def ids_of(*halves):
    return [f"{half}-{number:03}" for half in halves for number in range(COUNT)]


async def start(scene):
    runtime = scene.runtime()
    await Idler.register(runtime, "idler", lambda: Idler("Idles"))
    await runtime.start()
    return runtime


async def submit(runtime, half):
    await asyncio.gather(*(runtime.submit("later", AGENT, in_s=3_600, job_id=one) for one in ids_of(half)))


async def listed(runtime):
    return [job.id async for job in runtime.jobs(AGENT)][::-1]


async def prepare(scene):
    runtime = await start(scene)
    await submit(runtime, "prepare")
    assert await listed(runtime) == ids_of("prepare")
    await runtime.stop()


async def begin(scene):
    await submit(await start(scene), "begin")


async def finish(scene):
    runtime = await start(scene)
    assert await listed(runtime) == ids_of("prepare", "begin")
    await submit(runtime, "finish")
    assert await listed(runtime) == ids_of("prepare", "begin", "finish")
