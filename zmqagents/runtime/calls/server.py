"""Incoming messages: calls, events and agent operations from other processes, and the outcomes of our own calls."""

from __future__ import annotations

import asyncio
import json
import logging
from dataclasses import dataclass
from functools import partial
from typing import Any

from autogen_core import AgentId, CancellationToken, MessageContext, UnknownPayload
from autogen_core.exceptions import MessageDroppedException
from msgspec.structs import replace

from zmqagents._tasks import raise_if_interrupted
from zmqagents.config import RuntimeConfig
from zmqagents.driver import Driver
from zmqagents.errors import SerializationError
from zmqagents.protocol.effects import CallFailure
from zmqagents.protocol.link.events import Receipt
from zmqagents.protocol.members.membership import Change, MemberChange
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.protocol.wire.records import IN_MEMORY, Record
from zmqagents.runtime.activations.migration import Handoff
from zmqagents.runtime.calls.streaming import PartTransmitter, RemotePartSender, StreamedResponse
from zmqagents.runtime.context import RunningHandler, set_deadline
from zmqagents.runtime.dispatch.causality import Causality
from zmqagents.runtime.events.delivery import EventDelivery
from zmqagents.runtime.flow_control import check_size, limit_bytes
from zmqagents.runtime.identities import agent_id
from zmqagents.runtime.limits.turns import RedirectedError, Turns, take_lineage
from zmqagents.runtime.operations import Operations
from zmqagents.runtime.registry import Registry
from zmqagents.runtime.serialization.exceptions import wire_text
from zmqagents.runtime.serialization.lookup import how_to_register
from zmqagents.runtime.tasks import STOPPED, Tasks

logger = logging.getLogger("zmqagents")

MAX_RETAINED_BYTES = 4_096  # larger payloads are dropped once decoded; for smaller ones that costs more than it saves


@dataclass(slots=True)
class _Served:
    """A call from another process."""

    token: CancellationToken
    deadline_s: float | None = None
    started: bool = False
    """Whether its handler has been called; before that, it can still be prevented."""
    task: asyncio.Task[Any] | None = None
    """While it runs."""
    cancelled: bool = False
    parts: RemotePartSender | None = None
    """Set if its caller wants the answer in parts."""

    def start(self, driver: Driver) -> None:
        """Called just before its handler. Raises _TooLateError or CancelledError if that must not run."""
        if self.cancelled:
            raise asyncio.CancelledError
        if self.deadline_s is not None and self.deadline_s <= driver.now_s:
            raise _TooLateError
        self.started = True


class _TooLateError(Exception):
    """The deadline passed before the handler was called."""


