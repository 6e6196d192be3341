"""What each call and event of a runtime goes through on its way out: arguments, logs, traces, and its turn."""

from __future__ import annotations

import asyncio
from typing import Any

from autogen_core import AgentId, CancellationToken, TopicId
from autogen_core.logging import DeliveryStage, MessageKind

from zmqagents.protocol.members.placement import Policy
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime import validation as arguments
from zmqagents.runtime.agents.context import current_chain
from zmqagents.runtime.agents.deadlines import current_deadline_s
from zmqagents.runtime.agents.registry import Registry
from zmqagents.runtime.identities import MessageIds, agent_key, check_topic, type_of
from zmqagents.runtime.in_turn import InTurn
from zmqagents.runtime.lifecycle import Lifecycle
from zmqagents.runtime.messaging.rpc_client import Call
from zmqagents.runtime.messaging.streaming import Inbox
from zmqagents.runtime.services import Services


class Sender:
    """Sends at once if the runtime has joined and nothing waits before; else in turn."""

    def __init__(self, lifecycle: Lifecycle, registry: Registry) -> None:
        self._lifecycle = lifecycle
        self._registry = registry
        self._startup_queue = lifecycle.startup_queue
        self._intervened = bool(registry.interventions)
        self._in_turn = InTurn(lifecycle, registry)
        self._message_ids = MessageIds()
        self._under_way = 0

    @property
    def busy(self) -> bool:
        """Whether a call or an event is under way."""
        return self._under_way > 0

    async def call(  # noqa: PLR0917 - an object for each call would only cost time
        self,
        message: Any,
        recipient: AgentId,
        sender: AgentId | None,
        cancellation_token: CancellationToken | None,
        message_id: str | None,
        timeout_s: float | None,
        inbox: Inbox | None = None,
    ) -> Any:
        """Call an agent, and return its answer. ``inbox`` takes the parts before it."""
        arguments.check_message(sender, cancellation_token, message_id)
        log, telemetry = self._registry.log, self._registry.telemetry
        now_s = asyncio.get_running_loop().time()
        deadline_s = current_deadline_s(timeout_s, self._lifecycle.config.call_timeout_s, now_s)
        identity, key, chain = message_id or self._message_ids.next(), agent_key(recipient), current_chain()
        call = Call(recipient, key, message, sender, cancellation_token, identity, deadline_s, now_s, chain)
        call.inbox = inbox
        logged = log.enabled()
        if logged:
            log.message(message, sender, recipient, MessageKind.DIRECT, DeliveryStage.SEND)
        running = self._direct()
        work = running.client.call(call) if running is not None else self._in_turn.call(call)
        self._under_way += 1
        try:
            if telemetry.enabled:
                is_here = self._is_here(call.key)
                if running is None or is_here:
                    span = telemetry.calling(recipient, message, is_here=is_here)
                else:
                    span, call.carrier = telemetry.waiting(recipient, message)
                with span:
                    answer = await work
            else:
                answer = await work
        finally:
            self._ended()
        if logged:
            log.message(answer, recipient, sender, MessageKind.RESPOND, DeliveryStage.DELIVER)
        if telemetry.acknowledges:
            with telemetry.answered(sender):
                return answer
        return answer

    async def publish(
        self,
        message: Any,
        topic: TopicId,
        sender: AgentId | None,
        cancellation_token: CancellationToken | None,
        message_id: str | None,
    ) -> None:
        """Publish an event; returns when it is on its way."""
        check_topic(topic)
        arguments.check_message(sender, cancellation_token, message_id)
        log, telemetry, published = self._registry.log, self._registry.telemetry, self._registry.counts.published
        if log.enabled():
            log.message(message, sender, topic, MessageKind.PUBLISH, DeliveryStage.SEND)
        published[None if sender is None else type_of(sender), topic.type, type(message), False].begun += 1
        running = self._direct()
        publish = running.pubsub.publish if running is not None else self._in_turn.publish
        work = publish(message, topic, sender, cancellation_token, message_id or self._message_ids.next())
        self._under_way += 1
        try:
            if telemetry.enabled:
                with telemetry.publishing(topic, message):
                    await work
            else:
                await work
        finally:
            self._ended()

    def _is_here(self, key: AgentKey) -> bool:
        """Whether an agent of this process will handle a call, as far as that is known before."""
        running = self._lifecycle.joined
        if running is None:
            return False
        running.refresh_record()
        node = running.node
        known = node.agents.known(key)
        if known is not None:
            return known == node.node_id
        policy = node.directory.policy(agent_type_of(key))
        if isinstance(policy, Policy) and not policy.keyed:  # each call is placed anew
            return node.agents.is_active(key)
        return node.agents.locations.target(key) == node.node_id

    def _direct(self) -> Services | None:
        """The running parts if a message can be sent at once; None if it has to wait."""
        self._lifecycle.check_caller()
        return None if self._intervened or self._startup_queue.busy else self._lifecycle.joined

    def _ended(self) -> None:
        self._under_way -= 1
        if not self._under_way:
            self._lifecycle.changed()
