"""Runs the handlers of events, and tells the node how each has ended (SPEC.md section 8.5)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from typing import Any, TypeAlias

from autogen_core import CancellationToken, MessageContext, TopicId
from msgspec import Struct
from msgspec.structs import replace

from zmqagents._text import abridged, check_text
from zmqagents.driver import Driver
from zmqagents.errors import SerializationError
from zmqagents.protocol.link.events import Receipt
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime.context import RunningHandler, set_deadline
from zmqagents.runtime.dispatch.causality import Causality, Stamped
from zmqagents.runtime.dispatch.interventions import DROPPED
from zmqagents.runtime.events.dead_letters import DeadLetters
from zmqagents.runtime.events.storage import EventStorage
from zmqagents.runtime.events.suspects import Suspects
from zmqagents.runtime.events.tokens import DURABLE, base_of, identity_of, new_token
from zmqagents.runtime.identities import agent_id
from zmqagents.runtime.limits.turns import RedirectedError, Turns
from zmqagents.runtime.registry import Registry
from zmqagents.runtime.serialization.registry import Accepts, PayloadRegistry
from zmqagents.runtime.tasks import STOPPED, Tasks

MAX_CACHED_TOPICS = 10_000

Opened: TypeAlias = tuple[Any, MessageContext, f.Context, Stamped, str | None]
"""An event's message, context, trace context, cause and stamp, and token."""


class _Delivery(Struct, gc=False):
    """One event for one agent."""

    peer: NodeId
    receipt: Receipt | None
    key: AgentKey
    frame: f.Event | None
    """None if it was published here, and never serialized."""
    rank: int
    movable: bool = True


