"""What the stages do in both releases. Each agent's state lists the numbers of the items that it has handled.

An item enters the intake as a job, a call, a durable event or a reminder. It reaches the draft as an outbox event, and
the archive as an event or a job. Handlers pass the item on before they wait, so that a retry does it again. They catch
no exception and set no retry policy: every outage is the runtime's to survive.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from random import Random
from typing import Literal, TypeAlias, cast

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription
from autogen_core.exceptions import UndeliverableException

from zmqagents import ZmqAgentRuntime, ZmqAgentsError, concurrency, step

logger = logging.getLogger("chaos")

STAGES = INTAKE, DRAFT, ARCHIVE, RESEARCH = "intake", "draft", "archive", "research"
Entrance: TypeAlias = Literal["job", "call", "event", "reminder"]
ENTRANCES: tuple[Entrance, ...] = "job", "call", "event", "reminder"
Style: TypeAlias = Literal["plain", "steps", "child", "intake only"]
STYLES: tuple[Style, ...] = "plain", "plain", "steps", "child"
STEPS = 3
RESEND_S = 0.5


@dataclass
class Work:
    """The fields of every message class."""

    number: int
    key: str
    entrance: Entrance
    takes_s: list[float]
    """In the intake, the draft and the archive."""
    style: Style = "plain"
    """How the archive's job spends its time: in one sleep, in steps, or awaiting a child job of the research stage."""
    is_repeat: bool = False
    """Set on a reminder that was set again after an error, and on what it causes. The first may run too."""
    tags: frozenset[str] = frozenset("abcdef")
    """Each process writes these in another order, which must not make a repeat look new."""

    @property
    def is_archived_by_job(self) -> bool:
        """Otherwise by an event."""
        return self.style != "plain" or self.number % 3 == 0

    @property
    def stages(self) -> tuple[str, ...]:
        """Those in which it must have one effect."""
        return STAGES[: {"intake only": 1, "child": 4}.get(self.style, 3)]


def random_work(cls: type[Work], draw: Random, number: int, keys: int, max_s: float) -> Work:
    """One of its stages takes between a tenth of ``max_s`` and all of it, and the others less."""
    takes_s = [draw.uniform(0, max_s / 10) for _ in range(3)]
    takes_s[draw.choice([0, 1, 2, 2])] = draw.uniform(max_s / 10, max_s)
    return cls(number, str(number % keys), draw.choice(ENTRANCES), takes_s, draw.choice(STYLES))


@concurrency(per_agent=1)
class BaseStage(RoutedAgent):
    """Its type selects its behaviour. A release adds the handlers and the state."""

    def __init__(self) -> None:
        super().__init__("A stage of the pipeline")
        self.repeated: list[int] = []
        """The items whose effect came from a reminder that was set again. The first one may still be retried."""

    async def process(self, work: Work, numbers: list[int], ctx: MessageContext) -> None:
        """Changes the state first, so that a missing rollback shows. Only a cancelled call is not rolled back."""
        if work.number in (numbers if work.is_repeat else self.repeated):
            return
        if work.is_repeat:
            self.repeated.append(work.number)
        logger.info("%s starts %d", self.id, work.number)
        is_call = self.id.type == INTAKE and work.entrance == "call"
        if not is_call:
            numbers.append(work.number)
        await {INTAKE: self._intake, DRAFT: self._draft}.get(self.id.type, self._archive)(work, ctx)
        if is_call:
            numbers.append(work.number)
        logger.info("%s ends %d", self.id, work.number)

    async def _intake(self, work: Work, _: MessageContext) -> None:
        if DRAFT in work.stages:
            await self.publish_message(work, TopicId(DRAFT, work.key))
        await asyncio.sleep(work.takes_s[0])

    async def _draft(self, work: Work, _: MessageContext) -> None:
        if work.is_archived_by_job:
            await self._distributed.submit(work, AgentId(ARCHIVE, work.key), job_id=f"item-{work.number}")
        else:
            await self.publish_message(work, TopicId(ARCHIVE, work.key))
        await asyncio.sleep(work.takes_s[1])

    async def _archive(self, work: Work, ctx: MessageContext) -> None:
        if work.style == "steps":
            for _ in range(STEPS):
                await step("wait", asyncio.sleep, work.takes_s[2] / STEPS)
        elif work.style == "child" and self.id.type == ARCHIVE:
            child = await self._distributed.submit(work, AgentId(RESEARCH, work.key), job_id=f"{ctx.message_id}/child")
            await child.result()
        else:
            await asyncio.sleep(work.takes_s[2])

    @property
    def _distributed(self) -> ZmqAgentRuntime:
        return cast("ZmqAgentRuntime", self.runtime)


async def register(runtime: ZmqAgentRuntime, stage: type[BaseStage]) -> None:
    """Host all stages."""
    for name in STAGES:
        await stage.register(runtime, name, stage)
        await runtime.add_subscription(TypeSubscription(name, name))


async def enter(runtime: ZmqAgentRuntime, work: Work) -> None:
    """Return once the item is accepted. Until then, it is sent again under the same id."""
    agent, name = AgentId(INTAKE, work.key), f"item-{work.number}"
    senders: dict[Entrance, Callable[[], Awaitable[object]]] = {
        "job": lambda: runtime.submit(work, agent, job_id=name),
        "call": lambda: runtime.send_message(work, agent, message_id=name),
        "event": lambda: runtime.publish_message(work, TopicId(INTAKE, work.key), message_id=name, durable=True),
        "reminder": lambda: runtime.remind(agent, work, in_s=0.5, name=name),
    }
    while True:
        try:
            await senders[work.entrance]()
        except (ZmqAgentsError, UndeliverableException) as error:
            logger.info("the %s of %d was not accepted: %r", work.entrance, work.number, error)
            work = replace(work, is_repeat=work.entrance == "reminder")
            await asyncio.sleep(RESEND_S)
        else:
            return


def wrong_effects(states: Mapping[str, Iterable[int]], items: Iterable[Work]) -> Iterator[str]:
    """Describe each item that lacks exactly one effect in one of its stages. ``states`` are by agent."""
    effects = Counter((agent, number) for agent, numbers in states.items() for number in numbers)
    for item in items:
        for agent in (f"{stage}/{item.key}" for stage in item.stages):
            if (count := effects[agent, item.number]) != 1:
                yield f"item {item.number} ({item.entrance}, {item.style}) has {count} effects in {agent}"
