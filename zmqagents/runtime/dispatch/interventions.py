"""Intervention handlers: each may change a message, drop it, or raise (AutoGen's InterventionHandler).

A message passes the sender's handlers, and is marked with the identities of their classes. The receiver shows it to its
own handlers of other classes, so a handler that every process has sees each message once. A response needs no mark,
since the record of its host names the same classes. Members trust each other, so neither is protected.

The receiver decides once the message has its lock and slot. Until then it may pass the message to another host, which
would have to decide again: a call is sent anew by its caller, and a job is read from the store. The decision on a job,
a reminder or an event stays with it for further attempts; see ``Delivery.keep_decision``. With ``intervene_incoming``
True, the mark is ignored, and the receiver decides on arrival.

An event's recipients in one process share one decision, unless they receive the event more than a second apart.

Incoming messages for an agent queue behind a pending decision, but those that need none can overtake them. The wait
counts against a call's deadline, and an expired call does not run.
"""

from __future__ import annotations

import asyncio
import math
import warnings
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeAlias
from urllib.parse import quote
from weakref import WeakKeyDictionary, WeakValueDictionary

from autogen_core import AgentId, DropMessage, InterventionHandler, MessageContext
from autogen_core.exceptions import MessageDroppedException
from autogen_core.logging import MessageKind
from msgspec import Struct, field

from zmqagents._logging import Log
from zmqagents._platform import environment
from zmqagents._tasks import raise_if_interrupted
from zmqagents.errors import MessageTooLargeError, SerializationError
from zmqagents.protocol.causality.ancestry import fingerprint
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.protocol.wire.records import Record
from zmqagents.runtime.context import seen_in
from zmqagents.runtime.dispatch.delivery import Delivery
from zmqagents.runtime.dispatch.ordering import AgentQueues
from zmqagents.runtime.identities import agent_id
from zmqagents.runtime.serialization.exceptions import qualified_names
from zmqagents.runtime.serialization.names import is_current
from zmqagents.runtime.telemetry.event_log import EventLog
from zmqagents.runtime.telemetry.tracing import Telemetry

DROPPED = object()
"""The result for a message that a handler has dropped."""

INTERVENES = "intervenes:"  # a feature of a member's record, followed by the identity of a handler's class

Handlers: TypeAlias = Sequence[InterventionHandler]
Interception: TypeAlias = Callable[[], Awaitable[None]]
"""Replaces a delivery's message with the handlers' result. Raises what ``on_send`` does, or MessageDroppedException."""


_tokens: WeakKeyDictionary[type, str] = WeakKeyDictionary()


def identity_of_class(cls: type) -> str:
    """Return the name under which a handler's class is imported, which is the same in every process of a program.

    A class that can't be imported, such as a function's or a notebook's, may share its name with a different one. It
    gets a random suffix, since a guard that is skipped is worse than one that runs twice.
    """
    name = qualified_names(cls)[-1]
    if is_current(cls) and not name.startswith(("__main__.", "__mp_main__.", "<stdin>.")):
        return quote(name)
    return f"{quote(name)}:{_tokens.setdefault(cls, environment.current.token_hex(8))}"


def name_in(identity: str) -> str:
    """Return the identity of a handler's class without any random suffix."""
    return identity.partition(":")[0]


class Interventions:
    """The intervention handlers, in the order in which they were given.

    Each hook runs them all, or those in its argument ``only``.
    """

    def __init__(
        self,
        handlers: Handlers | None,
        telemetry: Telemetry,
        log: EventLog,
        *,
        intervene_incoming: bool | None,
    ) -> None:
        self.handlers = tuple(handlers or ())
        self.identities = tuple(identity_of_class(type(handler)) for handler in self.handlers)
        """The identity of each handler's class, for the mark of the messages that they have seen."""
        self.features = frozenset(INTERVENES + identity for identity in self.identities)
        """The features that tell callers which classes see the responses of this process."""
        self._telemetry = telemetry
        self.incoming = IncomingInterventions(self, log, setting=intervene_incoming)

    def __bool__(self) -> bool:
        return bool(self.handlers)

    def on_send(
        self, message: Any, context: MessageContext, recipient: AgentId, only: Handlers | None = None
    ) -> Awaitable[Any]:
        """Return the message to send, or DROPPED; raises what a handler raises."""
        return self._run("on_send", message, only, {"message_context": context, "recipient": recipient})

    def on_publish(self, message: Any, context: MessageContext, only: Handlers | None = None) -> Awaitable[Any]:
        """Return the message to publish, or DROPPED; raises what a handler raises."""
        return self._run("on_publish", message, only, {"message_context": context})

    def on_response(
        self, message: Any, sender: AgentId, recipient: AgentId | None, only: Handlers | None = None
    ) -> Awaitable[Any]:
        """Return the response to give, or DROPPED; raises what a handler raises."""
        return self._run("on_response", message, only, {"sender": sender, "recipient": recipient})

    async def _run(self, name: str, message: Any, only: Handlers | None, arguments: dict[str, Any]) -> Any:
        original = message  # each handler sees it, and the last one wins, as in AutoGen's own runtime
        for handler in self.handlers if only is None else only:
            hook = getattr(handler, name)
            if self._telemetry.enabled:
                with self._telemetry.intercepting(handler):
                    result = await hook(original, **arguments)
            else:  # even a span that records nothing would cost more than all the rest
                result = await hook(original, **arguments)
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
_BATCH_S = 0.05  # the decisions of this time expire together, since a timer for each would cost more than the decision
_AUDIENCE_OF_ONE = len(fingerprint(""))

