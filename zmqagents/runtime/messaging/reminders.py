"""Reminders wherever their agents live: their homes are asked to keep them (SPEC.md section 8.4)."""

from __future__ import annotations

import base64
import secrets
from datetime import datetime, timezone
from functools import partial
from typing import Any, NamedTuple, cast

from zmqagents._text import check_text
from zmqagents.config import RuntimeConfig
from zmqagents.driver import Driver
from zmqagents.errors import StateError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.agents.registry import Registry
from zmqagents.runtime.agents.reminders import Reminders, Row
from zmqagents.runtime.agents.tasks import Tasks
from zmqagents.runtime.identities import agent_id
from zmqagents.runtime.messaging.flow_control import check_size
from zmqagents.runtime.messaging.operations import Operations
from zmqagents.runtime.messaging.rpc_client import Call, RpcClient


class Reminder(NamedTuple):
    """A message that an agent is going to get."""

    name: str
    due: datetime
    """When it is sent next, in UTC."""
    every_s: float | None
    """The time between two of them; None if it is sent once."""
    message_type: str


class ReminderService:
    """Sets, lists and cancels reminders for agents in any process, and sends those that are kept here."""

    def __init__(
        self,
        config: RuntimeConfig,
        driver: Driver,
        registry: Registry,
        client: RpcClient,
        operations: Operations,
        tasks: Tasks,
    ) -> None:
        self._config = config
        self._driver = driver
        self._node = driver.node
        self._payloads = registry.payloads
        self._client = client
        self._operations = operations
        for operation in (Operation.REMIND, Operation.REMINDERS, Operation.CANCEL_REMINDER):
            operations.serve(operation, partial(self.answer, operation))
        store = registry.store
        self._kept = None if store is None else Reminders(self._node, store, tasks, self._send)

    async def add(self, agent: AgentKey, message: Any, in_s: float, every_s: float | None, name: str | None) -> str:
        """Have ``message`` sent to the agent; returns the reminder's name."""
        name = check_text("the reminder's name", secrets.token_hex(8) if name is None else name)
        home = await self._home_of(agent)
        record = self._node.membership.get(home)
        type_name, content_type, payload = self._payloads.encode(message, record.readable if record is not None else {})
        check_size(payload, self._config.max_message_bytes, record)
        argument = {
            "agent": agent,
            "name": name,
            "in_ms": round(in_s * 1_000),
            "every_ms": round((every_s or 0.0) * 1_000),
            "type_name": type_name,
            "content_type": content_type,
            "payload": base64.b64encode(bytes(payload)).decode(),
        }
        await self._ask(home, Operation.REMIND, argument)
        return name

    async def cancel(self, agent: AgentKey, name: str) -> bool:
        """Drop a reminder; returns whether there was one."""
        return cast("bool", await self._ask(await self._home_of(agent), Operation.CANCEL_REMINDER, [agent, name]))

    async def of(self, agent: AgentKey) -> list[Reminder]:
        """The agent's reminders, by name."""
        return [
            Reminder(
                one["name"],
                datetime.fromtimestamp(one["due_ms"] / 1_000, timezone.utc),
                one["every_ms"] / 1_000 or None,
                one["type_name"],
            )
            for one in await self._ask(await self._home_of(agent), Operation.REMINDERS, agent)
        ]

    async def _home_of(self, agent: AgentKey) -> bytes:
        """Waits for a host of the agent's type, as calls do."""
        where = await self._client.where(agent)
        return self._node.directory.home(agent) or where

    async def _ask(self, home: bytes, operation: Operation, argument: Any) -> Any:
        if home == self._node.node_id:
            return await self.answer(operation, argument)
        wait_s = self._config.call_timeout_s or self._config.send_timeout_s
        return await self._operations.ask_node(home, operation, argument, wait_s)

    async def answer(self, operation: Operation, argument: Any) -> Any:
        """What this process answers as the agent's home. Raises StateError if it has no store."""
        if self._kept is None:
            raise StateError(
                f"{self._node.record.instance_id} keeps no reminders, as it has no state store: give all processes that"
                " host the agent's type the setting `state`"
            )
        if operation is Operation.REMIND:
            return await self._kept.add(argument)
        if operation is Operation.REMINDERS:
            return await self._kept.of(argument)
        return await self._kept.cancel(argument)

    async def _send(self, row: Row) -> None:
        message = self._payloads.decode(*row.message)
        await self._client.call(
            Call(agent_id(row.agent), row.agent, message, None, None, row.message_id, None, self._driver.now_s, None)
        )

    def look(self) -> None:
        """Hosts may have changed: find out which reminders are ours."""
        if self._kept is not None:
            self._kept.look()

    def close(self) -> None:
        """Send no more reminders; others do."""
        if self._kept is not None:
            self._kept.close()
