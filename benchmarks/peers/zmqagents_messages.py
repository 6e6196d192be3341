"""zmqagents: realistic messages as an event, a "call", or a "job", which needs the option ``engine``.

The option ``format`` is that of the dataclasses: "json", "msgpack" or "cbor".
"""

from __future__ import annotations

from typing import Any

from autogen_core import AgentId

from zmqagents import CborSerializer, JsonSerializer, MsgpackSerializer, ZmqAgentRuntime

from .base import Adapter, Address, Side
from .databases import Database
from .messages import CLASSES, SINK, Items, MessageSender, register_receivers
from .zmqagents_runtime import MEET_TIMEOUT_S, ZmqCaller, ZmqServer, freeze_as_worker, make_runtime

_SERIALIZERS = {"json": JsonSerializer, "msgpack": MsgpackSerializer, "cbor": CborSerializer}


def _serializer_of_items(side: Side) -> Any:
    return _SERIALIZERS[side.options.get("format", "json")](Items)


class SinkServer(ZmqServer):
    """Hosts the sink and the subscribers."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        settings = {"state": address.get("store"), **self.options.get("settings", {})}
        self._runtime = make_runtime({"settings": settings}, address)
        self._runtime.add_message_serializer([JsonSerializer(cls) for cls in CLASSES if cls is not Items])
        self._runtime.add_message_serializer(_serializer_of_items(self))  # the only format that it accepts
        await register_receivers(self._runtime, self.inbox)
        freeze_as_worker()
        await self._runtime.start()
        return address


class Sender(MessageSender, ZmqCaller):
    """Sends to it."""

    _runtime: ZmqAgentRuntime

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        if "format" in self.options:
            self._runtime.add_message_serializer(_serializer_of_items(self))
        await self._runtime.wait_for_agents(SINK.type, 1, MEET_TIMEOUT_S)
        return address

    async def send(self, way: str, key: str, message: Any) -> Any:
        """See MessageSender."""
        if way == "job":
            job = await self._runtime.submit(message, AgentId(SINK.type, key))
            return await job.result()
        return await super().send(way, key, message)


ADAPTER = Adapter(Sender, SinkServer, Database)
