"""Operations: typed requests from one runtime to another, with JSON arguments and results (SPEC.md section 8.4).

A feature declares an ``OperationSpec``, serves it with a handler, and asks any node, including this one::

    WAITS = OperationSpec[None, list[Wait]](Operation.WAITS, NoneType, list[Wait])
    operations.serve([WAITS.served_by(report_waits)])
    waits = await operations.ask(node_id, WAITS, None, timeout_s=2)

A class returns its handlers from ``handlers()``, and ``wiring.py`` registers all of them in one list.

Operations travel like calls: ``calls/client.py`` sends them, and ``calls/server.py`` runs their handlers.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, ClassVar, NamedTuple, Protocol, TypeAlias, cast

import msgspec
from autogen_core.exceptions import UndeliverableException

from zmqagents._tasks import try_set_exception, try_set_result
from zmqagents.driver import Driver
from zmqagents.errors import CallTimeoutError, PeerLost, ZmqAgentsError
from zmqagents.protocol.effects import CallFailure
from zmqagents.protocol.link.calls import SMALL, Window
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import to_base_type
from zmqagents.protocol.wire.ids import AgentKey, CallId, ChainId, NodeId, short
from zmqagents.protocol.wire.records import Record
from zmqagents.runtime.context import PartSender, current_chain
from zmqagents.runtime.operations.flow_control import check_size
from zmqagents.runtime.serialization.exceptions import A_PEER, UNAVAILABLE, mark_unavailable, undeliverable

UNREACHABLE = (PeerLost, UndeliverableException)
"""What asking a node raises if it is gone, is stopping, or doesn't know the operation: another may be asked."""

NO_RESPONSE = (ZmqAgentsError, UndeliverableException, ValueError)
"""Every way in which asking a node gives no result: it is unreachable, late, fails, or sends a malformed result."""

CallResult: TypeAlias = f.Reply | f.Error | CallFailure
RawHandler: TypeAlias = Callable[[AgentKey, bytes], Awaitable[bytes]]


@dataclass(frozen=True)
class OperationSpec[ArgumentT, ResultT]:
    """An operation's wire code, and the types of its argument and its result."""

    code: f.Operation
    argument: Any
    result: Any
    background: bool = False
    """Whether its handler may run while the receiver counts as idle, and doesn't delay its drain."""
    detached: bool = False
    """Whether the sender, too, counts as idle while it waits."""

    @cached_property
    def _argument_decoder(self) -> msgspec.json.Decoder[Any]:
        return msgspec.json.Decoder(self.argument)

    @cached_property
    def _result_decoder(self) -> msgspec.json.Decoder[Any]:
        return msgspec.json.Decoder(self.result)

    def served_by(self, perform: Callable[[ArgumentT], Awaitable[ResultT]]) -> Handler:
        """Return a handler that serves this operation with ``perform``."""
        return Handler(self, perform)

    def started_by(self, start: Callable[[ArgumentT, Responder[ResultT]], None]) -> Handler:
        """Return a handler that needs no task, for an operation so frequent that tasks would show in a job's cost."""
        return Handler(self, partial(_perform_started, start), start)

    def streamed_by(self, perform: Callable[[ArgumentT, PartSender], Awaitable[ResultT]]) -> Handler:
        """Return a handler that streams parts to its caller, which must be another node."""
        return Handler(self, perform, streams=True)

    def decode_argument(self, payload: bytes) -> ArgumentT:
        """Decode a request's argument. Raises ValueError if it is malformed."""
        argument: ArgumentT = _decode(payload, self._argument_decoder)
        return argument

    def decode(self, result: f.MessagePayload) -> ResultT:
        """Decode the result in a response's payload. Raises ValueError if it is malformed."""
        decoded: ResultT = _decode(bytes(result), self._result_decoder)
        return decoded


class Responder[ResultT](Protocol):
    """Ends one operation that was ``started_by`` a function. Once its caller has given up, the methods do nothing."""

    on_cancel: Callable[[], object] | None
    """A callback for when the caller gives up first."""

    def respond(self, result: ResultT) -> None:
        """End the operation with this result."""

    def fail(self, error: BaseException) -> None:
        """End the operation with this exception."""

    def defer(self, rest: Callable[[], Awaitable[ResultT]]) -> None:
        """End the operation with what ``rest`` returns or raises, in a task."""


class _AwaitedResponder:
    """A ``Responder`` for an operation that has a task anyway."""

    __slots__ = ("ended", "on_cancel", "rest")

    def __init__(self) -> None:
        self.ended: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.on_cancel: Callable[[], object] | None = None
        self.rest: Callable[[], Awaitable[Any]] | None = None

    def respond(self, result: Any) -> None:
        try_set_result(self.ended, result)

    def fail(self, error: BaseException) -> None:
        try_set_exception(self.ended, error)

    def defer(self, rest: Callable[[], Awaitable[Any]]) -> None:
        self.rest = rest
        self.respond(None)


async def _perform_started(start: Callable[[Any, Responder[Any]], None], argument: Any) -> Any:
    responder = _AwaitedResponder()
    start(argument, responder)
    try:
        result = await responder.ended
    except asyncio.CancelledError:
        if responder.on_cancel is not None:
            responder.on_cancel()
        raise
    if responder.rest is None:
        return result
    return await responder.rest()


@dataclass(frozen=True, slots=True)
class NoResponse:
    """What ``try_ask`` returns in place of a result. The node may have performed the operation all the same."""

    error: Exception


