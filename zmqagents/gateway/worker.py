"""One connected worker, as a member of the cluster."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from autogen_core import AgentId, BaseAgent, MessageContext, TopicId
from autogen_core.exceptions import UndeliverableException
from autogen_ext.runtimes.grpc.protos.agent_worker_pb2 import Message, RpcRequest, RpcResponse
from google.protobuf.message import DecodeError

from zmqagents._logging import Log
from zmqagents._tasks import cancel_and_wait, create_task, raise_if_interrupted, try_set_exception
from zmqagents.errors import (
    BackpressureError,
    CallTimeoutError,
    MessageTooLargeError,
    PeerLost,
    RemoteCallError,
    RuntimeNotStartedError,
)
from zmqagents.gateway import payloads, tracing
from zmqagents.gateway.access import refuse_users
from zmqagents.gateway.runtime import OpaquePayload, OpaqueRuntime
from zmqagents.gateway.send_queue import SendQueue

logger = Log("zmqagents.gateway")

CALL_BYTES = 4_096  # memory per call, besides its message
MAX_CALLING_BYTES = 256 << 20  # of a worker's pending calls; further ones are refused
MAX_WAITING_BYTES = 64 << 20  # queued for a worker, or of its unpublished events; beyond it, the worker isn't read
SEND_S = 30.0  # how long a call waits for capacity, as between members of a cluster
STOP_S = 5.0  # how long pending calls may take when the gateway stops
FLUSH_S = 3.0  # for each step of stopping: a worker's last events, their delivery, its last calls, and their responses
DRAIN_S = 0.5  # for the member of a disconnected worker; events that were not sent to the worker go elsewhere
DELIVERY_S = 5.0  # for that worker's events to be delivered
QUIET_S = 0.3  # after this long without a message, the worker has no more to send
EXPIRY_CHECK_S = 1.0  # between checks for calls that have timed out
INTERRUPTED = "the gateway was stopped: whether the handler ran is unknown"


class WorkerAgent(BaseAgent):
    """A proxy for one agent of a worker."""

    def __init__(self, worker: GrpcWorker) -> None:
        super().__init__("An agent in a gRPC worker of AutoGen")
        self._worker = worker

    async def on_message_impl(self, message: OpaquePayload, ctx: MessageContext) -> OpaquePayload | None:
        """Forward the message, and return the response to a call."""
        self._worker.check_access(self.id, ctx.topic_id)
        if ctx.topic_id is None:
            return await self._worker.call(self.id, message, ctx.sender)
        await self._worker.send_event(message, ctx.topic_id, ctx)
        return None


class _PendingCall(NamedTuple):
    """A call to the worker that awaits its response."""

    agent: AgentId
    response: asyncio.Future[OpaquePayload]
    since_s: float


class GrpcWorker:
    """Passes messages between a worker and its member of the cluster."""

    def __init__(
        self,
        name: str,
        runtime: OpaqueRuntime,
        queue: SendQueue,
        *,
        max_message_bytes: int,
        answer_timeout_s: float,
        accepts_errors: bool,
        has_login: bool,
        hosts: Mapping[str, GrpcWorker],
    ) -> None:
        """Connect a worker's queue to its member. ``accepts_errors`` is False if an error would disconnect the worker.

        ``hosts`` are the workers of this gateway by the agent types that they have registered.
        """
        self.name = name
        self.runtime = runtime
        self.has_login = has_login
        self._send_queue = queue
        self._max_message_bytes = max_message_bytes
        self._answer_timeout_s = answer_timeout_s
        self._accepts_errors = accepts_errors
        self._hosts = hosts
        self._numbers = itertools.count(1)
        self._pending: dict[str, _PendingCall] = {}
        """Calls of the worker's agents, by the ids that we gave them, the oldest first."""
        self._calls: set[asyncio.Task[None]] = set()
        """Calls that the worker has made."""
        self._calling_bytes = 0
        self._received: Counter[str | None] = Counter()
        """The number of received messages of each kind."""
        self._is_leaving = self._is_gone = False
        self._events = SendQueue(self._publish)
        """Events that the worker publishes, one after the other, so that they stay in order."""
        self._publishing: asyncio.Task[None] | None = None
        self._late_events = 0

    def check_access(self, *ids: AgentId | TopicId | None) -> None:
        """Raise PermissionError unless the worker may reach these agents and topics."""
        if not self.has_login:
            refuse_users(*ids)

    # -- to the worker -----------------------------------------------------------------------------------------

    async def call(self, agent: AgentId, message: OpaquePayload, sender: AgentId | None) -> OpaquePayload:
        """Call one of the worker's agents and return its response.

        Raises RemoteCallError if the handler raised, or another error if the call ended without a response.
        """
        loop = asyncio.get_running_loop()
        request_id = str(next(self._numbers))
        request = payloads.request_to_worker(request_id, agent, message, sender)
        self._check_size(request)
        while self._send_queue.waiting_bytes >= MAX_WAITING_BYTES:  # another waiter may have refilled it
            try:
                await asyncio.wait_for(self._send_queue.below(MAX_WAITING_BYTES), SEND_S)
            except TimeoutError:
                text = f"{self.name} has had a full send queue for {SEND_S:g} s: the call was not sent"
                raise BackpressureError(text, peer=self.name) from None
        if self._is_gone:
            raise self._lost(agent)
        pending = self._pending[request_id] = _PendingCall(agent, loop.create_future(), loop.time())
        self._send_queue.put(request)
        try:
            return await pending.response
        finally:
            self._pending.pop(request_id, None)

    async def send_event(self, message: OpaquePayload, topic: TopicId, context: MessageContext) -> None:
        """Send an event and wait until it is sent. One copy serves all recipients, which the worker finds itself."""
        if message.sent is None:
            event = payloads.event_to_worker(message, topic, context.sender, context.message_id)
            self._check_size(event)
            message.sent = asyncio.get_running_loop().create_future()
            self._send_queue.put(event, message.sent)
        await asyncio.shield(message.sent)

    def _check_size(self, message: bytes) -> None:
        """Raise MessageTooLargeError for a message whose size would end the worker's connection."""
        if len(message) > self._max_message_bytes:
            raise MessageTooLargeError(len(message), self._max_message_bytes)

    # -- from the worker ---------------------------------------------------------------------------------------

    async def _receive(self, raw: bytes) -> None:
        """Handle a message; waits while the worker's queues are full. Raises DecodeError if it is malformed."""
        message = Message.FromString(raw)
        kind = message.WhichOneof("message")
        self._received[kind] += 1
        if kind == "response":
            self._on_response(message.response)
        elif kind == "request":
            with tracing.continuing(message.request.metadata):
                self._start_call(message.request)
            await self._send_queue.below(MAX_WAITING_BYTES)
        elif kind == "cloudEvent":
            self._events.put(raw)
            await self._events.below(MAX_WAITING_BYTES)

    def _on_response(self, response: RpcResponse) -> None:
        pending = self._pending.get(response.request_id)
        if pending is None or pending.response.done():  # its caller has given up
            return
        if response.error or not response.HasField("payload"):
            pending.response.set_exception(RemoteCallError("Exception", response.error, peer=self.name))
        else:
            pending.response.set_result(payloads.read_payload(response.payload))

    def _start_call(self, request: RpcRequest) -> None:
        # While the gateway stops, handlers that calls wait for may still call others.
        if not self.runtime.is_member or (self._is_leaving and not self._pending):
            self._refuse(request, UndeliverableException("the gateway was stopped before it had read the call"))
            return
        size_bytes = len(request.payload.data) + CALL_BYTES
        if self._calling_bytes + size_bytes > MAX_CALLING_BYTES and self._calls:
            self._refuse(request, BackpressureError(f"{len(self._calls):,} calls of this worker are still pending"))
            return
        self._calling_bytes += size_bytes
        task = create_task(self._call(request))
        self._calls.add(task)
        task.add_done_callback(partial(self._call_ended, size_bytes))

    def _call_ended(self, size_bytes: int, task: asyncio.Task[None]) -> None:
        self._calls.discard(task)
        self._calling_bytes -= size_bytes

    async def _call(self, request: RpcRequest) -> None:
        try:
            recipient = payloads.agent_id(request.target)
            sender = payloads.agent_id(request.source) if request.source.type else None
            self.check_access(recipient, sender)
            message = payloads.read_payload(request.payload)
            host = self._hosts.get(recipient.type)
            if host is not None and host.runtime.enter(recipient):  # skips the round trip through the cluster
                try:
                    result = await host.call(recipient, message, sender)
                finally:
                    host.runtime.left(recipient)
            else:
                result = await self.runtime.send_message(message, recipient, sender=sender)
            response = payloads.response_to_worker(request.request_id, result)
            self._check_size(response)
        except asyncio.CancelledError:
            if not self._is_gone:
                self._refuse(request, PeerLost(INTERRUPTED))
            raise
        except BaseException as error:  # noqa: BLE001 - a remote handler may raise anything
            raise_if_interrupted(error)
            is_interrupted = self._is_leaving and isinstance(error, RuntimeNotStartedError)
            self._refuse(request, PeerLost(INTERRUPTED) if is_interrupted else error)
        else:
            self._send_queue.put(response)

    def _refuse(self, request: RpcRequest, error: BaseException) -> None:
        if self._accepts_errors:
            self._send_queue.put(payloads.error_to_worker(request.request_id, error))
        else:
            target = f"{request.target.type}/{request.target.key}"
            logger.warning(
                "gateway-call-failed",
                "a call of %s to %s failed, and AutoGen's .NET runtime can't receive errors: %s: %s",
                self.name,
                target,
                type(error).__name__,
                error,
            )

    async def _publish(self, raw: bytes) -> None:
        if not self.runtime.is_member:  # the runtime would queue it for its next start
            self._late_events += 1
            return
        event = Message.FromString(raw).cloudEvent
        try:
            message, topic, sender = payloads.read_event(event)
            self.check_access(topic, sender)
            with tracing.continuing(payloads.attributes_of(event)):
                await self.runtime.publish_message(message, topic, sender=sender, message_id=event.id or None)
        except BaseException as error:  # noqa: BLE001 - the worker can't be notified
            raise_if_interrupted(error)
            logger.warning(
                "gateway-publish-failed",
                "an event of %s on topic %s/%s was not published: %s: %s",
                self.name,
                event.type,
                event.source,
                type(error).__name__,
                error,
            )

    # -- lifecycle ---------------------------------------------------------------------------------------------

    async def serve(self, messages: AsyncIterator[bytes], end: asyncio.Future[Any]) -> None:
        """Forward messages until the worker disconnects or can't be written to, or ``end`` is done.

        Raises DecodeError for a malformed message.
        """
        self._publishing = create_task(self._events.run())
        tasks = [create_task(work) for work in (self._read(messages), self._send_queue.run(), self._expire_calls())]
        try:
            await asyncio.wait({*tasks, end}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            outcomes = await cancel_and_wait(*tasks)
        if isinstance(outcomes[0], DecodeError):
            raise outcomes[0]

    async def _read(self, messages: AsyncIterator[bytes]) -> None:
        async for message in messages:
            await self._receive(message)

    async def _expire_calls(self) -> None:
        """End calls that the worker doesn't respond to: a handler returned None, or it can't read them."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(EXPIRY_CHECK_S)
            for pending in list(self._pending.values()):
                if pending.since_s + self._answer_timeout_s > loop.time():
                    break
                if not pending.response.done():
                    text = (
                        f"{pending.agent} in {self.name} did not respond within {self._answer_timeout_s:g} s. AutoGen's"
                        " gRPC workers send no response if a handler returns None, or if they can't read the message"
                    )
                    pending.response.set_exception(CallTimeoutError(text, peer=self.name))

    def _lost(self, agent: AgentId) -> PeerLost:
        text = (
            f"{self.name} disconnected while it was handling a call to {agent}: whether the handler ran is unknown."
            " Retry if the call is idempotent."
        )
        return PeerLost(text, peer=self.name)

    async def depart(self) -> None:
        """End all calls to and from a disconnected worker, publish its remaining events, and leave the cluster."""
        self._end_calls()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._events.below(1), DELIVERY_S)
        lost = self._late_events + len(self._events)
        if lost:
            text = "%d events of %s were lost: the gateway was stopped, or their subscribers were too slow"
            logger.warning("gateway-events-lost", text, lost, self.name)
        if self._publishing is not None:
            self._publishing.cancel()
        await self.runtime.leave(DRAIN_S, DELIVERY_S)

    def _end_calls(self) -> None:
        self._is_gone = True
        for pending in self._pending.values():
            try_set_exception(pending.response, self._lost(pending.agent))
        for call in self._calls:
            call.cancel()

    async def leave(self) -> None:
        """Leave the cluster once pending calls have ended, or after STOP_S, and notify the worker."""
        loop = asyncio.get_running_loop()
        self._is_leaving, until_s = True, loop.time() + STOP_S
        await self._wait_until_quiet("cloudEvent")  # what it has published by now would be lost
        while self._calls and loop.time() < until_s:
            await asyncio.wait(self._calls, timeout=until_s - loop.time())
        await self.runtime.leave(max(0.0, until_s - loop.time()), FLUSH_S)
        for call in self._calls:  # all have started: none arrived since it left
            call.cancel()
        await self._wait_until_quiet("request")  # what it has sent by now would never be answered
        with suppress(TimeoutError):
            await asyncio.wait_for(self._send_queue.below(1), FLUSH_S)

    async def _wait_until_quiet(self, kind: str) -> None:
        """Wait until the worker has sent no message of this kind for QUIET_S, or for at most FLUSH_S."""
        loop = asyncio.get_running_loop()
        until_s, received = loop.time() + FLUSH_S, -1
        while received != self._received[kind] and loop.time() < until_s:
            received = self._received[kind]
            await asyncio.sleep(QUIET_S)