_UNDECIDED = object()


class _Decision(Struct, weakref=True):
    """The handlers' decision on one event, for all its recipients in this process."""

    payload: object
    recipients: set[AgentKey] = field(default_factory=set)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    message: Any = _UNDECIDED


class IncomingInterventions:
    """Shows messages from other processes to the handlers, as the setting ``intervene_incoming`` says.

    The messages for one agent pass one at a time, in order. Those for other agents don't wait for them, except for a
    slot: an approval may take as long as a person does.
    """

    def __init__(self, interventions: Interventions, log: EventLog, *, setting: bool | None) -> None:
        self.sees_all = setting is True
        """Whether the handlers see incoming messages whatever their mark."""
        self._is_off = setting is False
        self._interventions = interventions
        self._identified = tuple(zip(interventions.handlers, interventions.identities, strict=True))
        self._log = log
        self._order = AgentQueues()
        self._decisions: WeakValueDictionary[tuple[object, ...], _Decision] = WeakValueDictionary()
        self._recent: list[_Decision] = []
        self._recent_since_s = -math.inf

    def interception(self, key: AgentKey, delivery: Delivery) -> Interception | None:
        """Return what shows an arriving message to the handlers that have yet to see it; None if there are none."""
        # An event or a job that was serialized may be another process's, even if this one has passed it to itself.
        may_be_unseen = delivery.is_incoming or (delivery.payload is not None and not self.sees_all)
        handlers = self._handlers_for(delivery.was_seen_by) if may_be_unseen else ()
        if not handlers:
            return None
        stamp = delivery.stamp
        has_one_recipient = delivery.context.is_rpc or (stamp is not None and len(stamp.audience) == _AUDIENCE_OF_ONE)
        decision = None if has_one_recipient else self._decision_on(key, delivery)
        return partial(self._intercept, key, delivery, handlers, decision)

    async def response(self, message: Any, sender: AgentId, recipient: AgentId | None, host: Record) -> Any:
        """Return the response for the caller. Raises what ``on_response`` raises, or MessageDroppedException."""
        handlers = self._handlers_for(lambda identity: INTERVENES + identity in host.features)
        if not handlers:
            return message
        changed = await self._interventions.on_response(message, sender, recipient, handlers)
        if changed is DROPPED:
            self._log.dropped(message, sender, recipient, MessageKind.RESPOND)
            raise MessageDroppedException
        return changed

    def _handlers_for(self, has_seen: Callable[[str], bool]) -> Handlers:
        if self._is_off:
            return ()
        return [handler for handler, identity in self._identified if self.sees_all or not has_seen(identity)]

    async def _intercept(self, key: AgentKey, delivery: Delivery, handlers: Handlers, shared: _Decision | None) -> None:
        is_first = self._order.join(key)
        try:
            if not is_first.is_set():
                await is_first.wait()
            if delivery.context.is_rpc:
                changed = await self._decide_on_call(key, delivery, handlers)
            elif shared is None:
                changed = await self._decide_on_event(delivery.message, delivery.context, handlers)
            else:
                changed = await self._decide_once(delivery, handlers, shared)
        finally:
            self._order.leave(key, is_first)
        if changed is DROPPED:
            raise MessageDroppedException
        delivery.message = changed
        delivery.is_incoming = False
        if self.sees_all:
            return
        try:
            delivery.keep_decision(self._interventions.identities)
        except SerializationError, MessageTooLargeError:
            return  # a result that can't be stored gets no mark, so the next attempt shows the original again

    async def _decide_on_call(self, key: AgentKey, delivery: Delivery, handlers: Handlers) -> Any:
        changed = await self._interventions.on_send(delivery.message, delivery.context, agent_id(key), handlers)
        if changed is DROPPED:
            self._log.dropped(delivery.message, delivery.context.sender, agent_id(key), MessageKind.DIRECT)
        return changed

    def _decision_on(self, key: AgentKey, delivery: Delivery) -> _Decision:
        """Return the decision that an event's recipients share. The payload distinguishes events with one id."""
        context = delivery.context
        mark = tuple(seen_in(delivery.carrier))
        identity = context.message_id, context.topic_id, context.sender, type(delivery.message), mark
        decision = self._decisions.get(identity)
        if decision is None or key in decision.recipients or decision.payload != delivery.payload:
            decision = self._decisions[identity] = _Decision(delivery.payload)
        decision.recipients.add(key)
        return decision

    async def _decide_once(self, delivery: Delivery, handlers: Handlers, decision: _Decision) -> Any:
        async with decision.lock:
            if decision.message is _UNDECIDED:
                decision.message = await self._decide_on_event(delivery.message, delivery.context, handlers)
                self._retain(decision)
        return decision.message

    def _retain(self, decision: _Decision) -> None:
        """Keep a decision in ``_decisions`` for ``SHARED_S``."""
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        if not 0 <= now_s - self._recent_since_s < _BATCH_S:  # the clock is another one if the runtime has a new loop
            self._recent = []
            self._recent_since_s = now_s
            loop.call_later(SHARED_S + _BATCH_S, self._recent.clear)
        self._recent.append(decision)

    async def _decide_on_event(self, message: Any, context: MessageContext, handlers: Handlers) -> Any:
        try:
            changed = await self._interventions.on_publish(message, context, handlers)
        except BaseException as error:
            raise_if_interrupted(error)
            logger.exception("intervention-failed", "an incoming event was dropped: an intervention handler raised")
            return DROPPED
        if changed is DROPPED:
            self._log.dropped(message, context.sender, context.topic_id, MessageKind.PUBLISH)
        return changed
