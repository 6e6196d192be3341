"""Intervention handlers: each may change a message, drop it, or raise (AutoGen's InterventionHandler).

A message passes the sender's handlers, then the receiver's. An event's recipients in one process share one decision,
unless they receive the event more than a second apart.

Incoming messages for an agent queue behind a pending decision, but messages from the agent's own process can overtake
them. The wait counts against a call's deadline, and an expired call does not run.
"""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Sequence
from typing import Any
from weakref import WeakValueDictionary

from autogen_core import AgentId, DefaultInterventionHandler, DropMessage, InterventionHandler, MessageContext
from autogen_core.exceptions import MessageDroppedException
from autogen_core.logging import MessageKind
from msgspec import Struct, field

from zmqagents._logging import Log
from zmqagents._tasks import raise_if_interrupted
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.dispatch.delivery import Delivery
from zmqagents.runtime.identities import agent_id
from zmqagents.runtime.telemetry.event_log import EventLog
from zmqagents.runtime.telemetry.tracing import Telemetry

DROPPED = object()
"""The result for a message that a handler has dropped."""


class Interventions:
    """The intervention handlers, in the order in which they were given."""

    def __init__(
        self,
        handlers: Sequence[InterventionHandler] | None,
        telemetry: Telemetry,
        log: EventLog,
        *,
        intervene_incoming: bool | None,
    ) -> None:
        self._handlers = tuple(handlers or ())
        self._telemetry = telemetry
        self.incoming = IncomingInterventions(self, log, enabled=intervene_incoming)

    def __bool__(self) -> bool:
        return bool(self._handlers)

    def implementing(self, method: str) -> InterventionHandler | None:
        """Return the first handler that overrides this pass-through method of AutoGen's default handler."""
        default = getattr(DefaultInterventionHandler, method)
        return next(
            (handler for handler in self._handlers if getattr(type(handler), method, default) is not default), None
        )

    async def on_send(self, message: Any, context: MessageContext, recipient: AgentId) -> Any:
        """Return the message to send, or DROPPED; raises what a handler raises."""
        return await self._run("on_send", message, message_context=context, recipient=recipient)

    async def on_publish(self, message: Any, context: MessageContext) -> Any:
        """Return the message to publish, or DROPPED; raises what a handler raises."""
        return await self._run("on_publish", message, message_context=context)

    async def on_response(self, message: Any, sender: AgentId, recipient: AgentId | None) -> Any:
        """Return the response to give, or DROPPED; raises what a handler raises."""
        return await self._run("on_response", message, sender=sender, recipient=recipient)

    async def _run(self, name: str, message: Any, **arguments: Any) -> Any:
        original = message  # each handler sees it, and the last one wins, as in AutoGen's own runtime
        for handler in self._handlers:
            with self._telemetry.intercepting(handler):
                result = await getattr(handler, name)(original, **arguments)
            if result is DropMessage or isinstance(result, DropMessage):
                return DROPPED
            if result is None and original is not None:
                warnings.warn(
                    f"Intervention handler {name} returned None. This might be unintentional. "
                    "Consider returning the original message or DropMessage explicitly.",
                    RuntimeWarning,
                    stacklevel=2,
                )
                continue
            message = result
        return message


logger = Log()

SHARED_S = 1.0  # how long a decision about an event serves further recipients: new agents get theirs a moment later

_UNDECIDED = object()


class _Decision(Struct, weakref=True):
    """The handlers' decision on one event, for all its recipients in this process."""

    payload: object
    recipients: set[AgentKey] = field(default_factory=set)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    message: Any = _UNDECIDED


class IncomingInterventions:
    """Shows messages from other processes to the handlers, if ``enabled``; if that is None, it warns once instead.

    The messages for one agent pass one at a time, in order. Those for other agents don't wait for them: an approval may
    take as long as a person does.
    """

    def __init__(self, interventions: Interventions, log: EventLog, *, enabled: bool | None) -> None:
        self.enabled = bool(enabled)
        self._interventions = interventions
        self._log = log
        self._has_warned = enabled is not None
        self._order: WeakValueDictionary[AgentKey, asyncio.Lock] = WeakValueDictionary()
        self._decisions: WeakValueDictionary[tuple[object, ...], _Decision] = WeakValueDictionary()

    async def intercept(self, key: AgentKey, delivery: Delivery) -> Any:
        """Return the message for the agent's handler. Raises what ``on_send`` raises, or MessageDroppedException."""
        message = delivery.message
        context = delivery.context
        if not self.enabled:
            return self._unseen("on_send" if context.is_rpc else "on_publish", message)
        if not context.is_rpc:
            return await self._event(key, message, context, delivery.payload)
        async with self._order.setdefault(key, asyncio.Lock()):
            changed = await self._interventions.on_send(message, context, agent_id(key))
        if changed is DROPPED:
            self._log.dropped(message, context.sender, agent_id(key), MessageKind.DIRECT)
            raise MessageDroppedException
        return changed

    async def response(self, message: Any, sender: AgentId, recipient: AgentId | None) -> Any:
        """Return the response for the caller. Raises what ``on_response`` raises, or MessageDroppedException."""
        if not self.enabled:
            return self._unseen("on_response", message)
        changed = await self._interventions.on_response(message, sender, recipient)
        if changed is DROPPED:
            self._log.dropped(message, sender, recipient, MessageKind.RESPOND)
            raise MessageDroppedException
        return changed

    async def _event(self, key: AgentKey, message: Any, context: MessageContext, payload: object) -> Any:
        """Intercept an event once for all its recipients. ``payload`` distinguishes events that share a message id."""
        identity = context.message_id, context.topic_id, context.sender, type(message)
        decision = self._decisions.get(identity)
        if decision is None or key in decision.recipients or decision.payload != payload:
            decision = self._decisions[identity] = _Decision(payload)
        decision.recipients.add(key)
        async with self._order.setdefault(key, asyncio.Lock()), decision.lock:
            if decision.message is _UNDECIDED:
                decision.message = await self._decide(message, context)
                asyncio.get_running_loop().call_later(SHARED_S, lambda: decision)  # keeps it in ``_decisions``
        if decision.message is DROPPED:
            raise MessageDroppedException
        return decision.message

    async def _decide(self, message: Any, context: MessageContext) -> Any:
        try:
            changed = await self._interventions.on_publish(message, context)
        except BaseException as error:
            raise_if_interrupted(error)
            logger.exception("intervention-failed", "an incoming event was dropped: an intervention handler raised")
            return DROPPED
        if changed is DROPPED:
            self._log.dropped(message, context.sender, context.topic_id, MessageKind.PUBLISH)
        return changed

    def _unseen(self, method: str, message: Any) -> Any:
        if not self._has_warned and (handler := self._interventions.implementing(method)) is not None:
            self._has_warned = True
            logger.warning(
                "intervention-bypassed",
                "%s.%s did not see a %s from another process: by default, intervention handlers see only what this"
                " process sends. Set intervene_incoming=True to pass them incoming messages too, or"
                " intervene_incoming=False to silence this warning",
                type(handler).__name__,
                method,
                type(message).__name__,
            )
        return message
