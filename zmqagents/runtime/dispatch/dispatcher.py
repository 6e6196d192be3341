"""Calls the handlers of agents, with AutoGen's log records, spans and interventions around each call.

It is the same for messages from this process and from others, so that an agent can't tell the difference.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from autogen_core import Agent, AgentId, MessageContext
from autogen_core.exceptions import MessageDroppedException
from autogen_core.logging import DeliveryStage, MessageKind

from zmqagents._logging import get_logger
from zmqagents._text import printable
from zmqagents.errors import StateError
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.autogen_compat import enter_handler
from zmqagents.runtime.context import running_handler
from zmqagents.runtime.dispatch.deduplication import Deduplicator
from zmqagents.runtime.dispatch.execution import mark_executed
from zmqagents.runtime.dispatch.inbox import EventIdentity, Inbox
from zmqagents.runtime.dispatch.interventions import DROPPED, Interventions
from zmqagents.runtime.dispatch.lanes import Lanes
from zmqagents.runtime.identities import agent_id
from zmqagents.runtime.serialization.exceptions import cancelled_itself
from zmqagents.runtime.tasks import STOPPED
from zmqagents.runtime.telemetry.event_log import EventLog
from zmqagents.runtime.telemetry.tracing import Telemetry

logger = get_logger("autogen_core")


class Dispatcher:
    """Calls handlers. ``unhandled`` gets the exceptions of event handlers, which nobody waits for."""

    def __init__(
        self,
        catalog: Catalog,
        log: EventLog,
        telemetry: Telemetry,
        interventions: Interventions,
        unhandled: Callable[[BaseException], None],
        deduplicator: Deduplicator | None = None,
        *,
        inbox: Inbox | None = None,
    ) -> None:
        """``deduplicator`` and ``inbox`` are None without a state store."""
        self._catalog = catalog
        self._deduplicator = deduplicator
        self._inbox = inbox
        self.lanes = Lanes()
        """Events that are about to start. Calls don't overtake them, since they may have caused the calls."""
        self._log = log
        self._telemetry = telemetry
        self._interventions = interventions
        self._intervened = bool(interventions)
        self._unhandled = unhandled

    async def call(
        self,
        key: AgentKey,
        message: Any,
        context: MessageContext,
        carrier: dict[str, str] | None,
        starting: Callable[[], None] | None = None,
        losses: int = 0,
    ) -> Any:
        """The handler's answer. Raises what the handler raised, or MessageDroppedException.

        ``starting`` is called just before the handler, and can prevent the call by raising. ``losses`` is the number of
        processes that may have handled the call before.
        """
        identity = agent_id(key)
        logged = self._log.enabled()
        if logged:
            self._log.message(message, context.sender, identity, MessageKind.DIRECT, DeliveryStage.DELIVER)
        try:
            if key in self.lanes.busy:
                await self.lanes.follow(key)
            if self._inbox is not None and key in self._inbox.lines:
                await self._inbox.follow(key)
            if self._catalog.state_manager is not None and _is_exclusive():
                await self._catalog.state_manager.settle(key)
            ready = self._catalog.ready(key)
            agent = ready or await self._catalog.get(key)
            activation = None if self._deduplicator is None else self._catalog.activation(key)
            if activation is not None and self._deduplicator is not None:
                # Had the agent to be loaded, another process may have had it, and this call, meanwhile.
                is_first = not losses and ready is not None
                run = partial(self._on_message, agent, identity, message, context, carrier)
                response = await self._deduplicator.handle(
                    activation, message, context.message_id, is_first, starting, run
                )
            else:
                if starting is not None:
                    starting()
                response = await self._on_message(agent, identity, message, context, carrier)
        except BaseException as error:
            self._log.handler_exception(message, identity, error)
            raise
        if logged:
            self._log.message(response, identity, context.sender, MessageKind.RESPOND, DeliveryStage.SEND)
        if self._intervened:
            response = await self._intervene(response, identity, context.sender)
        return response

    async def attempt(
        self, agent: Agent, key: AgentKey, message: Any, context: MessageContext, carrier: dict[str, str] | None
    ) -> Any:
        """As ``call``, for a job: the caller commits the agent's state, together with the outcome."""
        identity, logged = agent_id(key), self._log.enabled()
        if logged:
            self._log.message(message, context.sender, identity, MessageKind.DIRECT, DeliveryStage.DELIVER)
        try:
            response = await self._on_message(agent, identity, message, context, carrier)
        except BaseException as error:
            self._log.handler_exception(message, identity, error)
            raise
        if logged:
            self._log.message(response, identity, context.sender, MessageKind.RESPOND, DeliveryStage.SEND)
        if not self._intervened:
            return response
        state_manager, activation = self._catalog.state_manager, self._catalog.activation(key)
        if state_manager is None or activation is None or not _is_exclusive():
            return await self._intervene(response, identity, context.sender)
        activation.in_turn = True  # no snapshot before the outcome is known
        try:
            return await self._intervene(response, identity, context.sender)
        finally:
            state_manager.end_turn(activation)

    async def _intervene(self, response: Any, sender: AgentId, recipient: AgentId | None) -> Any:
        changed = await self._interventions.on_response(response, sender, recipient)
        if changed is DROPPED:
            self._log.dropped(response, sender, recipient, MessageKind.RESPOND)
            raise MessageDroppedException
        return changed

    async def event(
        self,
        key: AgentKey,
        message: Any,
        context: MessageContext,
        carrier: dict[str, str] | None,
        identity: EventIdentity | None = None,
    ) -> BaseException | None:
        """Let the agent handle an event. Returns its exception, which was logged.

        With an ``identity``, it goes through the ``Inbox``. Raises STOPPED if the task was cancelled; the
        caller decides what that means. Raises StateError if the state can't be saved, however often that is tried.
        """
        if self._log.enabled():
            self._log.message(message, context.sender, None, MessageKind.PUBLISH, DeliveryStage.DELIVER)
        agent, inbox, state_manager = None, self._inbox, self._catalog.state_manager
        try:
            if identity is not None and inbox is not None and state_manager is not None:
                if _is_exclusive():
                    await state_manager.settle(key)
                return await inbox.handle(key, identity, partial(self._persisted_event, message, context, carrier, key))
            agent = self._catalog.ready(key) or await self._catalog.get(key)
            await self._on_message(agent, agent_id(key), message, context, carrier)
        except STOPPED:
            raise
        except BaseException as error:
            if agent is not None:
                self.event_failed(key, message, error)
            elif identity is not None and isinstance(error, StateError):
                raise
            else:  # of the agent's factory
                self._unhandled(error)
            return error
        return None

    async def _persisted_event(
        self, message: Any, context: MessageContext, carrier: dict[str, str] | None, key: AgentKey, agent: Agent
    ) -> BaseException | None:
        state_manager, activation = self._catalog.state_manager, self._catalog.activation(key)
        if (handler := running_handler()) is not None:
            handler.published = None  # after a lost commit, it publishes the same events again
        try:
            await self._on_message(agent, agent_id(key), message, context, carrier)
        except asyncio.CancelledError:  # it runs again elsewhere
            if state_manager is not None and activation is not None and not activation.every_s and _is_exclusive():
                state_manager.discard(activation, "an event was interrupted, and its changes were rolled back")
            raise
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - nobody waits for an event: ``unhandled`` decides
            self.event_failed(key, message, error)
            return error
        return None

    async def _on_message(
        self, agent: Agent, identity: AgentId, message: Any, context: MessageContext, carrier: dict[str, str] | None
    ) -> Any:
        """The one place where handlers are called. The watchdog reads the first three arguments from the stack."""
        enter_handler(identity)
        usage = self._catalog.usage
        if usage.expire_ms:
            usage.mark(str(identity))
        state_manager = self._catalog.state_manager
        activation = state_manager.get(str(identity)) if state_manager is not None and _is_exclusive() else None
        if activation is not None:
            activation.in_turn = True
        try:
            if self._telemetry.enabled and not self._telemetry.passes_on(carrier):
                with self._telemetry.handling(agent, identity, message, context, carrier, self._log.text_of):
                    return await agent.on_message(message, ctx=context)
            return await agent.on_message(message, ctx=context)
        except Exception as error:
            mark_executed(error)
            raise
        finally:
            if usage.expire_ms:
                usage.mark(str(identity))
            if state_manager is not None and activation is not None:
                state_manager.end_turn(activation)

    def event_failed(self, key: AgentKey, message: Any, error: BaseException) -> None:
        """Log the exception of an event handler, and pass it to ``unhandled``."""
        logger.error("Error processing publish message for %s", printable(key), exc_info=error)
        self._log.handler_exception(message, agent_id(key), error)
        self._unhandled(cancelled_itself(error) if isinstance(error, asyncio.CancelledError) else error)


def _is_exclusive() -> bool:
    """Whether the running handler has its agent to itself."""
    handler = running_handler()
    return handler is not None and handler.turn is not None and handler.turn.exclusive
