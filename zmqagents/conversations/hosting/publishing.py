"""Publishes ``TurnEnded`` for ``publish_to``. ``runtime/durable/store/reports.py`` says how it learns of each end."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, cast

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, rpc

from zmqagents.conversations.messages import ConversationQuery, InputRequest, TurnEnded, load
from zmqagents.conversations.order import is_turn
from zmqagents.errors import JobNotFoundError
from zmqagents.runtime.context import current_user
from zmqagents.runtime.durable.jobs.handle import Job
from zmqagents.runtime.durable.store.reports import OutcomeReport
from zmqagents.runtime.limits.concurrency import concurrency
from zmqagents.runtime.runtime import ZmqAgentRuntime


@concurrency(per_agent=1)
class TurnPublisher(RoutedAgent):
    """The reporter of some conversations with one hosted agent."""

    def __init__(self, name: str, topic_type: str) -> None:
        super().__init__(f"Publishes the ends of the turns of {name}")
        self._name = name
        self._topic_type = topic_type

    @rpc
    async def on_report(self, message: OutcomeReport, ctx: MessageContext) -> None:
        """Publish the event. After a crash it has the same id, so persisted subscribers handle it once."""
        runtime = cast("ZmqAgentRuntime", self.runtime)
        agent, requests = AgentId.from_str(message.agent), message.details
        if message.outcome != "succeeded":
            job = runtime.job(agent, message.id)
            if not is_turn(job):
                return
            requests = await _left_open_by(job, runtime)
        loaded = tuple(load(InputRequest, one) for one in requests)
        event = TurnEnded(self._name, agent.key, message.id, cast("Any", message.outcome), current_user(), loaded)
        topic = TopicId(self._topic_type, agent.key)
        await runtime.publish_message(event, topic, durable=True, message_id=ctx.message_id)


async def _left_open_by(job: Job, runtime: ZmqAgentRuntime) -> list[dict[str, Any]]:
    """Return the requests that a failed or cancelled turn was to answer, and that still need a person."""
    with suppress(JobNotFoundError):  # it has expired, or was deleted with its conversation
        if answers := getattr(await job.message(), "input", {}).get("answers"):
            view = await runtime.send_message(ConversationQuery(), job.agent)
            return [one for one in view.requests if one["id"] in answers]
    return []
