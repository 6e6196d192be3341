"""A job that passes pictures to its steps. One release runs ``begin`` and crashes, and another runs ``finish``.

Arguments: that function's name, a store's URL, and the cluster's name. It prints the version of zmqagents.
"""

import asyncio
import os
import sys

import numpy as np
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.compatibility.claims import until_waiting
from zmqagents import ZmqAgentRuntime, __version__, step, wait_for_signal

CAMERA = AgentId("camera", "door")
measured = []


def brightest(picture):
    measured.append(int(picture.max()))
    return measured[-1]


class Camera(RoutedAgent):
    @rpc
    async def on_job(self, message: str, ctx: MessageContext) -> str:
        def measure(level):
            return step("measure", brightest, np.full((300, 400), level, "uint8"))

        await measure(1)
        levels = [2, 3] if sys.argv[1] == "begin" else [3, 2]  # only the hashes can tell which step is which
        assert await asyncio.gather(*map(measure, levels)) == levels
        await wait_for_signal("go")
        return str(await measure(4))


async def begin(runtime):
    await until_waiting(await runtime.submit("film", CAMERA, job_id="film"), "go")


async def finish(runtime):
    job = runtime.job(CAMERA, "film")
    await job.signal("go")
    assert (await job.result(), (await job.status()).warnings, measured) == ("4", (), [4])


async def main(half, url, cluster):
    runtime = ZmqAgentRuntime(cluster=cluster, discovery="none", listen="loopback", state=url, strict_replay=True)
    await Camera.register(runtime, "camera", lambda: Camera("Measures pictures"))
    await runtime.start()
    await {"begin": begin, "finish": finish}[half](runtime)
    print(__version__, flush=True)  # noqa: T201
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
