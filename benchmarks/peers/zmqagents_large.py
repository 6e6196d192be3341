"""zmqagents: small calls between three processes while one sends the other large messages."""

from __future__ import annotations

import asyncio
import time

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from benchmarks.load import Call, payload
from benchmarks.serving import Command
from benchmarks.wire import Json

from .agents import ECHO, Answer, Ask
from .base import Adapter, Address, Side
from .zmqagents_runtime import ZmqCaller, ZmqServer, make_runtime

TAKER = AgentId("taker", "default")
THIRD = AgentId("third", "default")
_EVERY_S = 0.005


async def slowest_ms(call: Call, message: Ask, seconds: float) -> float:
    """The slowest of occasional calls; more frequent ones would use up the time that is measured."""
    clock = time.perf_counter
    until_s = clock() + seconds
    slowest_s = 0.0
    while (begun_s := clock()) < until_s:
        await call(message)
        slowest_s = max(slowest_s, clock() - begun_s)
        await asyncio.sleep(_EVERY_S)
    return slowest_s * 1e3


class Taker(RoutedAgent):
    """Responds with the size of the request."""

    def __init__(self) -> None:
        super().__init__("Takes")

    @message_handler
    async def on_ask(self, message: Ask, ctx: MessageContext) -> Answer:
        """Answer one call."""
        return Answer(str(len(message.text)))


class Third(RoutedAgent):
    """Calls the server for as many seconds as its key says, if that is a number."""

    def __init__(self) -> None:
        super().__init__("Calls, too")

    @message_handler
    async def on_ask(self, message: Ask, ctx: MessageContext) -> Answer:
        """Respond at once, or with the milliseconds of its slowest call."""
        if self.id == THIRD:
            return Answer("")
        return Answer(str(await slowest_ms(lambda small: self.send_message(small, ECHO), message, float(self.id.key))))


class LargeServer(ZmqServer):
    """Receives the large messages, and small ones beside them."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        await Taker.register(self._runtime, TAKER.type, Taker)
        return address


class ThirdHost(Side):
    """The third process."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime(self.options, address)
        await Third.register(self._runtime, THIRD.type, Third)
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._runtime.close()


class LargeCaller(ZmqCaller):
    """Sends the large messages, and small ones beside them to both others."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"beside_large": self.beside_large}

    async def beside_large(self, size: int, large_size: int, seconds: float) -> Json:
        """Milliseconds of the slowest small calls while a large one is always in flight."""
        small, large = Ask(payload(size)), Ask(payload(large_size))
        send = self._runtime.send_message
        await send(small, TAKER)
        others = asyncio.gather(
            slowest_ms(lambda message: send(message, ECHO), small, seconds),
            slowest_ms(lambda message: send(message, THIRD), small, seconds),
            send(small, AgentId(THIRD.type, str(seconds))),
        )
        while not others.done():
            await send(large, TAKER)
        same_ms, other_ms, third = await others
        return {"same_ms": same_ms, "other_ms": other_ms, "third_ms": float(third.text)}


ADAPTER = Adapter(LargeCaller, LargeServer, ThirdHost)
