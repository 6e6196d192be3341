"""Reminders beside hosts of release 0.1.0, which read only rows and make no attempts.

A type's reminders are rows while any of its hosts lacks jobs. They migrate to records when the last such host has left,
and back when one joins. A reminder for an agent on such a host is sent as a plain call.
"""

from __future__ import annotations

import asyncio

from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.calls.client import Call, RpcClient
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.context import RunningHandler
from zmqagents.runtime.dispatch.delivery import Delivery, Outcome, Status
from zmqagents.runtime.durable.reminder_rows import ReminderRows
from zmqagents.runtime.durable.reminders import REMIND, RemindRequest
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.store.message import DurableMessage, Kind, decode_body
from zmqagents.runtime.durable.store.schema import REMINDER_ROWS, queue_of
from zmqagents.runtime.durable.store.storage import Codec, MessageStore
from zmqagents.runtime.identities import agent_id
from zmqagents.runtime.operations.requests import Operations

RESPONSE_S = 30.0  # for a home to store a reminder that is handed back


async def send_as_call(client: RpcClient, codec: Codec, handler: RunningHandler, delivery: Delivery) -> Outcome:
    """Stands in for the dispatcher of a host that can't make attempts. That host deduplicates by message id."""
    failure = Status.UNREADABLE
    try:
        message = codec.decode(delivery.payload)  # type: ignore[arg-type]  # a stored message has one
        failure = Status.RAISED
        if (gate := delivery.gate()) is not None:
            await gate
        key, now_s = handler.key, asyncio.get_running_loop().time()
        call = Call(agent_id(key), key, message, None, None, delivery.deduplication_id or "", None, now_s, None)
        return Outcome(Status.HANDLED, await client.call(call))
    except BaseException as error:  # noqa: BLE001 - as the dispatcher, it never raises
        return Outcome(failure, None, error)


class ReminderMigration:
    """Chooses the format of a type's reminders, and converts them when its hosts change."""

    def __init__(
        self,
        view: ClusterView,
        operations: Operations,
        scheduler: Scheduler,
        rows: ReminderRows,
        records: MessageStore | None,
    ) -> None:
        self._view = view
        self._node = view.node
        self._operations = operations
        self._scheduler = scheduler
        self._rows = rows
        self._records = records
        self._migrated: set[str] = set()
        """The types of which this process is home to no row."""

    async def storage_for(self, reminder: DurableMessage) -> MessageStore | ReminderRows:
        """Where a new reminder goes. One of the same name in the other format is deleted."""
        agent_type = agent_type_of(reminder.agent)
        records = self._records_for(agent_type)
        if records is None and self._records is not None:
            await self._records.delete([reminder.key])
        elif records is not None and agent_type not in self._migrated:
            await self._rows.delete([reminder.key])
        return records or self._rows

    def _records_for(self, agent_type: str) -> MessageStore | None:
        """None if the type's reminders have to be rows."""
        return None if self._view.needs_reminder_rows(agent_type) else self._records

    async def take_over(self, agent_type: str) -> None:
        """The type's hosts have changed: migrate the rows whose home is this process, or else schedule them."""
        self._migrated.discard(agent_type)
        rows, records, has_rows = self._rows, self._records_for(agent_type), False
        async for page in rows.with_prefix(f"{REMINDER_ROWS}{agent_type}/"):
            ours = {one.key: one for one in page if self._scheduler.is_home(one.agent)}
            for key in list(ours) if records is None else await rows.migrate(list(ours), records):
                rows.observe(key, ours[key])
                has_rows = True
            if ours and records is not None:
                self._scheduler.queue(records, agent_type).rescan()
        if has_rows:
            self._scheduler.queue(rows, agent_type).rescan()
        elif records is not None:
            self._migrated.add(agent_type)
        if records is None and self._records is not None:
            await self._hand_back(agent_type, self._records)

    async def _hand_back(self, agent_type: str, records: MessageStore) -> None:
        """A host that reads only rows has joined after a migration: set each reminder again, at its home."""
        hosts = self._view.hosts(agent_type)
        if self._node.node_id != min((host for host in hosts if not self._view.lacks_jobs(host)), default=None):
            return
        async for page in records.in_queue(queue_of(agent_type)):
            for key in (one.key for one in page if one.kind is Kind.REMINDER):
                if (one := await records.get(key)) is not None and self._records_for(agent_type) is None:
                    await self._set_again(one.succeeded(records.clock.now_ms()) if self._is_running(one) else one)
                    await records.delete([key] if self._records_for(agent_type) is None else [])

    def _is_running(self, reminder: DurableMessage) -> bool:
        return reminder.state == "running" and self._view.is_member(reminder.runner)

    async def _set_again(self, one: DurableMessage | None) -> None:
        if one is not None:
            in_ms, payload = one.due_ms - self._rows.clock.now_ms(), decode_body(one.body or b"").message
            request = RemindRequest(one.agent, one.id, in_ms, one.every_ms, *payload)
            await self._operations.ask(await self._view.home_of(one.agent), REMIND, request, timeout_s=RESPONSE_S)
