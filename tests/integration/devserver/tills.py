"""Core agents and a conversation, for the tests of the chat page's forms."""

import asyncio
from dataclasses import dataclass

from autogen_core import MessageContext, RoutedAgent, rpc

from zmqagents import send_part, step, wait_for_signal
from zmqagents.conversations import Adapter, InputRequest, TurnResponse, TurnResult, host


@dataclass
class Charge:
    note: str
    cents: int = 1


@dataclass
class Review:
    note: str


class Till(RoutedAgent):
    @rpc
    async def charge(self, message: Charge, ctx: MessageContext) -> str:
        return f"{self.id.key} has charged {message.note}"

    @rpc
    async def review(self, message: Review, ctx: MessageContext) -> str:
        await step("look up", len, message.note)
        await send_part("under review")
        return f"{self.id.key}: {[await wait_for_signal('sign/off') for _ in range(2)]}"


class Counter(Adapter[str]):
    @classmethod
    def accepts(cls, agent):
        return isinstance(agent, str)

    async def run(self, turn):
        if turn.input.text == "wait":
            await asyncio.Event().wait()  # until it is stopped
        if turn.input.text == "ask":
            requests = tuple(InputRequest(name, "approval", f"Charge {name}?") for name in ("tea", "cups", "pots"))
            return TurnResult(None, TurnResponse(requests=requests))
        return TurnResult(None, TurnResponse(f"{turn.input.text}: {[len(file.content) for file in turn.input.files]}"))


async def setup(runtime):
    await host(runtime, "counter", name="counter", adapter=Counter)
    await Till.register(runtime, "till", lambda: Till("A till"))
