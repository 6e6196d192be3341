"""Reminders: durable messages that have a name, may repeat, and leave no outcome (SPEC.md section 8.4).

They are records where every host of their type can read records, and rows otherwise (``reminder_rows.py``).
"""

from __future__ import annotations

import asyncio
import secrets
from datetime import datetime, timezone
from typing import Any, NamedTuple, cast

from msgspec import Struct, convert, to_builtins
from msgspec.structs import replace

from zmqagents._text import check_text
from zmqagents.config import RuntimeConfig
from zmqagents.errors import StateError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.runtime import validation
from zmqagents.runtime.calls.client import Call
from zmqagents.runtime.durable.homes import Channel
from zmqagents.runtime.durable.message import DurableMessage, Kind, decode_body, key_of, queue_of
from zmqagents.runtime.durable.reminders import rows as reminder_rows
from zmqagents.runtime.durable.reminders.rows import ReminderRow, ReminderRows
from zmqagents.runtime.durable.scheduler.attempt import message_id_of
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.storage import MessageStore, now_ms, now_us
from zmqagents.runtime.flow_control import check_size
from zmqagents.runtime.identities import agent_id
from zmqagents.runtime.registry import Registry


class Reminder(NamedTuple):
    """A scheduled message for an agent."""

    name: str
    due: datetime
    """When it is sent next, in UTC."""
    every_s: float | None
    """Its period; None if it is sent once."""
    message_type: str


class _Request(Struct):
    """The argument of REMIND."""

    agent: AgentKey
    name: str
    in_ms: int
    every_ms: int
    type_name: str
    content_type: str
    payload: bytes


