"""Hosts a conversation, and takes turns with that of another release."""

import asyncio
from dataclasses import asdict

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, File, ask, host


async def respond(turn):
    if turn.input.text == "fail":
        raise ConnectionError
    if turn.input.text == "ask":
        return str(await ask("May I?", kind="approval"))
    return " ".join(one for one in turn.state or () if isinstance(one, str))


async def talk(runtime):
    await runtime.wait_for_agents("new")
    chat, files = Conversation(runtime, "new", "ann"), [File("image/png", bytes(5_000))]
    streamed = [part async for part in chat.stream("a", files=files, turn_id="m1")]
    repeated = await (await chat.submit("a", files=files, turn_id="m1")).result()
    stored = [part.message async for part in (await chat.submit("b")).parts()]
    history = await chat.history()
    return {
        "streamed": [asdict(one) for one in streamed[:-1]],
        "stored": [asdict(one) for one in stored],
        "outputs": [streamed[-1].output, repeated.output, *(entry.data for entry in history[1::2])],
        "has_file": list(history[0].files) == files,
    }


async def main():
    commands = Commands()
    async with ZmqAgentRuntime(**SETTINGS) as runtime:
        await host(runtime, PlainAgent(respond, "old"), adapter=PlainAdapter)
        report("started")
        await commands.next()
        report("talk", value=await talk(runtime))
        await runtime.wait_until_stopped()


if __name__ == "__main__":
    asyncio.run(main())
