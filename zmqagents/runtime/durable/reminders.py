"""Reminders: durable messages that have a name, may repeat, and leave no outcome (SPEC.md section 8.4).

They are records where every host of their type can read records, and rows otherwise (``legacy/reminders.py``).
"""

from __future__ import annotations

import secrets
from datetime import datetime, timezone
from types import NoneType
from typing import Any, NamedTuple, NoReturn, Protocol, TypeVar

from msgspec import Struct

from zmqagents._text import check_text
from zmqagents.config import RuntimeConfig
from zmqagents.errors import StateError, StateStoreError, StoreError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime import validation
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.store.message import Body, DurableMessage, Kind, RetryPolicy, encode
from zmqagents.runtime.durable.store.schema import key_of
from zmqagents.runtime.operations.flow_control import check_size
from zmqagents.runtime.operations.requests import Handler, Operations, OperationSpec
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.telemetry.tracing import Telemetry

ArgumentT = TypeVar("ArgumentT")
ResultT = TypeVar("ResultT")

LATEST_MS = 2 * 10**14  # the year 8307: release 0.1.0 stored any time, also one that no record can hold
RETRY = RetryPolicy(attempts=8)  # the last attempt comes about two minutes after the first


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


def new_reminder(
    agent: AgentKey, name: str, body: Body, *, created_us: int, due_ms: int, every_ms: int
) -> DurableMessage:
    """A reminder before its first attempt."""
    type_name, _, payload = body.message
    return DurableMessage(
        Kind.REMINDER,
        agent,
        name,
        type_name,
        created_us=created_us,
        due_ms=min(max(due_ms, 0), LATEST_MS),
        size_bytes=len(payload),
        retry=RETRY,
        retention_ms=0,
        every_ms=min(max(every_ms, 0), LATEST_MS),
        planned_ms=due_ms,
        body=encode(body),
    )


class ReminderClient:
    """Sets, lists and cancels reminders at their agents' homes."""

    def __init__(
        self,
        config: RuntimeConfig,
        payloads: PayloadRegistry,
        view: ClusterView,
        operations: Operations,
        telemetry: Telemetry,
    ) -> None:
        self._config = config
        self._payloads = payloads
        self._view = view
        self._operations = operations
        self._telemetry = telemetry

    async def add(self, agent: AgentKey, message: Any, in_s: float, every_s: float | None, name: str | None) -> str:
        """Have ``message`` sent to the agent; returns the reminder's name."""
        name = check_text("the reminder's name", secrets.token_hex(8) if name is None else name)
        in_ms = validation.as_delay_ms(in_s)
        every_ms = validation.as_milliseconds("every_s", every_s or 0)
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


class LegacyReminders(Protocol):
    """The reminders that have to be rows; see ``legacy/reminders.py``."""

    @property
    def scheduler(self) -> Scheduler:
        """Runs them."""

    async def put(self, reminder: DurableMessage) -> bool:
        """Store and schedule a new reminder if it has to be a row. Returns False if it is to be a record."""

    async def of(self, agent: AgentKey) -> list[DurableMessage]:
        """The agent's rows."""

    def deleted(self, agent: AgentKey, names: list[str]) -> None:
        """The rows of these reminders have been deleted."""

    async def take_over(self, agent_type: str) -> None:
        """The type's hosts have changed: migrate or schedule the rows whose home is this process."""


class ReminderServer:
    """Serves reminders as their home. ``scheduler`` is None if the store has no records."""

    def __init__(self, legacy: LegacyReminders, scheduler: Scheduler | None) -> None:
        self._legacy = legacy
        self._scheduler = scheduler
        # In the direction of a migration, which may be under way.
        self._storages = [one.storage for one in (legacy.scheduler, scheduler) if one is not None]

    def handlers(self) -> list[Handler]:
        """The operations that it serves."""
        return [REMIND.served_by(self._store), REMINDERS.served_by(self._list), CANCEL_REMINDER.served_by(self._delete)]

    async def _store(self, given: RemindRequest) -> None:
        clock = self._storages[0].clock
        reminder = new_reminder(
            given.agent,
            given.name,
            Body((given.type_name, given.content_type, given.payload), trace=given.trace),
            created_us=clock.now_us(),
            due_ms=max(clock.now_ms() + validation.as_delay_ms(given.in_ms / 1_000), 0),
            every_ms=validation.as_milliseconds("every_s", given.every_ms / 1_000),
        )
        if not await self._legacy.put(reminder) and self._scheduler is not None:
            await self._scheduler.announce(await self._scheduler.storage.put(reminder))

    async def _delete(self, argument: tuple[AgentKey, str]) -> bool:
        agent, name = argument
        key = key_of(agent, Kind.REMINDER, name)
        was_pending = False
        for storage in self._storages:
            if (reminder := await storage.get(key)) is not None:
                await storage.delete([key])
                was_pending |= reminder.is_pending
        return was_pending

    async def _list(self, agent: AgentKey) -> list[_Listed]:
        found = {one.id: one for one in await self._legacy.of(agent)}
        if self._scheduler is not None:
            async for page in self._scheduler.storage.with_prefix(key_of(agent, Kind.REMINDER, "")):
                found.update((one.id, one) for one in page if one.is_pending)
        return [_Listed(name, one.due_ms, one.every_ms, one.type_name) for name, one in sorted(found.items())]


def refuse_reminders(instance_id: str) -> list[Handler]:
    """The handlers of a process without a store, in place of ``ReminderServer``."""

    async def refuse(_request: object) -> NoReturn:
        raise StateError(
            f"{instance_id} has no store for reminders: give all processes that host the agent's type the setting"
            " `state`"
        )

    return [Handler(spec, refuse) for spec in (REMIND, REMINDERS, CANCEL_REMINDER)]
