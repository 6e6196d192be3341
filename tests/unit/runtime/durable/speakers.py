"""A job that streams tokens, and its readers."""

import asyncio
from collections import Counter, defaultdict
from dataclasses import dataclass

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from zmqagents import send_part, step, wait_for_signal

TOKEN_S = 0.05

starts = Counter()
gates = defaultdict(asyncio.Event)


@dataclass
class Speech:
    tokens: int
    pause_s: float = TOKEN_S
    padding: int = 0
    then: str = ""
    """What follows the tokens: "fail" once, "wait" for a signal, or the name of a gate. Then they are sent again."""


class Speaker(RoutedAgent):
    def __init__(self):
        super().__init__("Streams its tokens' numbers and times")

    @rpc
    async def on_speech(self, message: Speech, ctx: MessageContext) -> int:
        starts[self.id] += 1

        async def speak(first):
            for number in range(first, first + message.tokens):
                await asyncio.sleep(message.pause_s)
                await send_part([number, asyncio.get_running_loop().time(), "x" * message.padding])

        await step("speak", speak, 0)
        if message.then == "fail" and starts[self.id] == 1:
            raise ConnectionResetError
        if message.then == "wait":
            await wait_for_signal("go")
        elif message.then not in ("", "fail"):
            await gates[message.then].wait()
        if message.then:
            await step("speak on", speak, message.tokens)
        return starts[self.id]


async def submit(caller, speech, count=1, **options):
    return [await caller.submit(speech, AgentId("speaker", f"{speech}-{number}"), **options) for number in range(count)]


async def shown(stream):
    """The tokens that a reader has at the end, who discards the earlier ones at a restart."""
    tokens = []
    async for part in stream:
        assert not part.missed
        tokens = [*(() if part.restarted else tokens), part.message[0]]
    return tokens
