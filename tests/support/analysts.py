"""An agent whose handler awaits in several ways, to be inspected."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from autogen_core import MessageContext, RoutedAgent, rpc

from zmqagents import concurrency


@dataclass
class Ask:
    text: str
    via: str = ""


@concurrency(per_agent=1)
class Analyst(RoutedAgent):
    gate: asyncio.Event

    def __init__(self):
        super().__init__("waits for a model")
        self.asked = []

    @rpc
    async def on_ask(self, message: Ask, ctx: MessageContext) -> str:
        self.asked.append(message.text)
        if message.via == "wait_for":
            await asyncio.wait_for(self.ask_model(), 3_600)
        elif message.via == "gather":
            await asyncio.gather(asyncio.sleep(0), self.ask_model())
        elif message.via == "stream":
            async for _ in self.stream():
                pass
        return message.text.upper()

    async def stream(self):
        yield await self.ask_model()

    async def ask_model(self):
        await self.gate.wait()

    async def save_state(self):
        return {"asked": self.asked}

    async def load_state(self, state):
        self.asked = state["asked"]
