"""Publishing events, and delivering those that come in (SPEC.md section 8.5)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, TypeAlias

from autogen_core import AgentId, CancellationToken, MessageContext, TopicId
from msgspec.structs import replace

from zmqagents._text import check_text
from zmqagents.config import RuntimeConfig
from zmqagents.driver import Driver
from zmqagents.errors import MessageTooLargeError
from zmqagents.protocol.agents.locations import NOWHERE
from zmqagents.protocol.link.events import Receipt
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime.agents.context import RunningHandler, set_deadline
from zmqagents.runtime.agents.dead_letters import DeadLetters
from zmqagents.runtime.agents.interventions import DROPPED
from zmqagents.runtime.agents.registry import Registry
from zmqagents.runtime.agents.tasks import STOPPED, Tasks
from zmqagents.runtime.agents.turns import Turns
from zmqagents.runtime.identities import agent_id, agent_key, check_topic
from zmqagents.runtime.messaging.causality import Causality, Stamped
from zmqagents.runtime.messaging.event_queues import EventQueues
from zmqagents.runtime.messaging.flow_control import Kind, SendQueues
from zmqagents.runtime.messaging.operations import Operations
from zmqagents.runtime.messaging.recipients import Readers, RecipientFinder, Recipients

logger = logging.getLogger("zmqagents")

BURST = 256  # events that leave together; then other tasks get their turn
MAX_CACHED_TOPICS = 10_000
MAX_RUNNING = 16_384  # handlers of this process's own events; beyond it, its publishers wait

_Opened: TypeAlias = tuple[Any, MessageContext, f.Context, Stamped]
"""The message of an event, and what its handlers are told beside it."""


class PubSub:
    """Publishes events, and delivers incoming ones to their handlers."""

    def __init__(
        self,
        config: RuntimeConfig,
        driver: Driver,
        registry: Registry,
        operations: Operations,
        tasks: Tasks,
        refresh_record: Callable[[], None],
        *,
        queues: SendQueues,
        turns: Turns,
    ) -> None:
        self._driver = driver
        self._node = driver.node
        self._recipients = RecipientFinder(config, driver.node, registry, operations)
        self._dispatcher = registry.dispatcher
        self._incoming = registry.incoming
        self._payloads = registry.payloads
        self._telemetry = registry.telemetry
        self.dead_letters = DeadLetters(registry.on_dead_letter, registry.counts)
        self._tasks = tasks
        self._turns = turns
        self._causality = Causality(driver)
        self._counts = registry.counts
        self._refresh_record = refresh_record
        self._burst = 0
        self._own_running = 0
        self._queues = queues
        self._event_queues = EventQueues(driver.node, queues, self._deliver)
        self._own_in_turn = Kind(lambda _: self._own_running < MAX_RUNNING, _start_in_turn)
        self._topics: dict[tuple[str, str], TopicId] = {}

    # -- publishing --------------------------------------------------------------------------------------------

    async def publish(
        self, message: Any, topic: TopicId, sender: AgentId | None, token: CancellationToken | None, message_id: str
    ) -> None:
        """Send an event to all subscribed agents except its sender; returns when it is on its way.

        Raises SerializationError or MessageTooLargeError before anything is sent, and BackpressureError if a
        receiver accepts no more.
        """
        self._refresh_record()
        recipients = self._recipients.known(topic, sender) or await self._find(topic, sender)
        if not recipients.keys:
            self.dead_letters.add_unheard(topic, message_id, type(message).__name__)
        for key, reason in recipients.dead:
            self.dead_letters.add(key, str(topic), message_id, type(message).__name__, reason)
        here = recipients.here
        stamped = self._causality.stamp(sender, recipients.audience)
        readers = self._recipients.readers(recipients, message)
        events = self._events(message, topic, sender, message_id, readers, stamped)
        if here:
            await self._publish_here(
                here, message, MessageContext(sender, topic, False, token or CancellationToken(), message_id), stamped
            )
        if not events:
            return
        # Receivers with room come first, so that a stuck one does not delay the others.
        late: list[tuple[NodeId, f.Event]] = []
        if self._queues.is_empty:
            events = self._node.publish(events)
        for node_id, event in events:
            if self._event_queues.must_wait(node_id, event):
                late.append((node_id, event))
            else:
                self._node.deliver(event, self._driver.now_s)
        if self._node.effects:
            self._driver.perform()
        if not self._driver.flush_scheduled:
            self._driver.schedule_flush()
        if late:
            with self._causality.sending():
                await self._event_queues.send_in_turn(late)
        self._burst += 1
        if self._burst >= BURST:
            self._burst = 0
            self._driver.send()
            await asyncio.sleep(0)

    async def _find(self, topic: TopicId, sender: AgentId | None) -> Recipients:
        with self._causality.sending():  # custom subscriptions may take a call to their owners
            return await self._recipients.find(topic, sender)

    async def _publish_here(
        self, keys: list[AgentKey], message: Any, context: MessageContext, stamped: Stamped
    ) -> None:
        """Returns when the handlers of these agents of this process are about to run."""
        carrier = self._telemetry.carrier_here() if self._telemetry.enabled else None
        if self._queues.must_wait(self._node.node_id, self._own_in_turn):
            start = partial(copy_context().run, self._start_here, keys, (message, context, carrier, stamped))
            started = asyncio.get_running_loop().create_future()
            self._queues.wait(self._node.node_id, self._own_in_turn, start, started)
            with self._causality.sending():
                await started
        else:
            self._start_here(keys, (message, context, carrier, stamped))

    def _start_here(self, keys: list[AgentKey], opened: _Opened) -> None:
        own = self._node.node_id
        for key in self._still_here(keys, opened):
            self._own_running += 1
            started = copy_context()
            started.run(set_deadline, None)  # not that of the publisher: nobody waits for an event
            self._tasks.spawn(self._handle(own, None, key, opened), started)

    def _still_here(self, keys: list[AgentKey], opened: _Opened) -> Iterator[AgentKey]:
        """The agents that can take the event now; the node delivers it to those that are about to move."""
        for key in keys:
            if self._node.agents.enter_event(key, self._driver.now_s):
                yield key
            else:
                own = self._node.node_id
                message, context, _, stamped = opened
                topic: Any = context.topic_id
                readers = self._recipients.grouped([(own, [key])], message)
                [(_, event)] = self._events(message, topic, context.sender, context.message_id, readers, stamped)
                self._node.deliver(event, self._driver.now_s)
                self._driver.perform()

    async def _handle(self, peer: NodeId, receipt: Receipt | None, key: AgentKey, event: f.Event | _Opened) -> None:
        """Let one agent handle one event, and tell the node that it has, or that the handler was interrupted.

        An event is decoded here, not on arrival, so that the garbage collector has few objects to scan in a burst.
        """
        if isinstance(event, f.Event):
            try:
                opened = self._open(event)
            except ValueError as error:
                self.dead_letters.add_event(replace(event, recipients=[key]), str(error))
                self._own_running -= peer == self._node.node_id
                self._node.event_done(peer, receipt, key)
                self._driver.schedule_flush()
                return
        else:
            opened = event
        message, context, carrier, (cause, stamp) = opened
        handler = RunningHandler(self._node.agents.chains, key, None, self._tasks.current())
        cut_off = False
        try:
            if not self._causality.enter(handler, cause, stamp):
                await self._causality.wait_for_causes(handler)
            if self._incoming is not None and peer != self._node.node_id:
                payload = event.payload if isinstance(event, f.Event) else None
                message = await self._incoming.event(key, message, context, payload)
                if message is DROPPED:
                    return
            if self._turns.limits:
                await self._turns.take(handler, message, context, refusable=False, movable=False)
            handler.begin(self._counts, agent_id(key).type, message, context)
            handler.error = await self._dispatcher.event(key, message, context, carrier)
        except BaseException as error:  # noqa: BLE001 - nobody waits for an event: ``unhandled`` decides
            handler.error = error
            cut_off = self._failed(peer, key, opened, error)
        finally:
            handler.end()
            self._own_running -= peer == self._node.node_id
            if cut_off:
                self._node.event_cut_off(key)
            else:
                self._node.event_done(peer, receipt, key)
            if not self._driver.flush_scheduled:
                self._driver.schedule_flush()

    def _failed(self, peer: NodeId, key: AgentKey, opened: _Opened, error: BaseException) -> bool:
        """A handler was cancelled, or its state could not be persisted. Returns whether ``stop`` has cut it off."""
        message, context, _, _ = opened
        is_stopped = isinstance(error, STOPPED)
        cut_off = is_stopped and self._tasks.cut_off
        if cut_off and peer != self._node.node_id and self._node.membership.get(peer) is not None:
            return True  # its publisher has it
        if cut_off or not is_stopped:
            reason = "its handler was cut off by stop()" if cut_off else str(error)
            self.dead_letters.add(key, str(context.topic_id), context.message_id, type(message).__name__, reason)
        else:
            self._dispatcher.event_failed(key, message, error)
        return cut_off

    async def recipients(self, topic: TopicId) -> list[AgentKey]:
        """The agents that an event on this topic would reach now."""
        check_topic(topic)
        self._refresh_record()
        found = await self._recipients.find(topic, None)
        return [*found.here, *(key for node_id, keys in found.elsewhere if node_id != NOWHERE for key in keys)]

    def _events(
        self,
        message: Any,
        topic: TopicId,
        sender: AgentId | None,
        message_id: str,
        readers: list[Readers],
        stamped: Stamped,
    ) -> list[tuple[NodeId, f.Event]]:
        """One event for each place. It is serialized once for all that read it alike."""
        if not readers:
            return []
        sender_key = check_text("the sender's agent id", agent_key(sender)) if sender is not None else None
        carrier = self._telemetry.carrier() if self._telemetry.enabled else None
        events: list[tuple[NodeId, f.Event]] = []
        topic_type, source = topic.type, topic.source
        cause, stamp = stamped
        for accepts, limit, places in readers:
            name, kind, payload = self._payloads.encode(message, accepts)
            if len(payload) > limit:
                raise MessageTooLargeError(len(payload), limit)
            for node_id, keys in places:
                event = f.Event(
                    topic_type, source, message_id, sender_key, keys, name, kind, 0, carrier, payload, 0, cause, stamp
                )
                events.append((node_id, event))
        return events

    def _deliver(self, event: f.Event) -> None:
        self._node.deliver(event, self._driver.now_s)
        if self._node.effects:
            self._driver.perform()
        else:
            self._driver.schedule_flush()

    # -- delivering what came in -------------------------------------------------------------------------------

    def deliver(self, peer: NodeId, receipt: Receipt | None, event: f.Event) -> None:
        """Start the handlers of an event for agents in this process."""
        opened: f.Event | _Opened = event
        is_intervened = self._incoming is not None and self._incoming.enabled  # that needs the frame
        if len(event.recipients) > 1 and not is_intervened:  # they share the message
            with suppress(ValueError):  # ``_handle`` finds that out for each of them
                opened = self._open(event)
        for key in event.recipients:
            self._own_running += peer == self._node.node_id
            self._tasks.spawn(self._handle(peer, receipt, key, opened), self._tasks.context)

    def _open(self, event: f.Event) -> _Opened:
        """What its handlers get. Raises ValueError for an invalid id, or as SerializationError."""
        name = event.topic_type, event.topic_source
        topic = self._topics.get(name) or self._new_topic(*name)
        sender = agent_id(event.sender) if event.sender is not None else None
        message = self._payloads.decode(event.type_name, event.content_type, event.payload)
        context = MessageContext(sender, topic, False, CancellationToken(), event.message_id)
        return message, context, event.context, (event.cause, event.stamp)

    def _new_topic(self, topic_type: str, source: str) -> TopicId:
        """A TopicId, kept because AutoGen's check of its type is slow. ValueError if AutoGen allows no such type."""
        if len(self._topics) >= MAX_CACHED_TOPICS:
            self._topics.clear()
        topic = self._topics[topic_type, source] = TopicId(topic_type, source)
        return topic


def _start_in_turn(_node_id: NodeId, start: Callable[[], None], started: asyncio.Future[None]) -> None:
    start()
    started.set_result(None)
