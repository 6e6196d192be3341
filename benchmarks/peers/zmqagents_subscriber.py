"""zmqagents: two processes that call each other beside a third one with many subscriptions, which adds more."""

from __future__ import annotations

import asyncio

from autogen_core import AgentId, MessageContext, RoutedAgent, TypeSubscription, message_handler

from benchmarks.load import payload, sequential
from benchmarks.serving import Command
from benchmarks.wire import Json

from .agents import Answer, Ask
from .base import Adapter, Address, Side
from .zmqagents_runtime import ZmqCaller, ZmqServer, make_runtime

SUBSCRIBER = AgentId("subscriber", "default")
_MANY = 10_000
_EVERY_S = 0.1


class Subscriber(RoutedAgent):
    """Subscribes itself to other topics for the requested number of seconds."""

    def __init__(self) -> None:
        super().__init__("Subscribes")
        self._added = _MANY

    @message_handler
    async def on_ask(self, message: Ask, ctx: MessageContext) -> Answer:
        """Add 10 subscriptions per second; respond with the total."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + float(message.text)
        while loop.time() < until_s:
            self._added += 1
            await self.runtime.add_subscription(_other(self._added))
            await asyncio.sleep(_EVERY_S)
        return Answer(str(self._added))


def _other(number: int) -> TypeSubscription:
    return TypeSubscription(f"other-{number}", SUBSCRIBER.type)


class SubscriberHost(Side):
    """The third process."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime(self.options, address)
        await Subscriber.register(self._runtime, SUBSCRIBER.type, Subscriber)
        for number in range(_MANY):
            await self._runtime.add_subscription(_other(number))
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._runtime.close()


class BesideCaller(ZmqCaller):
    """Calls an agent that has nothing to do with the third process."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"beside_subscriptions": self.beside_subscriptions}

    async def beside_subscriptions(self, size: int, seconds: float) -> Json:
        """Milliseconds of the slowest call, without and with subscriptions being added."""
        prepared = self.prepare(payload(size))
        at_rest = await sequential(self.call, prepared, seconds)
        adding = asyncio.create_task(self._runtime.send_message(Ask(str(seconds)), SUBSCRIBER))
        beside = await sequential(self.call, prepared, seconds)
        await adding
        return {"at_rest_ms": at_rest["slowest_us"] / 1e3, "beside_ms": beside["slowest_us"] / 1e3}


ADAPTER = Adapter(BesideCaller, ZmqServer, SubscriberHost)
