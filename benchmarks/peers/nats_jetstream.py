"""NATS with the work that an event takes in zmqagents: a typed message as JSON, an id, and acknowledgements.

The stream is in memory, and drops an event once every consumer has acknowledged it. Neither side waits for a round trip
for each event: the publisher collects its acknowledgements at the end, and a consumer only sends its own.
"""

from __future__ import annotations

import json

from nats.aio.msg import Msg
from nats.js.api import RetentionPolicy, StorageType

from benchmarks.wire import Json

from .agents import EVENT, NEWS, News, listener_type
from .base import Adapter, Address
from .nats_broker import NatsCaller, NatsHost, NatsServer


class Consumer(NatsServer):
    """Decodes and acknowledges each event."""

    async def subscribe_to_news(self) -> None:
        """See NatsServer."""
        stream = self._client.jetstream()
        await stream.add_stream(name=NEWS.type, storage=StorageType.MEMORY, retention=RetentionPolicy.INTEREST)
        await stream.subscribe(NEWS.type, durable=listener_type(self.index), cb=self._on_news, manual_ack=True)

    async def _on_news(self, message: Msg) -> None:
        fields = json.loads(message.data)
        News(**fields["event"])
        self.inbox.add(fields["id"])
        await message.ack()


class Publisher(NatsCaller):
    """Encodes each event. Its id is in the body, since a header would cost nats-py more."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        await super().start(address)
        self._stream = self._client.jetstream()
        return address

    async def publish_events(self, first: int, count: int, in_flight: int) -> Json:
        """See Caller."""
        published = await super().publish_events(first, count, in_flight)
        await self._stream.publish_async_completed()
        return published

    async def publish(self, message_id: str) -> None:
        """See Caller."""
        body = json.dumps({"id": message_id, "event": vars(EVENT)})
        await self._stream.publish_async(NEWS.type, body.encode())


ADAPTER = Adapter(Publisher, Consumer, NatsHost)
