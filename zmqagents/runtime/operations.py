"""Operations: requests to a runtime about an agent or about itself, with JSON arguments (SPEC.md section 8.4).

Both ends are here. They travel like calls, so ``RpcClient`` and ``RpcServer`` carry them.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

from autogen_core import TopicId

from zmqagents.config import RuntimeConfig
from zmqagents.driver import Driver
from zmqagents.errors import SerializationError
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, NodeId, short
from zmqagents.protocol.wire.records import Record
from zmqagents.runtime.calls.client import OperationCall, Outcome, RpcClient
from zmqagents.runtime.calls.schemas import message_schemas
from zmqagents.runtime.context import current_chain
from zmqagents.runtime.flow_control import check_size
from zmqagents.runtime.registry import Registry
from zmqagents.runtime.serialization.exceptions import undeliverable
from zmqagents.runtime.serialization.state import decode_state, encode_state
from zmqagents.runtime.tasks import Tasks

Handler: TypeAlias = Callable[[Any], Awaitable[Any]]
"""Serves an operation on this node. It gets the decoded argument, and returns a JSON value, or JSON as bytes."""


class Operations:
    """Sends operations to other processes, and performs those that arrive."""

    def __init__(self, config: RuntimeConfig, driver: Driver, registry: Registry, client: RpcClient) -> None:
        self._config = config
        self._driver = driver
        self._registry = registry
        self._catalog = registry.catalog
        self._client = client
        self.handlers: dict[f.Operation, Handler] = {f.Operation.MATCH: self._match}
        self.background_tasks = Tasks(driver.changed)
        """Tasks that don't keep the runtime from being idle, or from stopping."""
        self.background: set[f.Operation] = set()
        """The operations that run in those tasks."""

    # -- sending -----------------------------------------------------------------------------------------------

    async def ask_agent(self, operation: f.Operation, key: AgentKey, argument: Any = None) -> Any:
        """Perform an operation on an agent, wherever it is. Raises what it raises there."""
        deadline_s = None
        if self._config.call_timeout_s is not None:
            deadline_s = self._driver.now_s + self._config.call_timeout_s
        route = self._client.route_to(key, deadline_s)
        while (record := await self._client.next_host(route)) is not None:
            outcome = await self._ask(record, operation, key, argument, deadline_s)
            if isinstance(outcome, f.Reply):
                is_state = operation is f.Operation.SAVE_STATE and outcome.payload
                return decode_state(bytes(outcome.payload)) if is_state else _from_json(outcome)
            if not route.should_retry(record.node_id, outcome):
                raise self._client.failure(outcome, key, record)
        try:
            return await self._catalog.operate(operation, key, argument)
        finally:
            self._client.left(key)

    async def ask_node(self, node_id: NodeId, operation: f.Operation, argument: Any, timeout_s: float) -> Any:
        """Perform an operation on another node. Returns its result, or raises the error that it ended with."""
        record = self._driver.node.membership.get(node_id)
        if record is None:
            raise undeliverable("It went away.", "", short(node_id))
        outcome = await self._ask(record, operation, "", argument, self._driver.now_s + timeout_s)
        if isinstance(outcome, f.Reply):
            return _from_json(outcome)
        raise self._client.failure(outcome, "", record)

    async def _ask(
        self, record: Record, operation: f.Operation, key: AgentKey, argument: Any, deadline_s: float | None
    ) -> Outcome:
        encode = encode_state if operation is f.Operation.LOAD_STATE else _to_json
        payload = b"" if argument is None else encode(argument)
        check_size(payload, self._config.max_message_bytes, record)
        call = OperationCall(operation, key, payload, deadline_s, current_chain())
        return await self._client.exchange(record.node_id, call)

    # -- serving -----------------------------------------------------------------------------------------------

    def serve(self, operation: f.Operation, handler: Handler, *, background: bool = False) -> None:
        """Let ``handler`` perform an operation on this node."""
        self.handlers[operation] = handler
        if background:
            self.background.add(operation)

    async def perform(self, operation: f.Operation, key: AgentKey, argument: bytes) -> Any:
        """Perform an operation that has arrived. Returns a JSON value, or JSON as bytes."""
        handler = self.handlers.get(operation)
        if handler is not None:
            return await handler(json.loads(argument) if argument else None)
        state = decode_state(argument) if operation is f.Operation.LOAD_STATE else None
        result = await self._catalog.operate(operation, key, state)
        if operation is f.Operation.SAVE_STATE and result is not None:
            try:
                return encode_state(result)
            except SerializationError as error:
                raise SerializationError(f"the state of {key} can't be sent: {error}") from None
        if operation is f.Operation.MESSAGES:
            return message_schemas(type(self._catalog.instances[key]), self._registry.payloads)
        return None if result is None else dict(result)

    async def _match(self, topic: list[str]) -> Any:
        topic_type, topic_source = topic
        return self._registry.subscriptions.match(TopicId(topic_type, topic_source))


def _from_json(reply: f.Reply) -> Any:
    return json.loads(bytes(reply.payload)) if reply.payload else None


def _to_json(value: Any) -> bytes:
    try:
        return json.dumps(value).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise SerializationError(f"the argument of an operation has to be JSON: {error}") from error
