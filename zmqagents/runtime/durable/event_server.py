"""Serves the operations on stored events (SPEC.md section 8.5), for this process and for those without a store."""

from __future__ import annotations

from msgspec.structs import replace

from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.durable.channel import Channel
from zmqagents.runtime.durable.event_records import StoreRequest
from zmqagents.runtime.durable.message import DurableMessage
from zmqagents.runtime.durable.scheduler import Scheduler
from zmqagents.runtime.durable.storage import MessageStore
from zmqagents.runtime.durable.subscribers import Subscribers


class EventServer:
    """The receiving end of ``EventRecords``."""

    def __init__(self, channel: Channel, store: MessageStore, scheduler: Scheduler, subscribers: Subscribers) -> None:
        self._store = store
        self._scheduler = scheduler
        self._subscribers = subscribers
        channel.serve(Operation.STORE_EVENT, StoreRequest, self._perform)
        channel.serve(Operation.ABSENT_SUBSCRIBERS, str, self._absent)

    async def _absent(self, topic_type: str) -> list[str]:
        return self._subscribers.stored_for_peer(topic_type)

    async def _perform(self, request: StoreRequest) -> bool:
        if request.is_parked is not None:
            message = await self._store.get(request.is_parked)
            return message is not None and message.is_pending and not message.runner
        if request.delete is not None:
            await self._store.delete([request.delete])
        elif request.put is not None and request.put.dead:
            await self._add_dead_letter(request.put)
        elif request.put is not None:
            message, agent_type = await self._store.put(request.put), agent_type_of(request.put.agent)
            self._subscribers.recipients.add(agent_type)
            if request.rescan:
                self._scheduler.queue(self._store, agent_type).rescan()
            if not message.runner:
                self._scheduler.written(self._store, message)
        return True

    async def _add_dead_letter(self, letter: DurableMessage) -> None:
        """Its id is the event's message id, unless another event has that too."""
        _, stored = await self._store.insert(letter)
        if stored is None or stored.created_us != letter.created_us:
            await self._store.put(replace(letter, id=f"{letter.id}~{letter.created_us:x}"))