class EventDelivery:
    """The event handlers of one started runtime."""

    def __init__(
        self,
        driver: Driver,
        registry: Registry,
        tasks: Tasks,
        turns: Turns,
        *,
        suspects: Suspects,
        storage: EventStorage,
        dead_letters: DeadLetters,
    ) -> None:
        self._driver = driver
        self._node = driver.node
        self._registry = registry
        self._dispatcher = registry.dispatcher
        self._incoming = registry.incoming
        self._inbox = registry.inbox
        self._tasks = tasks
        self._turns = turns
        self._suspects = suspects
        self.storage = storage
        self.dead_letters = dead_letters
        self._causality = Causality(driver)
        self._topics: dict[tuple[str, str], TopicId] = {}
        self._rank = 0
        self.own_running = 0
        """Handlers of this process's own events."""

    def deliver(self, peer: NodeId, receipt: Receipt | None, event: f.Event) -> None:
        """Start the handlers of an event that has come from the node."""
        opened = None
        if len(event.recipients) > 1:  # they share the message
            with suppress(ValueError):  # ``_handle`` finds that out for each of them
                opened = self._open(event)
        self._rank += 1
        for key in event.recipients:
            self.own_running += peer == self._node.node_id
            delivery = _Delivery(peer, receipt, key, event, self._rank)
            self._tasks.spawn_handler(self._handle(delivery, opened))

    def deliver_own(self, key: AgentKey, opened: Opened) -> None:
        """Start the handler of an event that was published here, and that the node has let in."""
        self.own_running += 1
        self._rank += 1
        started = copy_context()
        started.run(set_deadline, None)  # not that of the publisher: nobody waits for an event
        self._tasks.spawn(self._handle(_Delivery(self._node.node_id, None, key, None, self._rank), opened), started)

    async def _handle(self, delivery: _Delivery, opened: Opened | None) -> None:
        """An event is decoded here, not on arrival, so the garbage collector has few objects to scan in a burst."""
        key, frame, task = delivery.key, delivery.frame, self._tasks.current()
        handler = RunningHandler(self._node.agents.chains, key, None, task)
        leave_quarantine: Callable[[], None] | None = None
        is_done = True
        try:
            opened = opened or self._open(frame)  # type: ignore[arg-type]  # there is one or the other
            message, context, carrier, (cause, stamp), handler.token = opened
            if not self._causality.enter(handler, cause, stamp):
                await self._causality.wait_for_causes(handler)
            if self._incoming is not None and frame is not None and self._is_foreign(delivery, stamp):
                message = await self._incoming.event(key, message, context, frame.payload)
                if message is DROPPED:
                    return
            if self._turns.limits:
                await self._turns.take(handler, message, context, refusable=False, movable=delivery.movable)
            if self._suspects.waiting or (frame is not None and frame.crashes):
                leave_quarantine = await self._suspects.admit(key, delivery.peer, delivery.receipt, frame)
            identity = None
            if self._inbox is not None and self._inbox.is_needed(key):
                is_first = frame is None or not (frame.hops or frame.losses)
                identity = identity_of(handler.token, stamp, context, is_first=is_first)
            handler.begin(self._registry.counts, agent_id(key).type, message, context)
            handler.error = await self._dispatcher.event(key, message, context, carrier, identity)
            if handler.error is not None:
                await self._raised(delivery, opened, handler.error)
        except BaseException as error:  # noqa: BLE001 - nobody waits for an event: ``unhandled`` decides
            handler.error, is_done = error, False
            is_done = await self._failed(delivery, opened, error)
        finally:
            handler.end()
            if leave_quarantine is not None:
                leave_quarantine()
            self._ended(delivery, handler.token, is_done=is_done)
            self._tasks.end(task)

    def _is_foreign(self, delivery: _Delivery, stamp: f.Stamp | None) -> bool:
        """Whether it has come from another process, or from the store."""
        return delivery.peer != self._node.node_id or stamp is None

    def _ended(self, delivery: _Delivery, token: str | None, *, is_done: bool) -> None:
        self.own_running -= delivery.peer == self._node.node_id
        if is_done:
            self._node.event_done(delivery.peer, delivery.receipt, delivery.key)
            token = token if delivery.frame is None else delivery.frame.token
            if token is not None:
                self.storage.finished(token, delivery.key)
        if not self._driver.flush_scheduled:
            self._driver.schedule_flush()

    async def _raised(self, delivery: _Delivery, opened: Opened, error: BaseException) -> None:
        """A durable event becomes a dead letter, with a new token because the old one has a receipt."""
        if base_of(opened[-1] or "").endswith(DURABLE) and (frame := self._frame_of(delivery, opened)) is not None:
            await self._give_up(
                replace(frame, token=new_token() + DURABLE), f"its handler raised {abridged(repr(error), 300)}"
            )

    async def _failed(self, delivery: _Delivery, opened: Opened | None, error: BaseException) -> bool:
        """It was interrupted, is unreadable, or its state can't be saved. Returns whether that finishes it."""
        is_cut_off = isinstance(error, STOPPED) and self._tasks.cut_off
        if isinstance(error, STOPPED) and not is_cut_off:
            self._dispatcher.event_failed(delivery.key, opened and opened[0], error)
            return True
        frame = self._frame_of(delivery, opened)
        if is_cut_off or isinstance(error, RedirectedError):
            if frame is None or not self._node.agents.hand_back(delivery.peer, delivery.receipt, frame, delivery.rank):
                self._stays(delivery, frame, opened)
            return False
        if frame is not None:
            await self._give_up(frame, str(error))
        elif opened is not None:
            self.dead_letters.add_message(delivery.key, opened[0], opened[1], str(error))
        return True

    def _stays(self, delivery: _Delivery, frame: f.Event | None, opened: Opened | None) -> None:
        """This process is stopping, and the event has nowhere to go."""
        is_own = delivery.peer == self._node.node_id
        if not self._tasks.cut_off:
            self.own_running += is_own
            self._tasks.spawn(self._handle(replace(delivery, movable=False), opened))
            return
        self._node.event_cut_off(delivery.key)
        if not is_own and delivery.peer in self._node.membership:
            return  # its publisher has it
        reason = "its handler was cut off by stop()"
        if frame is not None:
            self.storage.give_up(frame, reason, may_wait=True)
        elif opened is not None:
            self.dead_letters.add_message(delivery.key, opened[0], opened[1], reason)

    async def _give_up(self, frame: f.Event, reason: str) -> None:
        """The event is not acknowledged before its dead letter is stored."""
        if writes := self.storage.give_up(frame, reason):
            await asyncio.wait(writes)

    def _frame_of(self, delivery: _Delivery, opened: Opened | None) -> f.Event | None:
        """The event for this recipient alone; None if it can't be serialized."""
        if delivery.frame is not None:
            return replace(delivery.frame, recipients=[delivery.key])
        home = self._node.membership.get(self._node.directory.home(delivery.key) or b"")
        with suppress(SerializationError):
            if opened is not None:
                return frame_of(opened, [delivery.key], self._registry.payloads, home.readable if home else {})
        return None

    def _open(self, event: f.Event) -> Opened:
        """What its handlers get. Raises ValueError for an invalid id, or as SerializationError."""
        name = event.topic_type, event.topic_source
        topic = self._topics.get(name) or self._new_topic(*name)
        sender = agent_id(event.sender) if event.sender is not None else None
        message = self._registry.payloads.decode(event.type_name, event.content_type, event.payload)
        context = MessageContext(sender, topic, False, CancellationToken(), event.message_id)
        return message, context, event.context, (event.cause, event.stamp), event.token

    def _new_topic(self, topic_type: str, source: str) -> TopicId:
        """A TopicId, cached because AutoGen's check of its type is slow. ValueError if AutoGen allows no such type."""
        if len(self._topics) >= MAX_CACHED_TOPICS:
            self._topics.clear()
        topic = self._topics[topic_type, source] = TopicId(topic_type, source)
        return topic


def frame_of(opened: Opened, keys: list[AgentKey], payloads: PayloadRegistry, accepts: Accepts) -> f.Event:
    """Serialize an event. Raises SerializationError."""
    message, context, carrier, stamped, token = opened
    topic: Any = context.topic_id
    sender = None if context.sender is None else check_text("the sender's agent id", str(context.sender))
    name, kind, payload = payloads.encode(message, accepts)
    head = topic.type, topic.source, context.message_id, sender
    return f.Event(*head, keys, name, kind, 0, carrier, bytes(payload), 0, *stamped, token)