class ReminderService:
    """Sets, lists and cancels reminders at their agents' homes, and serves that as a home."""

    def __init__(
        self,
        config: RuntimeConfig,
        registry: Registry,
        channel: Channel,
        scheduler: Scheduler,
        *,
        records: MessageStore | None,
        rows: ReminderRows | None,
    ) -> None:
        self._config = config
        self._payloads = registry.payloads
        self._channel = channel
        self._node = channel.node
        self._scheduler = scheduler
        self._records = records
        self._optional_rows = rows
        self._migrated: set[str] = set()
        """The types of which this process is home to no row."""
        channel.operations.serve(Operation.REMIND, self._store)
        channel.operations.serve(Operation.REMINDERS, self._list)
        channel.operations.serve(Operation.CANCEL_REMINDER, self._delete)
        scheduler.fallbacks[Kind.REMINDER] = self._send_as_call
        if rows is not None:
            scheduler.on_delivered[rows.name] = rows.index

    # -- for any agent -----------------------------------------------------------------------------------------

    async def add(self, agent: AgentKey, message: Any, in_s: float, every_s: float | None, name: str | None) -> str:
        """Have ``message`` sent to the agent; returns the reminder's name."""
        name = check_text("the reminder's name", secrets.token_hex(8) if name is None else name)
        in_ms, every_ms = validation.as_delay_ms(in_s), validation.as_milliseconds("every_s", every_s or 0)
        home = await self._channel.home_of(agent)
        record = self._node.membership.get(home)
        type_name, content_type, payload = self._payloads.encode(message, record.readable if record is not None else {})
        check_size(payload, self._config.max_message_bytes, record)
        request = _Request(agent, name, in_ms, every_ms, type_name, content_type, bytes(payload))
        await self._ask(home, Operation.REMIND, to_builtins(request))
        return name

    async def cancel(self, agent: AgentKey, name: str) -> bool:
        """Delete a reminder; returns whether there was one."""
        home = await self._channel.home_of(agent)
        return cast("bool", await self._ask(home, Operation.CANCEL_REMINDER, [agent, name]))

    async def of(self, agent: AgentKey) -> list[Reminder]:
        """The agent's reminders, by name."""
        return [
            Reminder(
                one["name"],
                datetime.fromtimestamp(one["due_ms"] / 1_000, timezone.utc),
                one["every_ms"] / 1_000 or None,
                one["type_name"],
            )
            for one in await self._ask(await self._channel.home_of(agent), Operation.REMINDERS, agent)
        ]

    async def _ask(self, home: NodeId, operation: Operation, argument: Any) -> Any:
        if home == self._node.node_id:
            return await self._channel.operations.handlers[operation](argument)
        timeout_s = self._config.call_timeout_s or self._config.send_timeout_s
        return await self._channel.operations.ask_node(home, operation, argument, timeout_s)

    # -- as a home ---------------------------------------------------------------------------------------------

    @property
    def _rows(self) -> ReminderRows:
        if self._optional_rows is None:
            raise StateError(
                f"{self._node.record.instance_id} has no store for reminders: give all processes that host the agent's"
                " type the setting `state`"
            )
        return self._optional_rows

    async def _store(self, argument: Any) -> None:
        given, rows = convert(argument, _Request), self._rows
        due_ms = now_ms() + validation.as_delay_ms(given.in_ms / 1_000)
        every_ms = validation.as_milliseconds("every_s", given.every_ms / 1_000)
        row = ReminderRow(
            given.agent, given.name, due_ms, every_ms, given.type_name, given.content_type, given.payload, due_ms
        )
        reminder, agent_type = replace(row.reminder(), created_us=now_us()), agent_type_of(given.agent)
        storage = self._records_for(agent_type) or rows
        if storage is rows and self._records is not None:
            await self._records.delete([reminder.key])
        elif storage is not rows and agent_type not in self._migrated:
            await rows.delete([reminder.key])
        await self._scheduler.announce(storage, await storage.put(reminder))

    async def _delete(self, argument: Any) -> bool:
        agent, name = argument
        key, found = key_of(agent, Kind.REMINDER, name), False
        for storage in (self._rows, self._records):  # in the direction of a migration, which may be under way
            if storage is not None and (reminder := await storage.get(key)) is not None:
                await storage.delete([key])
                found |= reminder.is_pending
        return found

    async def _list(self, agent: AgentKey) -> list[dict[str, Any]]:
        found = {one.id: one for one in await self._rows_of(agent)}
        if self._records is not None:
            async for page in self._records.with_prefix(key_of(agent, Kind.REMINDER, "")):
                found.update((one.id, one) for one in page if one.is_pending)
        return [
            {"name": name, "due_ms": one.due_ms, "every_ms": one.every_ms, "type_name": one.type_name}
            for name, one in sorted(found.items())
        ]

    async def _rows_of(self, agent: AgentKey) -> list[DurableMessage]:
        pages = self._rows.with_prefix(reminder_rows.key_of(agent, ""))
        return [one async for page in pages for one in page if one.agent == agent]

    async def forget_rows(self, agent: AgentKey) -> None:
        """Delete those of the agent's reminders that are rows."""
        if self._optional_rows is not None:
            await self._rows.delete([one.key for one in await self._rows_of(agent)])

    # -- beside release 0.1.0 ----------------------------------------------------------------------------------

    def _records_for(self, agent_type: str) -> MessageStore | None:
        """None if the type's reminders have to be rows."""
        directory = self._node.directory
        hosts = (host for host in directory.claimants(agent_type) if host not in directory.quiet)
        return None if any(map(self._channel.lacks_jobs, hosts)) else self._records

    async def take_over(self, agent_type: str) -> None:
        """The type's hosts have changed: migrate the rows whose home is this process, or else schedule them."""
        self._migrated.discard(agent_type)
        rows, records, has_rows = self._rows, self._records_for(agent_type), False
        async for page in rows.with_prefix(f"{reminder_rows.PREFIX}{agent_type}/"):
            ours = {one.key: one for one in page if self._scheduler.is_home(one.agent)}
            for key in list(ours) if records is None else await rows.migrate(list(ours), records):
                rows.index(key, ours[key])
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
        hosts = self._node.directory.hosts(agent_type)
        if self._node.node_id != min((host for host in hosts if not self._channel.lacks_jobs(host)), default=None):
            return
        async for page in records.in_queue(queue_of(agent_type)):
            for key in (one.key for one in page if one.kind is Kind.REMINDER):
                if (one := await records.get(key)) is not None and self._records_for(agent_type) is None:
                    await self._set_again(one.succeeded(now_ms()) if self._is_running(one) else one)
                    await records.delete([key] if self._records_for(agent_type) is None else [])

    def _is_running(self, reminder: DurableMessage) -> bool:
        return reminder.state == "running" and self._channel.is_member(reminder.runner)

    async def _set_again(self, one: DurableMessage | None) -> None:
        if one is not None:
            payload = decode_body(one.body or b"").message
            request = _Request(one.agent, one.id, one.due_ms - now_ms(), one.every_ms, *payload)
            await self._ask(await self._channel.home_of(one.agent), Operation.REMIND, to_builtins(request))

    async def _send_as_call(self, reminder: DurableMessage, message: Any) -> None:
        key, now_s = reminder.agent, asyncio.get_running_loop().time()
        call = Call(agent_id(key), key, message, None, None, message_id_of(reminder), None, now_s, None)
        await self._channel.client.call(call)
