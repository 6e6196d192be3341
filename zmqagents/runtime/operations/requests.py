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
import secrets
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import count, islice
from typing import Any, ClassVar, Generic, NamedTuple, Protocol, TypeAlias, TypeVar, cast

import msgspec
from autogen_core.exceptions import UndeliverableException
from msgspec import Raw, Struct

from zmqagents.driver import Driver
from zmqagents.errors import PeerLost, RuntimeNotStartedError, ZmqAgentsError
from zmqagents.protocol.effects import CallFailure
from zmqagents.protocol.link.calls import SMALL, Window
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, CallId, ChainId, NodeId, short
from zmqagents.protocol.wire.records import LONG_POLLS, Record
from zmqagents.runtime.context import current_chain
from zmqagents.runtime.operations.flow_control import check_size
from zmqagents.runtime.serialization.exceptions import undeliverable
from zmqagents.runtime.tasks import Tasks

ArgumentT = TypeVar("ArgumentT")
ResultT = TypeVar("ResultT")


# -- operations ----------------------------------------------------------------------------------------------------

UNREACHABLE = (PeerLost, UndeliverableException)
"""What asking a node raises if it is gone, is stopping, or doesn't know the operation: another may be asked."""

NO_RESPONSE = (ZmqAgentsError, UndeliverableException, ValueError)
"""Every way in which asking a node gives no result: it is unreachable, late, fails, or sends a malformed result."""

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

    def served_by(self, perform: Callable[[ArgumentT], Awaitable[ResultT]]) -> Handler:
        """The handler in which ``perform`` does this operation."""
        return Handler(self, perform)

    def encode(self, argument: ArgumentT) -> bytes:
        """The argument as JSON."""
        return _encode(argument)

    def decode(self, result: f.MessagePayload) -> ResultT:
        """The result in a response's payload. Raises ValueError if it is malformed."""
        return cast("ResultT", _decode(bytes(result), self._result_decoder))


@dataclass(frozen=True, slots=True)
class NoResponse:
    """What ``try_ask`` returns in place of a result. The node may have performed the operation all the same."""

    error: Exception


class Handler(NamedTuple):
    """An operation, and the function that performs it on this node."""

    spec: OperationSpec[Any, Any]
    perform: Callable[[Any], Awaitable[Any]]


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

    def serve(self, handlers: Iterable[Handler], on_agents: Mapping[int, OperationHandler] | None = None) -> None:
        """Perform these operations on this node. Those ``on_agents`` get an agent's key, and decode their argument."""
        for spec, handler in handlers:
            self._serve(spec, handler)
        self.services.update(on_agents or {})

    def _serve(self, spec: OperationSpec[Any, Any], handler: Callable[[Any], Awaitable[Any]]) -> None:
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

    async def try_ask(
        self, node_id: NodeId, spec: OperationSpec[ArgumentT, ResultT], argument: ArgumentT, *, timeout_s: float
    ) -> ResultT | NoResponse:
        """As ``ask``, for a caller that can do without the result. It raises none of ``NO_RESPONSE``."""
        try:
            return await self.ask(node_id, spec, argument, timeout_s=timeout_s)
        except NO_RESPONSE as error:
            return NoResponse(error)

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


# -- long polls ----------------------------------------------------------------------------------------------------
# Operations that may wait for hours, such as for a job's result, share one request per peer (SPEC.md section 8.4).
#
# As calls of their own they would fill the window to that peer, and each would have to be renewed. Instead, a LONG_POLL
# carries the operations that are new, and returns the results of those that have ended. A later one replaces it, so one
# slot of the window serves any number of waiters, and an idle peer gets one request every RENEW_S.
#
# The operations must be idempotent: one that fails is repeated as a call of its own, which raises its exception.

RENEW_S = 20.0  # a poll gets a response by then, so that none outlives its caller for long
EXPIRE_S = 3 * RENEW_S  # without a poll, a session's caller is gone
MAX_BATCH = 1_024  # new operations in one poll
MAX_RESULT_BYTES = 32 << 10  # of a response, beyond its first result
_STOPPED = "the runtime was stopped while the call was in flight"


class PollRequest(Struct, omit_defaults=True):
    """The argument of LONG_POLL."""

    session: str
    resumes: bool = False
    """Whether the caller awaits operations of earlier polls."""
    start: list[tuple[int, int, Raw]] = []
    """Id, operation and argument."""
    cancel: list[int] = []


class PollResponse(Struct, omit_defaults=True):
    """The result of LONG_POLL."""

    results: list[tuple[int, Raw]] = []
    failed: list[int] = []


LONG_POLL = OperationSpec[PollRequest, PollResponse](Operation.LONG_POLL, PollRequest, PollResponse, background=True)


@dataclass(slots=True)
class _Caller:
    """This process's waiting operations at one peer."""

    session: str = field(default_factory=lambda: secrets.token_hex(8))
    waiting: dict[int, asyncio.Future[bytes | None]] = field(default_factory=dict)
    unsent: dict[int, tuple[int, int, Raw]] = field(default_factory=dict)
    cancelled: list[int] = field(default_factory=list)
    polls: int = 0
    is_poll_scheduled: bool = False


@dataclass(slots=True)
class _Session:
    """A peer's waiting operations here."""

    expiry: asyncio.TimerHandle | None = None
    running: dict[int, asyncio.Task[None]] = field(default_factory=dict)
    ended: dict[int, bytes | None] = field(default_factory=dict)
    poll: asyncio.Future[None] | None = None

    def wake(self) -> None:
        if self.poll is not None and not self.poll.done():
            self.poll.set_result(None)


