"""zmqagents: the latency of ``stop_when_idle``."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from autogen_core import MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler

from benchmarks.serving import Command
from benchmarks.wire import Json

from .base import Adapter, Address
from .zmqagents_runtime import MEET_TIMEOUT_S, ZmqCaller, ZmqServer, make_runtime

HOPS = 3
MODEL_S = (0.02, 0.06)  # varies, so that the last handler ends at any phase of the waiter's polling


@dataclass
class Hop:
    """An event that is passed on ``left`` more times."""

    left: int


class Relay(RoutedAgent):
    """Passes an event on after a pause. ``ended`` is called when the last handler ends."""

    def __init__(self, ended: Callable[[], None]) -> None:
        super().__init__("Relays")
        self._ended = ended

    @message_handler
    async def on_hop(self, message: Hop, ctx: MessageContext) -> None:
        """Handle one hop."""
        await asyncio.sleep(random.uniform(*MODEL_S))
        if message.left:
            await self.publish_message(Hop(message.left - 1), TopicId("hops", str(message.left)))
        else:
            self._ended()


class RelayServer(ZmqServer):
    """Also hosts relays, which report the end of the last hop as event 0."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        await super().start(address)
        if self.index == 0:
            await Relay.register(self._runtime, "relay", lambda: Relay(partial(self.inbox.add, "0")))
            await self._runtime.add_subscription(TypeSubscription("hops", "relay"))
        return address


class CausalCaller(ZmqCaller):
    """Runs scripts that wait until they are idle."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"run_script": self.run_script}

    async def run_script(self, address: Address) -> Json:
        """Start a cascade from a new runtime; when its ``stop_when_idle`` returned, by the monotonic clock."""
        async with make_runtime(self.options, address) as script:
            await script.wait_for_agents("relay", 1, MEET_TIMEOUT_S)
            await script.publish_message(Hop(HOPS - 1), TopicId("hops", "first"))
            await script.stop_when_idle()
            return {"returned_s": time.monotonic()}


ADAPTER = Adapter(CausalCaller, RelayServer)
