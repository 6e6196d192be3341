"""Operations on one agent, wherever it is: its metadata, state, schemas and deletion (SPEC.md section 8.4)."""

from __future__ import annotations

import json
from functools import partial
from typing import Any

from zmqagents.config import RuntimeConfig
from zmqagents.driver import Driver
from zmqagents.errors import CallTimeoutError, SerializationError, StateVersionError, StoreError
from zmqagents.protocol.wire.frames import Operation, Reply
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.releases import ReleaseMonitor
from zmqagents.runtime.calls.client import RpcClient
from zmqagents.runtime.calls.schemas import SchemaDirectory, handler_schemas
from zmqagents.runtime.context import current_chain
from zmqagents.runtime.flow_control import check_size
from zmqagents.runtime.limits.pool import RedirectedError
from zmqagents.runtime.operations import UNREACHABLE, OperationCall, OperationHandler, Operations, OperationSpec
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.state import decode_state, encode_state

_SERVED = (
    Operation.METADATA,
    Operation.SAVE_STATE,
    Operation.LOAD_STATE,
    Operation.ACTIVATE,
    Operation.FORGET,
    Operation.MESSAGES,
)

MAY_EXIST = OperationSpec[AgentKey, bool](Operation.MAY_EXIST, str, bool, background=True)
MAY_EXIST_TIMEOUT_S = 2.0


class AgentOperations:
    """Both ends of these operations. They are routed like calls, and states travel in their own encoding."""

    def __init__(
        self,
        config: RuntimeConfig,
        driver: Driver,
        client: RpcClient,
        operations: Operations,
        *,
        catalog: Catalog,
        payloads: PayloadRegistry,
        releases: ReleaseMonitor,
    ) -> None:
        self._config = config
        self._driver = driver
        self._client = client
        self._catalog = catalog
        self._payloads = payloads
        self._releases = releases
        self._operations = operations
        operations.serve(MAY_EXIST, self._may_exist_here)
        self.schemas = SchemaDirectory(
            driver.node, operations, catalog, payloads, partial(self.ask, Operation.MESSAGES)
        )
        operations.services.update({code: OperationHandler(partial(self._perform, code)) for code in _SERVED})

    async def ask(self, operation: Operation, key: AgentKey, state: Any = None) -> Any:
        """Perform an operation on an agent; ``state`` is the argument of LOAD_STATE. Raises what it raises there."""
        timeout_s = self._config.call_timeout_s
        deadline_s = None if timeout_s is None else self._driver.now_s + timeout_s
        route = self._client.route_to(key, deadline_s)
        while True:
            if (host := await self._client.next_host(route)) is None:
                try:
                    return await self._operate(operation, key, state)
                except RedirectedError:
                    continue
                finally:
                    self._client.left(key)
                    route.ended()
            payload = b"" if state is None else encode_state(state)
            check_size(payload, self._config.max_message_bytes, host)
            call = OperationCall(operation, key, payload, deadline_s, current_chain())
            result = await self._client.exchange(host.node_id, call)
            if isinstance(result, Reply):
                decode = decode_state if operation is Operation.SAVE_STATE else json.loads
                return decode(bytes(result.payload)) if result.payload else None
            if not route.should_retry(host.node_id, result):
                raise self._client.failure(result, key, host)

    async def may_exist(self, key: AgentKey) -> bool:
        """False if a persisted agent is certainly new. Sending it a message would create its row."""
        home = self._driver.node.directory.home(key)
        try:
            return home is None or await self._operations.ask(home, MAY_EXIST, key, timeout_s=MAY_EXIST_TIMEOUT_S)
        except (CallTimeoutError, StoreError, *UNREACHABLE):
            return True

    async def _may_exist_here(self, key: AgentKey) -> bool:
        states = self._catalog.states
        if key in self._catalog.instances or not states.is_open:
            return True
        return any(row.key == key for row in await states.store.rows(key, "", 1))

    async def _operate(self, operation: Operation, key: AgentKey, state: Any) -> Any:
        try:
            result = await self._catalog.operate(operation, key, state)
        except StateVersionError as error:
            if self._releases.redirects(key, error):
                raise RedirectedError from error
            raise
        if operation is Operation.MESSAGES:
            schemas = handler_schemas(type(self._catalog.instances[key]), self._payloads)
            return {name: one.message for name, one in schemas.items()}
        return result

    async def _perform(self, operation: Operation, key: AgentKey, argument: bytes) -> bytes:
        state = decode_state(argument) if operation is Operation.LOAD_STATE else None
        result = await self._operate(operation, key, state)
        if result is None:
            return b""
        try:
            return encode_state(result) if operation is Operation.SAVE_STATE else json.dumps(dict(result)).encode()
        except (TypeError, ValueError) as error:
            what = "state" if operation is Operation.SAVE_STATE else "metadata"
            raise SerializationError(f"the {what} of {key} can't be sent: {error}") from None
