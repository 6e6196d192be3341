"""Reminders: durable messages that have a name, may repeat, and leave no outcome (SPEC.md section 8.4).

They are records where every host of their type can read records, and rows otherwise (``reminder_rows.py``).
"""

from __future__ import annotations

import secrets
from datetime import datetime, timezone
from types import NoneType
from typing import Any, NamedTuple, Protocol, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from zmqagents._text import check_text
from zmqagents.config import RuntimeConfig
from zmqagents.errors import StateError, StateStoreError, StoreError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime import validation
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.reminder_rows import ReminderRow, ReminderRows
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.store.message import Body, DurableMessage, Kind, encode
from zmqagents.runtime.durable.store.schema import key_of, reminder_row_of
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.operations.flow_control import check_size
from zmqagents.runtime.operations.requests import Operations, OperationSpec
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.telemetry.tracing import Telemetry

ArgumentT = TypeVar("ArgumentT")
ResultT = TypeVar("ResultT")


class Reminder(NamedTuple):
    """A scheduled message for an agent."""

    name: str
    due: datetime
    """When it is sent next, in UTC."""
    every_s: float | None
    """Its period; None if it is sent once."""
    message_type: str


class RemindRequest(Struct, omit_defaults=True):
    """The argument of REMIND."""

    agent: AgentKey
    name: str
    in_ms: int
    every_ms: int
    type_name: str
    content_type: str
    payload: bytes
    trace: dict[str, str] | None = None


class _Listed(Struct):
    """One entry in the result of REMINDERS."""

    name: str
    due_ms: int
    every_ms: int
    type_name: str


REMIND = OperationSpec[RemindRequest, None](Operation.REMIND, RemindRequest, NoneType)
REMINDERS = OperationSpec[AgentKey, list[_Listed]](Operation.REMINDERS, str, list[_Listed])
CANCEL_REMINDER = OperationSpec[tuple[AgentKey, str], bool](Operation.CANCEL_REMINDER, tuple[str, str], bool)


class ReminderFormats(Protocol):
    """Decides between rows and records; see ``legacy/reminders.py``."""

    async def storage_for(self, reminder: DurableMessage) -> MessageStore | ReminderRows:
        """Where a new reminder goes."""

    async def take_over(self, agent_type: str) -> None:
        """The type's hosts have changed: schedule the rows whose home is this process."""


class ReminderService:
    """Sets, lists and cancels reminders at their agents' homes, and serves that as a home.

    ``rows`` and ``formats`` are None without a store, and ``records`` also if the store has none.
    """

    def __init__(
        self,
        config: RuntimeConfig,
        payloads: PayloadRegistry,
        view: ClusterView,
        operations: Operations,
        scheduler: Scheduler,
        *,
        records: MessageStore | None,
        rows: ReminderRows | None,
        formats: ReminderFormats | None,
        telemetry: Telemetry,
    ) -> None:
        self._telemetry = telemetry
        self._config = config
        self._payloads = payloads
        self._view = view
        self._node = view.node
        self._operations = operations
        self._scheduler = scheduler
        self._records = records
        self._optional_rows = rows
        self._formats = formats
        operations.serve(REMIND, self._store)
        operations.serve(REMINDERS, self._list)
        operations.serve(CANCEL_REMINDER, self._delete)

    # -- for any agent -----------------------------------------------------------------------------------------

    async def add(self, agent: AgentKey, message: Any, in_s: float, every_s: float | None, name: str | None) -> str:
        """Have ``message`` sent to the agent; returns the reminder's name."""
        name = check_text("the reminder's name", secrets.token_hex(8) if name is None else name)
        in_ms, every_ms = validation.as_delay_ms(in_s), validation.as_milliseconds("every_s", every_s or 0)
        home = await self._view.home_of(agent)
        record = self._view.member(home)
        type_name, content_type, payload = self._payloads.encode(message, record.readable if record is not None else {})
        check_size(payload, self._config.max_message_bytes, record)
        trace = self._telemetry.link() if every_ms else self._telemetry.carrier()
        request = RemindRequest(agent, name, in_ms, every_ms, type_name, content_type, bytes(payload), trace)
        await self._ask(home, REMIND, request)
        return name

    async def cancel(self, agent: AgentKey, name: str) -> bool:
        """Delete a reminder; returns whether there was one."""
        home = await self._view.home_of(agent)
        return await self._ask(home, CANCEL_REMINDER, (agent, str(name)))

    async def of(self, agent: AgentKey) -> list[Reminder]:
        """The agent's reminders, by name."""
        return [
            Reminder(
                one.name,
                datetime.fromtimestamp(one.due_ms / 1_000, timezone.utc),
                one.every_ms / 1_000 or None,
                one.type_name,
            )
            for one in await self._ask(await self._view.home_of(agent), REMINDERS, agent)
        ]

    async def _ask(self, home: NodeId, operation: OperationSpec[ArgumentT, ResultT], argument: ArgumentT) -> ResultT:
        timeout_s = self._config.call_timeout_s or self._config.send_timeout_s
        try:
            return await self._operations.ask(home, operation, argument, timeout_s=timeout_s)
        except StoreError as error:
            raise StateStoreError(str(error), committed=error.committed) from error

    # -- as a home ---------------------------------------------------------------------------------------------

    @property
    def _rows(self) -> ReminderRows:
        if self._optional_rows is None:
            raise StateError(
                f"{self._node.record.instance_id} has no store for reminders: give all processes that host the agent's"
                " type the setting `state`"
            )
        return self._optional_rows

    async def _store(self, given: RemindRequest) -> None:
        rows = self._rows
        due_ms = max(rows.clock.now_ms() + validation.as_delay_ms(given.in_ms / 1_000), 0)
        every_ms = validation.as_milliseconds("every_s", given.every_ms / 1_000)
        payload = given.type_name, given.content_type, given.payload
        row = ReminderRow(given.agent, given.name, due_ms, every_ms, *payload, due_ms)
        reminder = replace(
            row.reminder(), created_us=rows.clock.now_us(), body=encode(Body(payload, trace=given.trace))
        )
        storage = rows if self._formats is None else await self._formats.storage_for(reminder)
        await self._scheduler.announce(storage, await storage.put(reminder))

    async def _delete(self, argument: tuple[AgentKey, str]) -> bool:
        agent, name = argument
        key, found = key_of(agent, Kind.REMINDER, name), False
        for storage in (self._rows, self._records):  # in the direction of a migration, which may be under way
            if storage is not None and (reminder := await storage.get(key)) is not None:
                await storage.delete([key])
                found |= reminder.is_pending
        return found

    async def _list(self, agent: AgentKey) -> list[_Listed]:
        found = {one.id: one for one in await self._rows_of(agent)}
        if self._records is not None:
            async for page in self._records.with_prefix(key_of(agent, Kind.REMINDER, "")):
                found.update((one.id, one) for one in page if one.is_pending)
        return [_Listed(name, one.due_ms, one.every_ms, one.type_name) for name, one in sorted(found.items())]

    async def _rows_of(self, agent: AgentKey) -> list[DurableMessage]:
        pages = self._rows.with_prefix(reminder_row_of(agent, ""))
        return [one async for page in pages for one in page if one.agent == agent]

    def rows_deleted(self, agent: AgentKey, names: list[str]) -> None:
        """The rows of these reminders have been deleted."""
        for name in names:
            self._rows.observe(key_of(agent, Kind.REMINDER, name), None)
