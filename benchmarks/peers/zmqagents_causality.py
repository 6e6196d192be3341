"""zmqagents: the cost of tracking causes, and the latency of ``stop_when_idle``.

The load is sent from a handler, which is the costlier case. No setting turns causality off, so the baseline replaces
its entry points in the sending process: messages then have no cause, and receivers treat them as those of 0.1.0.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from unittest import mock

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler

from benchmarks.serving import Command
from benchmarks.wire import Json
from zmqagents.protocol.causality.idle import Activity
from zmqagents.runtime.dispatch.ordering import Causality

from .agents import Answer, Ask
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


class Loader(RoutedAgent):
    """Runs a load in its handler."""

    load: Callable[[], Awaitable[Json]]
    result: Json

    @message_handler
    async def on_ask(self, message: Ask, ctx: MessageContext) -> Answer:
        """Run the load to its end."""
        self.result = await self.load()
        return Answer("")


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
    """Calls and publishes from a handler."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        usual = super().commands()
        nested = {name: partial(self._in_handler, usual[name]) for name in ("concurrent", "publish")}
        return {**usual, **nested, "run_script": self.run_script}

    async def start(self, address: Address) -> Address:
        """See Side."""
        if not self.options["causality"]:
            mock.patch.multiple(Causality, cause=lambda _: None, stamp=lambda *_: (None, None)).start()
            mock.patch.multiple(Activity, begin=lambda *_: None).start()
        await super().start(address)
        self._loader = Loader("Runs loads")
        await self._loader.register_instance(self._runtime, AgentId("loader", "default"))
        return address

    async def _in_handler(self, command: Command, **arguments: float) -> Json:
        self._loader.load = partial(command, **arguments)
        await self._runtime.send_message(Ask(""), self._loader.id)
        return self._loader.result

    async def run_script(self, address: Address) -> Json:
        """Start a cascade from a new runtime; when its ``stop_when_idle`` returned, by the monotonic clock."""
        async with make_runtime(self.options, address) as script:
            await script.wait_for_agents("relay", 1, MEET_TIMEOUT_S)
            await script.publish_message(Hop(HOPS - 1), TopicId("hops", "first"))
            await script.stop_when_idle()
            return {"returned_s": time.monotonic()}


ADAPTER = Adapter(CausalCaller, RelayServer)
