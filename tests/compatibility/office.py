"""An application that uses the durable features of release 0.2.0, and only its public API."""

import asyncio
import enum
import uuid
from collections import Counter, defaultdict
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from importlib.util import find_spec
from zoneinfo import ZoneInfo

from autogen_agentchat.agents import AssistantAgent
from autogen_core import (
    AgentId,
    MessageContext,
    RoutedAgent,
    TopicId,
    message_handler,
    type_subscription,
)
from autogen_core.models import CreateResult, RequestUsage, UserMessage
from autogen_ext.models.replay import ReplayChatCompletionClient
from pydantic import BaseModel

from zmqagents import agentchat, concurrency

HAS_AGENT_FRAMEWORK = find_spec("agent_framework") is not None
WEEK_S = 7 * 24 * 3600
BOSS = AgentId("boss", "ann")


class Stage(enum.Enum):
    PAID = "paid"


TYPED = {
    "stage": Stage.PAID,
    "at": datetime(2026, 3, 1, 12, tzinfo=ZoneInfo("Europe/Paris")),
    "lines": {7: (Decimal("1.10"), b"\xff")},
    "tags": defaultdict(set, a={uuid.UUID(int=5)}),
}
CHUNKED = {"pages": [f"page {number}" for number in range(40_000)], **TYPED}


@dataclass
class Task:
    name: str
    fault: str = ""
    """What goes wrong until the clerks are repaired."""
    duration_s: float = 0.0


class Receipt(BaseModel):
    name: str
    details: dict[str, object]


class RefusedError(ValueError):
    pass


def clerk(key):
    return AgentId("clerk", key)


def receipt(name):
    return Receipt(name=name, details={"total": Decimal("2.50"), "pair": (1, 2)})


@concurrency(per_agent=1)
class Clerk(RoutedAgent):
    """Records each task in its state. ``starts`` counts the handler's runs in this process."""

    def __init__(self, starts, *, repaired):
        super().__init__("Records tasks")
        self.starts, self.repaired, self.state = starts, repaired, {"done": []}

    @message_handler
    async def on_task(self, message: Task, ctx: MessageContext) -> Receipt:
        self.starts[message.name] += 1
        if message.fault == "raise" and not self.repaired:
            raise RefusedError("no", 7)
        self.state["done"].append(message.name if ctx.sender is None else f"{message.name} for {ctx.sender}")
        await asyncio.sleep(message.duration_s)
        if message.name == "parent":
            child = await self.runtime.submit(Task("child"), clerk("child"), job_id=f"{ctx.message_id}/child")
            assert await child.result() == receipt("child")
        if message.name == "announce":
            await self.publish_message(Task("outbox"), TopicId("audit", "outbox"))
        if message.fault == "flaky" and (not self.repaired or self.starts[message.name] == 1):
            raise ConnectionResetError("try again")
        if message.fault == "hang" and not self.repaired:
            await asyncio.Event().wait()
        if message.fault == "unserializable" and not self.repaired:
            self.state["lock"] = asyncio.Lock()
        return receipt(message.name)

    async def save_state(self):
        return self.state

    async def load_state(self, state):
        self.state = dict(state)


@type_subscription("audit")
class Auditor(Clerk):
    pass


class Recalling(ReplayChatCompletionClient):
    """Responds with everything that the user has said in the conversation."""

    async def create(self, messages, **options):
        text = " ".join(message.content for message in messages if isinstance(message, UserMessage))
        return CreateResult(finish_reason="stop", content=text, usage=RequestUsage(0, 0), cached=False)


async def host_clerks(runtime, *, repaired=True, auditors=True):
    """Returns the count of handler runs by task."""
    starts = Counter()
    await Clerk.register(runtime, "clerk", lambda: Clerk(starts, repaired=repaired))
    if auditors:
        await Auditor.register(runtime, "auditor", lambda: Auditor(starts, repaired=repaired))
    return starts


async def host_assistant(runtime):
    await agentchat.host(runtime, lambda: AssistantAgent("assistant", Recalling([])))


async def host_poet(runtime):
    """Returns the model, and the conversation of an Agent Framework agent."""
    from agent_framework import Agent

    from examples.agent_framework_workflow.scripted import ScriptedClient
    from zmqagents.agent_framework import RemoteAgent, host

    model = ScriptedClient("roses", "violets")
    await host(runtime, Agent(model, name="poet"))
    return model, RemoteAgent(runtime, "poet", conversation="ann")


async def tasks_done(runtime, agent, count):
    """The agent's tasks, once there are that many."""
    while len(done := (await runtime.agent_save_state(agent))["done"]) < count:  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    return done
