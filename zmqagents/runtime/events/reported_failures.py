"""Stores again the events that a member without a store has failed to handle, as a plain C# agent's process does.

The report holds the whole event, so any process with the store can take it, also once the publisher has gone.
"""

from __future__ import annotations

import asyncio
from types import NoneType

from msgspec import Struct

from zmqagents.protocol.wire.frames import Event, Operation
from zmqagents.runtime.dispatch.failures import Cause
from zmqagents.runtime.events.storage import EventStorage, is_durable
from zmqagents.runtime.operations.requests import Handler, OperationSpec
from zmqagents.runtime.serialization.exceptions import wire_text


class FailedEvent(Struct, kw_only=True):
    """A stored event, and why one recipient has not handled it (SPEC.md section 8.5)."""

    topic_type: str
    topic_source: str
    message_id: str
    sender: str | None = None
    recipient: str
    type_name: str
    content_type: str
    payload: bytes
    context: dict[str, str] | None = None
    token: str
    reason: str
    raised: bool
    """Whether its handler has raised. If not, the event is unreadable."""


EVENT_FAILED = OperationSpec[FailedEvent, None](Operation.EVENT_FAILED, FailedEvent, NoneType)


class ReportedFailures:
    """Serves EVENT_FAILED."""

    def __init__(self, storage: EventStorage) -> None:
        self._storage = storage

    def handlers(self) -> list[Handler]:
        """Return the handler of EVENT_FAILED."""
        return [EVENT_FAILED.served_by(self._store_again)]

    async def _store_again(self, failed: FailedEvent) -> None:
        event = Event(
            topic_type=failed.topic_type,
            topic_source=failed.topic_source,
            message_id=failed.message_id,
            sender=failed.sender,
            recipients=[failed.recipient],
            type_name=failed.type_name,
            content_type=failed.content_type,
            hops=0,
            context=failed.context,
            payload=failed.payload,
            token=failed.token,
        )
        reason = wire_text(failed.reason)
        # Its agent is not rolled back, so only a publisher that has asked for retries gets them.
        if failed.raised and is_durable(failed.token):
            await self._storage.retry(event, Cause.RAISED, reason, RuntimeError(reason))
        elif writes := self._storage.give_up(event, reason):
            await asyncio.wait(writes)
