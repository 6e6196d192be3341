"""Delivers ``TurnEnded`` for ``publish_to`` and ``on_turn_ended``.

``runtime/durable/store/reports.py`` says how the reporter learns of each end.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeAlias, cast

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, rpc

from zmqagents.conversations.messages import ConversationQuery, InputRequest, TurnEnded, load
from zmqagents.conversations.order import is_turn
from zmqagents.errors import JobNotFoundError
from zmqagents.runtime.api.agents import concurrency, interleave
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.runtime.api.jobs import Job, time_of
from zmqagents.runtime.api.records import OutcomeReport
from zmqagents.runtime.api.users import current_user

OnTurnEnded: TypeAlias = Callable[[TurnEnded], object]


@concurrency(per_agent=1)
class TurnPublisher(RoutedAgent):
    """The reporter of some conversations with one hosted agent."""

    def __init__(self, name: str, topic_type: str | None) -> None:
        super().__init__(f"Publishes the ends of the turns of {name}")
        self._name = name
        self._topic_type = topic_type

    @property
    def _cluster(self) -> ZmqAgentRuntime:
        return cast("ZmqAgentRuntime", self.runtime)

    @rpc
    async def on_report(self, message: OutcomeReport, ctx: MessageContext) -> None:
        """Publish the event. After a crash it has the same id, so persisted subscribers handle it once."""
        runtime = self._cluster
        agent = AgentId.from_str(message.agent)
        requests = tuple(load(InputRequest, request) for request in message.details)
        if message.outcome != "succeeded":
            job = runtime.job(agent, message.id)
            if not is_turn(job):
                return
            requests = await _left_open_by(job, runtime)
        outcome = cast("Any", message.outcome)
        event = TurnEnded(
            name=self._name,
            conversation=agent.key,
            turn_id=message.id,
            outcome=outcome,
            user=current_user(),
            requests=requests,
            refusal=message.refusal,
        )
        await self._deliver(event, ctx.message_id)

    async def _deliver(self, event: TurnEnded, message_id: str) -> None:
        if self._topic_type is not None:
            topic = TopicId(self._topic_type, event.conversation)
            await self._cluster.publish_message(event, topic, durable=True, message_id=message_id)


class TurnNotifier(TurnPublisher):
    """A reporter that also calls the application's function.

    Each call is a reminder of its own. So a function that is slow or fails neither delays nor repeats anything else.
    """

    def __init__(self, name: str, topic_type: str | None, notify: OnTurnEnded) -> None:
        super().__init__(name, topic_type)
        self._notify = notify

    async def _deliver(self, event: TurnEnded, message_id: str) -> None:
        await super()._deliver(event, message_id)
        await self._cluster.remind(self.id, event, name=f"on_turn_ended {message_id}", in_s=0)

    @interleave
    @rpc
    async def on_turn_ended(self, message: TurnEnded, ctx: MessageContext) -> None:  # noqa: ARG002
        """Call the function. One that isn't async runs in a thread, since it may well block on a mail server."""
        notify = self._notify
        if inspect.iscoroutinefunction(notify):
            result: object = notify(message)
        else:
            result = await asyncio.to_thread(notify, message)  # noqa: TID251 - it is the application's code
        if inspect.isawaitable(result):
            await result


async def _left_open_by(job: Job, runtime: ZmqAgentRuntime) -> tuple[InputRequest, ...]:
    """Return the requests that a failed or cancelled turn was to answer, and that still need a person."""
    with suppress(JobNotFoundError):  # it has expired, or was deleted with its conversation
        if answers := getattr(await job.message(), "input", {}).get("answers"):
            view = await runtime.send_message(ConversationQuery(), job.agent)
            left = (load(InputRequest, request) for request in view.requests if request["id"] in answers)
            now = time_of(internals_of(runtime).now_ms())
            return tuple(request for request in left if request.expires is None or request.expires > now)
    return ()
