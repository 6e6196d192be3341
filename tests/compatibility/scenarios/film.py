"""A job that passes large arrays to its steps."""

import asyncio

import numpy as np
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.compatibility.claims import until_waiting
from zmqagents import step, wait_for_signal

RELEASES = ("0.9.0",)

CAMERA = AgentId("camera", "door")
measured = []


def brightest(picture):
    measured.append(int(picture.max()))
    return measured[-1]


class Camera(RoutedAgent):
    def __init__(self, half):
        super().__init__("Measures pictures")
        self._half = half

    @rpc
    async def on_job(self, message: str, ctx: MessageContext) -> str:
        def measure(level):
            return step("measure", brightest, np.full((300, 400), level, "uint8"))

        await measure(1)
        levels = [2, 3] if self._half == "begin" else [3, 2]  # only the hashes can tell which step is which
        assert await asyncio.gather(*map(measure, levels)) == levels
        await wait_for_signal("go")
        return str(await measure(4))


async def start(scene):
    measured.clear()
    runtime = scene.runtime()
    await Camera.register(runtime, "camera", lambda: Camera(scene.half))
    await runtime.start()
    return runtime


async def begin(scene):
    runtime = await start(scene)
    await until_waiting(await runtime.submit("film", CAMERA, job_id="film"), "go")


async def finish(scene):
    runtime = await start(scene)
    job = runtime.job(CAMERA, "film")
    await job.signal("go")
    assert (await job.result(), (await job.status()).warnings, measured) == ("4", (), [4])
