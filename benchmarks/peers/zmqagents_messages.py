"""zmqagents: realistic messages as a "call", a call with an "id" to a persisted agent, or a "job".

The last two need the option ``engine``.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from typing import Any

from autogen_core import AgentId

from zmqagents import JsonSerializer, ZmqAgentRuntime, persistent

from .base import Adapter, Address
from .databases import Database
from .messages import CLASSES, SINK, MessageSender, Sink
from .zmqagents_runtime import MEET_TIMEOUT_S, ZmqCaller, ZmqServer, freeze_as_worker, make_runtime

KEPT = "kept"


@persistent(True)
class KeptSink(Sink):
    """A sink with a state, so that its calls are deduplicated."""

    async def save_state(self) -> Mapping[str, Any]:
        """An empty state."""
        return {}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """There is nothing to restore."""


class SinkServer(ZmqServer):
    """Hosts the sinks."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime({"settings": {"state": address.get("store")}}, address)
        self._runtime.add_message_serializer([JsonSerializer(cls) for cls in CLASSES])
        await Sink.register(self._runtime, SINK.type, Sink)
        await KeptSink.register(self._runtime, KEPT, KeptSink)
        freeze_as_worker()
        await self._runtime.start()
        return address


class Sender(MessageSender, ZmqCaller):
    """Sends to them."""

    _runtime: ZmqAgentRuntime

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        await self._runtime.wait_for_agents(KEPT, 1, MEET_TIMEOUT_S)
        return address

    async def send(self, way: str, key: str, message: Any) -> Any:
        """See MessageSender."""
        if way == "id":
            return await self._runtime.send_message(message, AgentId(KEPT, key), message_id=f"order-{uuid.uuid4()}")
        if way == "job":
            job = await self._runtime.submit(message, AgentId(SINK.type, key))
            return await job.result()
        return await super().send(way, key, message)


ADAPTER = Adapter(Sender, SinkServer, Database)
