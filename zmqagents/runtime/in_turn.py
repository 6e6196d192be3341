"""Messages that wait for the start of the runtime, or for its intervention handlers: see ``StartupQueue``."""

from __future__ import annotations

import asyncio
import logging
from contextvars import Context
from typing import Any

from autogen_core import AgentId, CancellationToken, MessageContext, TopicId
from autogen_core.exceptions import MessageDroppedException
from autogen_core.logging import MessageKind

from zmqagents._text import printable
from zmqagents.errors import CallTimeoutError
from zmqagents.runtime.agents.interventions import DROPPED
from zmqagents.runtime.agents.registry import Registry
from zmqagents.runtime.lifecycle import Lifecycle
from zmqagents.runtime.messaging.rpc_client import Call

logger = logging.getLogger("autogen_core")


class InTurn:
    """Sends messages one after the other."""

    def __init__(self, lifecycle: Lifecycle, registry: Registry) -> None:
        self._lifecycle = lifecycle
        self._registry = registry
        self._startup_queue = lifecycle.startup_queue

    async def call(self, call: Call) -> Any:
        """Send a call when its turn comes; returns the answer, or raises what the call ended with."""
        self._lifecycle.check_start_can_come(is_call=True)
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

        async def admit(context: Context) -> None:
            if answer.done():
                return
            if self._registry.interventions:
                token = call.token or CancellationToken()
                message_context = MessageContext(call.sender, None, True, token, call.message_id)
                changed = await self._registry.interventions.on_send(call.message, message_context, call.recipient)
                if changed is DROPPED:
                    self._registry.log.dropped(call.message, call.sender, call.recipient, MessageKind.DIRECT)
                    raise MessageDroppedException
                call.message = changed
            running = self._lifecycle.require_running()
            task = running.tasks.spawn(running.client.call(call), context)
            task.add_done_callback(lambda done: running.tasks.relay(done, answer))
            answer.add_done_callback(lambda done: task.cancel() if done.cancelled() else None)

        def refuse(error: BaseException) -> None:
            if not answer.done():
                answer.set_exception(error)

        await self._startup_queue.enter(admit, refuse)
        if call.token is not None:
            call.token.link_future(answer)
        if call.deadline_s is None:
            return await answer
        loop = asyncio.get_running_loop()
        error = CallTimeoutError(f"the call to {call.key} had not left this process when its deadline passed")
        timer = loop.call_at(call.deadline_s, refuse, error)
        try:
            return await answer
        finally:
            timer.cancel()

    async def publish(
        self,
        message: Any,
        topic: TopicId,
        sender: AgentId | None,
        token: CancellationToken | None,
        message_id: str,
    ) -> None:
        """Publish an event when its turn comes; its errors are logged, and passed to ``Lifecycle.unhandled``."""
        self._lifecycle.check_start_can_come(is_call=False)

        async def admit(context: Context) -> None:
            outgoing = message
            if self._registry.interventions:
                message_context = MessageContext(sender, topic, False, token or CancellationToken(), message_id)
                outgoing = await self._registry.interventions.on_publish(message, message_context)
                if outgoing is DROPPED:
                    self._registry.log.dropped(message, sender, topic, MessageKind.PUBLISH)
                    return
            running = self._lifecycle.require_running()
            work = running.pubsub.publish(outgoing, topic, sender, token, message_id)
            task = running.tasks.spawn(work, context)
            task.add_done_callback(lambda done: self._publishing_ended(running.tasks.error_of(done)))

        await self._startup_queue.enter(admit, self._publish_refused)

    def _publishing_ended(self, error: BaseException | None) -> None:
        if error is not None:
            self._publish_refused(error)
            self._lifecycle.unhandled(error)

    def _publish_refused(self, error: BaseException) -> None:
        logger.error("an event could not be published: %s", printable(str(error)), exc_info=error)