class RpcServer:
    """The ``Application`` of a driver."""

    def __init__(
        self,
        config: RuntimeConfig,
        driver: Driver,
        registry: Registry,
        events: EventDelivery,
        operations: Operations,
        tasks: Tasks,
        *,
        parts: PartTransmitter,
        turns: Turns,
    ) -> None:
        self._config = config
        self._driver = driver
        self._node = driver.node
        self._events = events
        self._operations = operations
        self._dispatcher = registry.dispatcher
        self._incoming = registry.incoming
        self._payloads = registry.payloads
        self._exceptions = registry.exceptions
        self._tasks = tasks
        self._turns = turns
        self._causality = Causality(driver)
        self._counts = registry.counts
        self._parts = parts
        self.handoff = Handoff(registry.catalog, driver, tasks, config.max_message_bytes)
        if config.idle_s is not None:
            self.handoff.retire_idle(config.idle_s)
        self._told_of_lost_states = False

    # -- Application -------------------------------------------------------------------------------------------

    def on_incoming(
        self, peer: NodeId, receipt: Receipt | None, frame: f.Request | f.Event | f.Agent | f.Cancel
    ) -> None:
        """See Application."""
        if type(frame) is f.Request:
            self._serve(peer, frame)
        elif type(frame) is f.Event:
            self._events.deliver(peer, receipt, frame)
        elif type(frame) is f.Cancel:
            self._cancel(peer, frame)
        else:
            self._operate(peer, frame)  # type: ignore[arg-type]  # it is an f.Agent

    def on_call_ended(self, token: Any, peer: NodeId, outcome: f.Reply | f.Error | CallFailure) -> None:
        """See Application. ``token`` is the future that the caller awaits."""
        del peer
        if not token.done():
            token.set_result(outcome)

    def on_part(self, token: Any, frame: f.AnswerPart) -> None:
        """See Application."""
        answer: StreamedResponse = token
        answer.inbox.add(frame)

    def on_parts_wanted(self, token: Any) -> None:
        """See Application."""
        served: _Served | None = token
        if served is not None and served.parts is not None:
            served.parts.changed.set()

    def on_serving_ended(self, tokens: list[Any]) -> None:
        """See Application. The handlers go on, as they may have other effects; only those of streams are stopped."""
        streams = [served for served in tokens if served is not None and served.parts is not None]
        for served in streams:
            self._stop(served)
        if len(tokens) > len(streams):
            logger.info("%d calls lost their caller; their handlers keep running", len(tokens) - len(streams))

    def on_events_abandoned(self, peer: NodeId, events: int) -> None:
        """See Application."""
        text = "%d events were unfinished at %s, which is gone: they are sent to their agents' next home"
        logger.warning(text, events, self._node.label(peer))

    def on_event_finished(self, event: f.Event) -> None:
        """See Application."""
        for key in event.recipients:
            self._events.storage.finished(event.token or "", key)

    def on_event_dead(self, event: f.Event, reason: str, may_wait: bool) -> None:  # noqa: FBT001
        """See Application."""
        self._events.storage.give_up(event, reason, may_wait=may_wait)

    def on_pack(self, key: AgentKey) -> None:
        """See Application."""
        self.handoff.pack(key)

    def on_evicted(self, key: AgentKey, to: NodeId | None, lost: str) -> None:
        """See Application."""
        if lost:
            place = "nowhere" if to is None else f"to {self._node.label(to)}"
            logger.error("the state of %s, which moved %s, is lost: %s", key, place, lost)
        self.handoff.drop(key)

    def on_member_changed(self, change: MemberChange) -> None:
        """See Application."""
        self._events.storage.member_changed(change)
        if change.change is not Change.UPDATED:
            record = change.record
            logger.info("%s (%s) %s", record.instance_id, record.node_id[:4].hex(), change.change.name.lower())
        if change.change is Change.DIED:
            self._warn_of_lost_states(change.record)

    def _warn_of_lost_states(self, record: Record) -> None:
        """A process was killed. What its agents kept in memory alone is gone; said once."""
        forgetful = [agent_type for agent_type, hosted in record.types.items() if hosted.store == IN_MEMORY]
        if forgetful and not self._told_of_lost_states:
            self._told_of_lost_states = True
            logger.warning(
                "%s was lost, and with it the state of its agents of type %s: set `state` to persist it",
                self._node.label(record.node_id),
                ", ".join(forgetful[:3]),
            )

    # -- calls -------------------------------------------------------------------------------------------------

    def _serve(self, peer: NodeId, request: f.Request) -> None:
        if request.timeout_ms == 0:
            self._refuse(peer, request.call_id, f.ErrorCode.DEADLINE, "")
            return
        try:
            message = self._payloads.decode(request.type_name, request.content_type, request.payload)
        except SerializationError as error:
            self._refuse(peer, request.call_id, f.ErrorCode.UNREADABLE, error)
            return
        if type(message) is UnknownPayload:
            text = (
                f"message type {request.type_name!r} as {request.content_type} is not known to the process that hosts"
                f" {request.agent}: in that process, {how_to_register(request.type_name, request.content_type)}"
            )
            self._refuse(peer, request.call_id, f.ErrorCode.UNREADABLE, text)
            return
        deadline_s = None if request.timeout_ms is None else self._driver.now_s + request.timeout_ms / 1_000
        served = _Served(CancellationToken(), deadline_s)
        serving = self._node.served.attach(peer, request.call_id, served)
        if serving is None:
            self._refuse(peer, request.call_id, f.ErrorCode.CANCELLED, "its caller is gone")
            return
        if serving.parts is not None:
            served.parts = RemotePartSender(self._parts, peer, request.call_id)
        if len(request.payload) > MAX_RETAINED_BYTES:
            request = replace(request, payload=b"")
        self._tasks.spawn_handler(self._handle(peer, request, message, served))

    def _refuse(self, peer: NodeId, call_id: int, code: f.ErrorCode, reason: object) -> None:
        """End a call whose handler was not started."""
        self._answer(peer, f.Error(call_id, code, "", wire_text(reason), b""))

    async def _handle(self, peer: NodeId, request: f.Request, message: Any, served: _Served) -> None:
        task = served.task = self._tasks.current()
        handler = RunningHandler(self._node.agents.chains, request.agent, request.chain, served.task, served.parts)
        try:
            if served.cancelled:
                raise asyncio.CancelledError
            sender: AgentId | None = agent_id(request.sender) if request.sender is not None else None
            context = MessageContext(sender, None, True, served.token, request.message_id)
            if request.chain is not None:
                handler.lineage = take_lineage(request, self._node.membership.get(peer))
            if not self._causality.enter(handler, request.cause):
                await self._causality.wait_for_causes(handler)
            if self._incoming is not None:
                message = await self._incoming.call(request.agent, message, context)
            if self._turns.limits:
                await self._turns.take(handler, message, context)
            handler.begin(self._counts, agent_type_of(request.agent), message, context)
            set_deadline(served.deadline_s)
            starting = partial(served.start, self._driver)
            response = await self._dispatcher.call(
                request.agent, message, context, request.context, starting, request.losses
            )
        except BaseException as error:  # noqa: BLE001 - whatever a handler raises ends its call, as in AutoGen
            handler.error = error
            self._answer(peer, self._failure(peer, request.call_id, error))
        else:
            self._answer(peer, self._reply(peer, request, response))
        finally:
            served.task = None
            handler.end()
            self._tasks.end(task)

    def _reply(self, peer: NodeId, request: f.Request, response: Any) -> f.Reply | f.Error:
        record = self._node.membership.get(peer)
        try:
            type_name, content_type, payload = self._payloads.encode(response, record.readable if record else {})
            check_size(payload, self._config.max_message_bytes, record)
        except BaseException as error:  # noqa: BLE001 - whatever is wrong with the answer, the call has to end
            raise_if_interrupted(error)
            text = f"the handler of {request.agent} returned a value that can't be sent: {error}"
            return f.Error(request.call_id, f.ErrorCode.UNSERIALIZABLE, "", wire_text(text), b"")
        return f.Reply(request.call_id, type_name, content_type, payload)

    def _failure(self, peer: NodeId, call_id: int, error: BaseException) -> f.Error:
        served: _Served | None = self._node.served.get(peer, call_id)
        if isinstance(error, RedirectedError) or (self._tasks.cut_off and served is not None and not served.started):
            return f.Error(call_id, f.ErrorCode.UNDELIVERABLE, "", "It is leaving the cluster.", b"")
        # The caller or the stop of this process has cancelled the handler, and not it itself.
        cut_off = self._tasks.cut_off or self._operations.background_tasks.cut_off
        if isinstance(error, STOPPED) and (cut_off or served is None or served.cancelled):
            return f.Error(call_id, f.ErrorCode.CANCELLED, "", wire_text(error), b"")
        if isinstance(error, _TooLateError):
            return f.Error(call_id, f.ErrorCode.DEADLINE, "", "", b"")
        if isinstance(error, MessageDroppedException):
            return f.Error(call_id, f.ErrorCode.DROPPED, "", wire_text(error), b"")
        limit = limit_bytes(self._config.max_message_bytes, self._node.membership.get(peer))
        return self._exceptions.encode(call_id, f.ErrorCode.RAISED, error, limit)

    def _answer(self, peer: NodeId, frame: f.Reply | f.Error) -> None:
        self._node.respond(peer, frame)
        self._driver.message_queued(urgent=True)

    def _cancel(self, peer: NodeId, frame: f.Cancel) -> None:
        """The caller has given up. Cancel the handler's token at once, and its task after ``cancel_grace_s``.

        A handler that has not been called yet never will be.
        """
        served: _Served | None = self._node.served.get(peer, frame.call_id)
        if served is None or served.cancelled:
            return
        if not served.started:
            self._answer(peer, f.Error(frame.call_id, f.ErrorCode.CANCELLED, "", "", b""))
        self._stop(served)

    def _stop(self, served: _Served) -> None:
        """Stop a handler: one that answers in parts at once, as nobody reads them."""
        served.cancelled = True
        task = served.task
        if task is not None and not served.started:
            task.cancel()
        elif task is not None and not task.done():
            grace_s = self._config.cancel_grace_s if served.parts is None else 0.0
            timer = asyncio.get_running_loop().call_later(grace_s, task.cancel)
            task.add_done_callback(lambda _: timer.cancel())
        if served.parts is not None:
            served.parts.leave()
        try:
            served.token.cancel()
        except BaseException as error:
            raise_if_interrupted(error)
            logger.exception("a callback of a cancellation token raised")

    # -- agent operations --------------------------------------------------------------------------------------

    def _operate(self, peer: NodeId, frame: f.Agent) -> None:
        if frame.operation == f.Operation.ADOPT:
            self.handoff.adopt(frame.agent, frame.payload)
            self._answer(peer, f.Reply(frame.call_id, "", "application/json", b""))
            return
        try:
            operation = f.Operation(frame.operation)
        except ValueError:
            reason = f"It does not know operation {frame.operation}."
            self._refuse(peer, frame.call_id, f.ErrorCode.UNDELIVERABLE, reason)
            return
        served = _Served(CancellationToken(), started=True)
        self._node.served.attach(peer, frame.call_id, served)
        tasks = self._operations.background_tasks if operation in self._operations.background else self._tasks
        served.task = tasks.spawn(self._run(peer, frame, operation), self._tasks.context)

    async def _run(self, peer: NodeId, frame: f.Agent, operation: f.Operation) -> None:
        try:
            result = await self._operations.perform(operation, frame.agent, frame.payload)
        except BaseException as error:  # noqa: BLE001 - whatever an agent raises ends the call
            self._answer(peer, self._failure(peer, frame.call_id, error))
            return
        try:
            payload = result if isinstance(result, bytes) else b"" if result is None else json.dumps(result).encode()
            check_size(payload, self._config.max_message_bytes, self._node.membership.get(peer))
        except BaseException as error:  # noqa: BLE001 - whatever an agent gives, it ends the call
            raise_if_interrupted(error)
            text = wire_text(f"what {frame.agent} gave can't be sent: {error}")
            self._answer(peer, f.Error(frame.call_id, f.ErrorCode.UNSERIALIZABLE, "", text, b""))
            return
        self._answer(peer, f.Reply(frame.call_id, "", "application/json", payload))
