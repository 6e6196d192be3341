"""Shows messages from other processes to this process's intervention handlers (setting ``intervene_incoming``).

The messages for one agent pass one at a time, in order. Those for other agents don't wait for them: an approval may
take as long as a person does.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakValueDictionary

from autogen_core import AgentId, MessageContext
from autogen_core.exceptions import MessageDroppedException
from autogen_core.logging import MessageKind

from zmqagents._tasks import raise_if_interrupted
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.agents.interventions import DROPPED, Interventions
from zmqagents.runtime.identities import agent_id
from zmqagents.runtime.telemetry.event_log import EventLog

logger = logging.getLogger("zmqagents")

SHARED_S = 1.0  # how long a decision about an event serves further recipients: new agents get theirs a moment later

_UNDECIDED = object()


@dataclass
class _Decision:
    """What the handlers made of one event, for all its recipients in this process."""

    payload: object
    recipients: set[AgentKey] = field(default_factory=set)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    message: Any = _UNDECIDED


class IncomingInterventions:
    """Runs the handlers if ``enabled``; else it only warns, once, of a message that they miss."""

    def __init__(self, interventions: Interventions, log: EventLog, *, enabled: bool) -> None:
        self.enabled = enabled
        self._interventions = interventions
        self._log = log
        self._has_warned = False
        self._order: WeakValueDictionary[AgentKey, asyncio.Lock] = WeakValueDictionary()
        self._decisions: WeakValueDictionary[tuple[object, ...], _Decision] = WeakValueDictionary()

    async def call(self, key: AgentKey, message: Any, context: MessageContext) -> Any:
        """The message for the agent's handler. Raises what ``on_send`` raises, or MessageDroppedException."""
        if not self.enabled:
            return self._unseen("on_send", message)
        async with self._order.setdefault(key, asyncio.Lock()):
            changed = await self._interventions.on_send(message, context, agent_id(key))
        if changed is DROPPED:
            self._log.dropped(message, context.sender, agent_id(key), MessageKind.DIRECT)
            raise MessageDroppedException
        return changed

    async def response(self, message: Any, sender: AgentId, recipient: AgentId | None) -> Any:
        """The response for the caller. Raises what ``on_response`` raises, or MessageDroppedException."""
        if not self.enabled:
            return self._unseen("on_response", message)
        changed = await self._interventions.on_response(message, sender, recipient)
        if changed is DROPPED:
            self._log.dropped(message, sender, recipient, MessageKind.RESPOND)
            raise MessageDroppedException
        return changed

    async def event(self, key: AgentKey, message: Any, context: MessageContext, payload: object) -> Any:
        """The message for the agent's handler, or DROPPED. ``payload`` tells apart events that share a message id."""
        if not self.enabled:
            return self._unseen("on_publish", message)
        identity = context.message_id, context.topic_id, context.sender, type(message)
        decision = self._decisions.get(identity)
        if decision is None or key in decision.recipients or decision.payload != payload:
            decision = self._decisions[identity] = _Decision(payload)
        decision.recipients.add(key)
        async with self._order.setdefault(key, asyncio.Lock()), decision.lock:
            if decision.message is _UNDECIDED:
                decision.message = await self._decide(message, context)
                asyncio.get_running_loop().call_later(SHARED_S, lambda: decision)  # keeps it in ``_decisions``
        return decision.message

    async def _decide(self, message: Any, context: MessageContext) -> Any:
        try:
            changed = await self._interventions.on_publish(message, context)
        except BaseException as error:
            raise_if_interrupted(error)
            logger.exception("an incoming event was dropped: an intervention handler raised")
            return DROPPED
        if changed is DROPPED:
            self._log.dropped(message, context.sender, context.topic_id, MessageKind.PUBLISH)
        return changed

    def _unseen(self, method: str, message: Any) -> Any:
        if not self._has_warned and (handler := self._interventions.implementing(method)) is not None:
            self._has_warned = True
            logger.warning(
                "%s.%s did not see a %s from another process: by default, intervention handlers see only what this"
                " process sends. Set intervene_incoming=True to pass them incoming messages too, or"
                " intervene_incoming=False to silence this warning",
                type(handler).__name__,
                method,
                type(message).__name__,
            )
        return message
