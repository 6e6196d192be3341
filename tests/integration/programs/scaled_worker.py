"""A worker with two slots for each of two Pydantic AI agents.

Each turn calls a tool, and streams its worker's name and all prompts so far. The prompt in the setting "holds"
pauses halfway, until the first command has arrived.
"""

import asyncio
from pathlib import Path

from pydantic_ai import Agent
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import current_turn, host

released = asyncio.Event()


async def charge() -> str:
    turn = current_turn()
    with Path(SETTINGS["log"]).open("a") as log:  # noqa: ASYNC230 - one short line
        log.write(f"{turn.agent}/{turn.conversation}/{turn.id}\n")
    return "Charged"


async def model(messages, _info):
    if messages[-1].parts[-1].part_kind == "user-prompt":
        yield {0: DeltaToolCall("charge", "{}")}
        return
    prompts = [part.content for message in messages for part in message.parts if part.part_kind == "user-prompt"]
    yield SETTINGS["name"]
    if prompts[-1] == SETTINGS["holds"]:
        report("holding")
        await released.wait()
    for prompt in prompts:
        yield f" {prompt}"


async def main():
    commands = Commands()
    async with ZmqAgentRuntime(**SETTINGS["runtime"]) as runtime:
        agent = Agent(FunctionModel(stream_function=model), tools=[charge])
        await host(runtime, agent, name="plain", per_process=2)
        await host(runtime, agent, name="movable", per_process=2, movable=True)
        report("started")
        while command := await commands.next():
            released.set()
            if command["do"] == "stop":
                await runtime.stop()
            report(command["do"], value=None)


asyncio.run(main())
