"""Operations: typed requests from one runtime to another, with JSON arguments and results (SPEC.md section 8.4).

A feature declares an ``OperationSpec``, serves it with a handler, and asks any node, including this one::

    WAITS = OperationSpec[None, list[Wait]](Operation.WAITS, NoneType, list[Wait])
    operations.serve(WAITS, report_waits)
    waits = await operations.ask(node_id, WAITS, None, timeout_s=2)

Operations travel like calls: ``calls/client.py`` sends them, and ``calls/server.py`` runs their handlers.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, ClassVar, Generic, NamedTuple, Protocol, TypeAlias, TypeVar, cast

import msgspec
from autogen_core.exceptions import UndeliverableException

from zmqagents.driver import Driver
from zmqagents.errors import PeerLost
from zmqagents.protocol.effects import CallFailure
from zmqagents.protocol.link.calls import SMALL, Window
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, CallId, ChainId, NodeId, short
from zmqagents.protocol.wire.records import Record
from zmqagents.runtime.context import current_chain
from zmqagents.runtime.flow_control import check_size
from zmqagents.runtime.serialization.exceptions import undeliverable

ArgumentT = TypeVar("ArgumentT")
ResultT = TypeVar("ResultT")

UNREACHABLE = (PeerLost, UndeliverableException)
"""What asking a node raises if it is gone, is stopping, or doesn't know the operation."""

CallResult: TypeAlias = f.Reply | f.Error | CallFailure
RawHandler: TypeAlias = Callable[[AgentKey, bytes], Awaitable[bytes]]


@dataclass(frozen=True)
class OperationSpec(Generic[ArgumentT, ResultT]):
    """An operation's wire code, and the types of its argument and its result."""

    code: f.Operation
    argument: Any
    result: Any
    background: bool = False
    """Whether its handler may run while the receiver counts as idle, and doesn't delay its drain."""
    detached: bool = False
    """Whether the sender, too, counts as idle while it waits."""

    @cached_property
    def _result_decoder(self) -> msgspec.json.Decoder[Any]:
        return msgspec.json.Decoder(self.result)

    def encode(self, argument: ArgumentT) -> bytes:
        """The argument as JSON."""
        return _encode(argument)

    def decode(self, result: f.MessagePayload) -> ResultT:
        """The result in a response's payload. Raises ValueError if it is malformed."""
        return cast("ResultT", _decode(bytes(result), self._result_decoder))


@dataclass(slots=True)
class OperationCall:
    """An outgoing operation on an agent or a node."""

    operation: f.Operation
    key: AgentKey
    payload: bytes
    deadline_s: float | None
    chain: ChainId | None
    type_name: str = ""
    """The message class that the agent's host must handle."""
    call_id: CallId = 0
    window: Window = SMALL
    parts: ClassVar[None] = None
    token: ClassVar[None] = None


class Requester(Protocol):
    """Sends a request to another node; see ``RpcClient``."""

    async def exchange(self, node_id: NodeId, call: OperationCall) -> CallResult:
        """Send a request, and wait for its result."""

    def failure(self, result: f.Error | CallFailure, key: AgentKey, peer: Record) -> BaseException:
        """The exception for a request that failed."""


class OperationHandler(NamedTuple):
    """How this node performs an operation that has arrived."""

    perform: RawHandler
    background: bool = False


class Operations:
    """The operations that one started runtime serves and sends."""

    def __init__(self, driver: Driver, requester: Requester, max_message_bytes: int) -> None:
        self._driver = driver
        self._node = driver.node
        self._requester = requester
        self._max_message_bytes = max_message_bytes
        self._handlers: dict[f.Operation, Callable[[Any], Awaitable[Any]]] = {}
        self.services: dict[int, OperationHandler] = {}
        """By wire code."""
        self.detached_calls = 0
        """How many of the node's pending calls are ``detached``."""
        self.is_closed = False
        """Set once the runtime has drained; background operations are then refused."""

    def serve(
        self, spec: OperationSpec[ArgumentT, ResultT], handler: Callable[[ArgumentT], Awaitable[ResultT]]
    ) -> None:
        """Let ``handler`` perform the operation on this node."""
        decoder = msgspec.json.Decoder(spec.argument)

        async def perform(_agent: AgentKey, payload: bytes) -> bytes:
            if self.is_closed and spec.background:
                raise UndeliverableException(f"{self._node.record.instance_id} has stopped")
            return _encode(await handler(_decode(payload, decoder)))

        self._handlers[spec.code] = handler
        self.services[spec.code] = OperationHandler(perform, spec.background)

    async def ask(
        self,
        node_id: NodeId,
        spec: OperationSpec[ArgumentT, ResultT],
        argument: ArgumentT,
        *,
        timeout_s: float | None = None,
    ) -> ResultT:
        """Perform an operation on a node. On this one it is a plain call, without a timeout.

        Raises what the handler raises, one of ``UNREACHABLE``, CallTimeoutError, or ValueError for a malformed result.
        """
        if node_id == self._node.node_id:
            return cast("ResultT", await self._handlers[spec.code](argument))
        record = self._node.membership.get(node_id)
        if record is None:
            raise undeliverable("It went away.", "", short(node_id))
        result = await self.send(record, spec, argument, timeout_s=timeout_s)
        if isinstance(result, f.Reply):
            return spec.decode(result.payload)
        raise self._requester.failure(result, "", record)

    async def send(
        self,
        peer: Record,
        spec: OperationSpec[ArgumentT, Any],
        argument: ArgumentT,
        *,
        agent: AgentKey = "",
        type_name: str = "",
        timeout_s: float | None = None,
    ) -> CallResult:
        """As ``ask``, for a caller that follows redirects itself.

        With ``agent``, it is routed and admitted like a call to it, of the class ``type_name``.
        """
        payload = b"" if argument is None else _encode(argument)
        check_size(payload, self._max_message_bytes, peer)
        deadline_s = None if timeout_s is None else self._driver.now_s + timeout_s
        call = OperationCall(
            spec.code, agent, payload, deadline_s, None if spec.background else current_chain(), type_name
        )
        self.detached_calls += spec.detached
        try:
            return await self._requester.exchange(peer.node_id, call)
        finally:
            self.detached_calls -= spec.detached


def _encode(value: object) -> bytes:
    try:
        return msgspec.json.encode(value)
    except UnicodeEncodeError:  # a lone surrogate, which only the standard library escapes
        return json.dumps(msgspec.to_builtins(value)).encode()


def _decode(payload: bytes, decoder: msgspec.json.Decoder[Any]) -> Any:
    try:
        return decoder.decode(payload or b"null")
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from error
    except msgspec.DecodeError:  # see _encode
        return msgspec.convert(json.loads(payload), decoder.type)
