"""A pipeline of three slow stages, and its client. Each stage's state is the list of the items that it has handled.

An item enters as a job, a call or a durable event. It reaches the second stage as an event, and the third as an event
or as a job. Handlers pass the item on before they wait, so that a retry does it again.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler
from autogen_core.exceptions import UndeliverableException

from zmqagents import ZmqAgentRuntime, ZmqAgentsError, concurrency

STAGES = INTAKE, DRAFT, ARCHIVE = "intake", "draft", "archive"
KEYS = 23  # agents of each stage


@dataclass
class Item:
    """One piece of work."""

    number: int
    takes_s: float

    @property
    def key(self) -> str:
        """Of its agents."""
        return str(self.number % KEYS)


@concurrency(per_agent=1)
class Stage(RoutedAgent):
    """Its type says which one it is."""

    def __init__(self) -> None:
        super().__init__("A stage of the pipeline")
        self._numbers: list[int] = []

    @message_handler
    async def on_item(self, message: Item, ctx: MessageContext) -> None:
        """A call that is cancelled is not rolled back, so the intake changes its state last."""
        if self.id.type == INTAKE:
            await self.publish_message(message, TopicId(DRAFT, message.key))
            await asyncio.sleep(message.takes_s)
            self._numbers.append(message.number)
            return
        self._numbers.append(message.number)
        if self.id.type == DRAFT and message.number % 2:
            await self.publish_message(message, TopicId(ARCHIVE, message.key))
        elif self.id.type == DRAFT:
            submit = cast("ZmqAgentRuntime", self.runtime).submit
            await _insist(partial(submit, message, AgentId(ARCHIVE, message.key), job_id=ctx.message_id))
        await asyncio.sleep(message.takes_s)

    async def save_state(self) -> Mapping[str, Any]:
        """See Agent."""
        return {"numbers": self._numbers}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """See Agent."""
        self._numbers = state["numbers"]


async def register(runtime: ZmqAgentRuntime) -> None:
    """Host all stages."""
    for name in STAGES:
        await Stage.register(runtime, name, Stage)
        await runtime.add_subscription(TypeSubscription(name, name))


async def enter(runtime: ZmqAgentRuntime, item: Item) -> None:
    """Return once the item is accepted, repeating it under its id until then."""
    agent, identity = AgentId(INTAKE, item.key), f"item-{item.number}"
    ways: list[Callable[[], Awaitable[object]]] = [
        partial(runtime.submit, item, agent, job_id=identity),
        partial(runtime.send_message, item, agent, message_id=identity),
        partial(runtime.publish_message, item, TopicId(INTAKE, item.key), message_id=identity, durable=True),
    ]
    await _insist(ways[item.number % len(ways)])


async def _insist(attempt: Callable[[], Awaitable[object]]) -> None:
    while True:
        with suppress(ZmqAgentsError, UndeliverableException):
            await attempt()
            return
        await asyncio.sleep(0.5)


def wrong_effects(states: Mapping[str, Iterable[int]], accepted: int) -> list[str]:
    """What keeps the items below ``accepted`` from having one effect in each stage; ``states`` are by agent."""
    effects = Counter((agent.partition("/")[0], number) for agent, numbers in states.items() for number in numbers)
    expected = ((stage, number) for stage in STAGES for number in range(accepted))
    return [f"item {one[1]} has {effects[one]} effects in {one[0]}" for one in expected if effects[one] != 1]