class Handler(NamedTuple):
    """An operation, and the function that performs it on this node."""

    spec: OperationSpec[Any, Any]
    perform: Callable[..., Awaitable[Any]]
    start: Callable[[Any, Responder[Any]], None] | None = None
    """The equivalent of ``perform`` that needs no task."""
    streams: bool = False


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
    parts: Any = None
    """The ``PartQueue`` of a streamed response."""
    message: ClassVar[None] = None
    token: ClassVar[None] = None


class Requester(Protocol):
    """Sends a request to another node; see ``RpcClient``."""

    async def exchange(self, node_id: NodeId, call: OperationCall) -> CallResult:
        """Send a request, and wait for its result."""

    def failure(self, result: f.Error | CallFailure, key: AgentKey, peer: Record) -> BaseException:
        """Return the exception for a request that failed."""


class OperationHandler(NamedTuple):
    """How this node performs an operation that has arrived."""

    perform: Callable[..., Awaitable[bytes]]
    """A ``RawHandler``. If it ``streams``, it also gets a ``sender``."""
    background: bool = False
    streams: bool = False


class Operations:
    """The operations that one started runtime serves and sends."""

    def __init__(self, driver: Driver, requester: Requester, max_message_bytes: int) -> None:
        self._driver = driver
        self._node = driver.node
        self._requester = requester
        self.max_message_bytes = max_message_bytes
        self.handlers: dict[int, Handler] = {}
        self.services: dict[int, OperationHandler] = {}
        """The handlers that take and return bytes, by wire code. They include the operations on agents."""
        self.detached_calls = 0
        """How many of the node's pending calls are ``detached``."""
        self.is_closed = False
        """Whether the runtime has drained; background operations are then refused."""

    def serve(self, handlers: Iterable[Handler], on_agents: Mapping[int, OperationHandler] | None = None) -> None:
        """Register handlers on this node. Those ``on_agents`` get an agent's key, and decode their own argument."""
        for handler in handlers:
            spec = handler.spec
            self.handlers[spec.code] = handler
            self.services[spec.code] = OperationHandler(
                partial(self._perform, handler), spec.background, handler.streams
            )
        self.services.update(on_agents or {})

    async def _perform(self, handler: Handler, _agent: AgentKey, payload: bytes, **sender: PartSender) -> bytes:
        if self.is_closed and handler.spec.background:
            raise UndeliverableException(f"{self._node.record.instance_id} has stopped")
        return encode_json(await handler.perform(handler.spec.decode_argument(payload), **sender))

    async def ask[ArgumentT, ResultT](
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
            return cast("ResultT", await self.handlers[spec.code].perform(argument))
        record = self._node.membership.get(node_id)
        if record is None:
            raise undeliverable("It went away.", "", short(node_id))
        result = await self.send(record, spec, argument, timeout_s=timeout_s)
        if isinstance(result, f.Reply):
            return spec.decode(result.payload)
        raise self.failure(result, record)

    def failure(self, result: f.Error | CallFailure, peer: Record) -> BaseException:
        """Return the exception for an operation that failed on a node.

        No handler of the application takes part in one. So if the node refuses it or is late, that is an outage.
        """
        error = self._requester.failure(result, "", peer)
        if isinstance(error, (UndeliverableException, CallTimeoutError)) and UNAVAILABLE not in vars(error):
            mark_unavailable(error, A_PEER)
        return error

    async def try_ask[ArgumentT, ResultT](
        self, node_id: NodeId, spec: OperationSpec[ArgumentT, ResultT], argument: ArgumentT, *, timeout_s: float
    ) -> ResultT | NoResponse:
        """Perform an operation on a node, and return ``NoResponse`` instead of raising one of ``NO_RESPONSE``."""
        try:
            return await self.ask(node_id, spec, argument, timeout_s=timeout_s)
        except NO_RESPONSE as error:
            return NoResponse(error)

    async def send[ArgumentT](
        self,
        peer: Record,
        spec: OperationSpec[ArgumentT, Any],
        argument: ArgumentT,
        *,
        agent: AgentKey = "",
        type_name: str = "",
        timeout_s: float | None = None,
        parts: Any = None,
    ) -> CallResult:
        """Send an operation and return its raw result, for a caller that follows redirects itself.

        With ``agent``, it is routed and admitted like a call to it, of the class ``type_name``.
        """
        payload = b"" if argument is None else encode_json(argument)
        check_size(payload, self.max_message_bytes, peer)
        deadline_s = None if timeout_s is None else self._driver.now_s + timeout_s
        call = OperationCall(
            spec.code, agent, payload, deadline_s, None if spec.background else current_chain(), type_name
        )
        call.parts = parts
        self.detached_calls += spec.detached
        try:
            return await self._requester.exchange(peer.node_id, call)
        finally:
            self.detached_calls -= spec.detached


def encode_json(value: object) -> bytes:
    """Encode an operation's argument or result."""
    try:
        return msgspec.json.encode(value, enc_hook=to_base_type)
    except UnicodeEncodeError:  # a lone surrogate, which only the standard library escapes
        return json.dumps(msgspec.to_builtins(value, enc_hook=to_base_type)).encode()


def _decode(payload: bytes, decoder: msgspec.json.Decoder[Any]) -> Any:
    try:
        return decoder.decode(payload or b"null")
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from error
    except msgspec.DecodeError:  # see encode_json
        return msgspec.convert(json.loads(payload), decoder.type)
