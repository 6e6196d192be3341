"""zmqagents: realistic messages as a "call", or as a "job", which needs the option ``engine``."""

from __future__ import annotations

from typing import Any

from autogen_core import AgentId

from zmqagents import JsonSerializer, ZmqAgentRuntime

from .base import Adapter, Address
from .databases import Database
from .messages import CLASSES, SINK, MessageSender, Sink
from .zmqagents_runtime import MEET_TIMEOUT_S, ZmqCaller, ZmqServer, freeze_as_worker, make_runtime


class SinkServer(ZmqServer):
    """Hosts the sink."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime({"settings": {"state": address.get("store")}}, address)
        self._runtime.add_message_serializer([JsonSerializer(cls) for cls in CLASSES])
        await Sink.register(self._runtime, SINK.type, Sink)
        freeze_as_worker()
        await self._runtime.start()
        return address


class Sender(MessageSender, ZmqCaller):
    """Sends to it."""

    _runtime: ZmqAgentRuntime

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        await self._runtime.wait_for_agents(SINK.type, 1, MEET_TIMEOUT_S)
        return address

    async def send(self, way: str, key: str, message: Any) -> Any:
        """See MessageSender."""
        if way == "job":
            job = await self._runtime.submit(message, AgentId(SINK.type, key))
            return await job.result()
        return await super().send(way, key, message)


ADAPTER = Adapter(Sender, SinkServer, Database)
