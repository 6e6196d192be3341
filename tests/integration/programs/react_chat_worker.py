"""Hosts examples/react_chat. Its model is fast, but pauses in the greeting until the file ``gate`` exists."""

import asyncio
from pathlib import Path

from pydantic_ai.models.function import FunctionModel

from examples.react_chat import app
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime

GATE = Path(SETTINGS.pop("gate"))


async def gated_model(messages, info):
    async for word in app.scripted_model(messages, info):
        yield word
        while word == "slowly. " and not GATE.exists():  # noqa: ASYNC110, ASYNC240 - another process creates it
            await asyncio.sleep(0.02)


async def main():
    Commands()
    app.WORD_S, app.PARCEL_S, app.model = 0, 0.5, FunctionModel(stream_function=gated_model)
    app.print = lambda line, **_: report("printed", line=line)
    runtime = ZmqAgentRuntime(**SETTINGS)
    await app.setup(runtime)
    await runtime.start()
    await runtime.wait_until_stopped()


asyncio.run(main())