class LongPolls:
    """Both ends of LONG_POLL."""

    def __init__(self, node: Node, operations: Operations, tasks: Tasks) -> None:
        self._node = node
        self._operations = operations
        self._tasks = tasks
        self._ids = count()
        self._callers: dict[NodeId, _Caller] = {}
        self._sessions: dict[str, _Session] = {}

    def handlers(self) -> list[Handler]:
        """The operations that it serves."""
        return [LONG_POLL.served_by(self._serve)]

    async def ask(self, node_id: NodeId, spec: OperationSpec[ArgumentT, ResultT], argument: ArgumentT) -> ResultT:
        """As ``Operations.ask``, for an idempotent operation that may wait long."""
        peer = None if node_id == self._node.node_id else self._node.membership.get(node_id)
        if peer is None or LONG_POLLS not in peer.features or self._tasks.cut_off:
            return await self._operations.ask(node_id, spec, argument)
        caller = self._callers.get(node_id) or self._new_caller(node_id)
        number = next(self._ids)
        ended = caller.waiting[number] = asyncio.get_running_loop().create_future()
        caller.unsent[number] = number, spec.code, Raw(spec.encode(argument))
        self._poll_soon(node_id, caller)
        try:
            result = await ended
        finally:
            is_abandoned = caller.waiting.pop(number, None) is not None
            if is_abandoned and caller.unsent.pop(number, None) is None:  # the peer has it, and must stop waiting
                caller.cancelled.append(number)
                self._poll_soon(node_id, caller)
        # A poll carries no exceptions, so an operation that has failed is repeated to get its own.
        return await self._operations.ask(node_id, spec, argument) if result is None else spec.decode(result)

    def _new_caller(self, node_id: NodeId) -> _Caller:
        members = self._node.membership
        self._callers = {peer: one for peer, one in self._callers.items() if one.polls or peer in members}
        return self._callers.setdefault(node_id, _Caller())

    def _poll_soon(self, node_id: NodeId, caller: _Caller) -> None:
        if not caller.is_poll_scheduled and self._callers.get(node_id) is caller:
            caller.is_poll_scheduled = True
            caller.polls += 1
            task = self._tasks.spawn(self._poll(node_id, caller), self._tasks.context)
            task.add_done_callback(lambda _: self._polled(node_id, caller, task))

    async def _poll(self, node_id: NodeId, caller: _Caller) -> None:
        request = PollRequest(caller.session, len(caller.waiting) > len(caller.unsent), cancel=caller.cancelled)
        request.start = [caller.unsent.pop(number) for number in list(islice(caller.unsent, MAX_BATCH))]
        caller.cancelled = []
        caller.is_poll_scheduled = False
        if caller.unsent:
            self._poll_soon(node_id, caller)
        response = await self._operations.ask(node_id, LONG_POLL, request)
        for number, result in [*response.results, *((number, None) for number in response.failed)]:
            ended = caller.waiting.pop(number, None)
            if ended is not None and not ended.done():
                ended.set_result(None if result is None else bytes(result))

    def _polled(self, node_id: NodeId, caller: _Caller, task: asyncio.Task[None]) -> None:
        caller.polls -= 1
        error = RuntimeNotStartedError(_STOPPED) if task.cancelled() else task.exception()
        if error is None:
            if caller.waiting and not caller.polls:
                self._poll_soon(node_id, caller)
            return
        if self._callers.get(node_id) is caller:
            del self._callers[node_id]
        waiting = caller.waiting
        caller.waiting = {}
        for ended in waiting.values():
            if not ended.done():  # each gets an exception of its own, since a shared one would collect all tracebacks
                is_stopped = isinstance(error, RuntimeNotStartedError)
                ended.set_exception(
                    RuntimeNotStartedError(_STOPPED) if is_stopped else UndeliverableException(str(error))
                )

    async def _serve(self, request: PollRequest) -> PollResponse:
        loop = asyncio.get_running_loop()
        session = self._sessions.get(request.session)
        if session is None and request.resumes:  # the operations that the caller awaits are gone
            raise UndeliverableException("the session has expired")
        session = session or self._sessions.setdefault(request.session, _Session())
        if session.expiry is not None:
            session.expiry.cancel()
        session.expiry = loop.call_later(EXPIRE_S, self._expire, request.session)
        session.wake()  # this poll replaces the earlier one
        for number in request.cancel:
            session.ended.pop(number, None)
            if number in session.running:
                session.running.pop(number).cancel()
        for number, code, argument in request.start:
            work = self._perform(session, number, code, bytes(argument))
            session.running[number] = self._tasks.spawn(work, self._tasks.context)
        if session.running and not session.ended:  # nothing to report yet
            session.poll = loop.create_future()
            timer = loop.call_later(RENEW_S, session.wake)
            await session.poll
            timer.cancel()
        return _take_ended(session)

    async def _perform(self, session: _Session, number: int, code: int, argument: bytes) -> None:
        try:
            result = await self._operations.services[code].perform("", argument)
        except Exception:  # noqa: BLE001 - the caller repeats it, and then gets the exception
            result = None
        if session.running.pop(number, None) is not None:
            session.ended[number] = result
            session.wake()

    def _expire(self, name: str) -> None:
        for task in self._sessions.pop(name).running.values():
            task.cancel()


def _take_ended(session: _Session) -> PollResponse:
    response = PollResponse()
    size_bytes = 0
    taken = list[int]()
    for number, result in session.ended.items():
        size_bytes += len(result or b"")
        if taken and size_bytes > MAX_RESULT_BYTES:
            break
        taken.append(number)
        if result is None:
            response.failed.append(number)
        else:
            response.results.append((number, Raw(result)))
    for number in taken:
        del session.ended[number]
    return response
