"""Generated agent programs give the same result on several runtimes as on ``SingleThreadedAgentRuntime``.

A program is a tree of messages: each tells its handler what to send. The result is what every handler observed that
does not depend on scheduling: its context, the outcomes of its calls, and which preceding events it had received.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from dataclasses import dataclass

import pytest
from autogen_core import (
    AgentId,
    DefaultInterventionHandler,
    MessageContext,
    RoutedAgent,
    SingleThreadedAgentRuntime,
    TopicId,
    TypeSubscription,
    message_handler,
)
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tests.support.clusters import within
from tests.support.sampling import reduced
from tests.twins.clock import run_in_virtual_time
from tests.unit.runtime.wired import delay, wired_cluster

TOPICS = {"a": ("all", "ab"), "b": ("all", "ab"), "c": ("all", "cd"), "d": ("cd",)}
RUNTIMES = 3


@dataclass
class Task:
    path: str
    steps: str
    preceding: list[str]


@dataclass
class Outcome:
    text: str


class Interpreter(RoutedAgent):
    def __init__(self, observed):
        super().__init__("Follows the steps in its message")
        self._observed = observed
        self._received = set()

    @message_handler
    async def on_task(self, message: Task, ctx: MessageContext) -> Outcome:
        known = tuple(path for path in message.preceding if path in self._received)
        self._received.add(message.path)
        self._observed[message.path, self.id, ctx.sender, ctx.topic_id, ctx.is_rpc, known] += 1
        preceding = message.preceding if ctx.is_rpc else [*message.preceding, message.path]
        path = f"{message.path}/{self.id.type}"
        try:
            text = await follow(self, path, json.loads(message.steps), preceding)
        except LookupError as error:
            self._observed[path, repr(error)] += 1
            raise
        self._observed[path, text] += 1
        return Outcome(text)


async def follow(sender, prefix, steps, preceding):
    outcomes = []
    for number, (verb, target, nested) in enumerate(steps):
        task = Task(f"{prefix}.{number}", json.dumps(nested), preceding)
        if verb == "sleep":
            await asyncio.sleep(0.01)
        elif verb == "raise":
            raise IndexError(task.path)
        elif verb == "publish":
            await sender.publish_message(task, TopicId(target, "key"))
            if isinstance(sender, Interpreter):
                preceding = [*preceding, task.path]
        else:
            try:
                outcomes.append((await sender.send_message(task, AgentId(target, "key"))).text)
            except LookupError as error:
                if verb == "call" and isinstance(sender, Interpreter):
                    raise
                outcomes.append(repr(error))
    return f"{prefix}({', '.join(outcomes)})"


def sends(depth):
    leaves = st.sampled_from([("sleep", "", []), ("raise", "", [])])
    nested = st.lists(sends(depth - 1) | leaves if depth else leaves, max_size=2)
    events = st.tuples(st.just("publish"), st.sampled_from(["all", "ab", "cd", "nobody"]), nested)
    return events | st.tuples(st.sampled_from(["call", "try"]), st.sampled_from(list(TOPICS)), nested)


async def register(runtime, name, observed):
    await Interpreter.register(runtime, name, lambda: Interpreter(observed))
    for topic in TOPICS[name]:
        await runtime.add_subscription(TypeSubscription(topic, name))


async def on_autogen(program):
    runtime, observed = SingleThreadedAgentRuntime(), Counter()
    for name in TOPICS:
        await register(runtime, name, observed)
    runtime.start()
    text = await follow(runtime, "", program, [])
    await runtime.stop_when_idle()
    return text, observed


async def on_cluster(program, places, slow, intervened):
    observed, runtimes = Counter(), []
    async with wired_cluster() as cluster:
        for index in range(RUNTIMES):
            runtimes.append(cluster.make(intervention_handlers=[DefaultInterventionHandler()] * intervened))
            for name, place in zip(TOPICS, places, strict=True):
                if place == index:
                    await register(runtimes[-1], name, observed)
            await within(runtimes[-1].start())
        for runtime in runtimes:
            for name in TOPICS:
                await within(runtime.wait_for_agents(name))
        delay(runtimes[slow[0]], runtimes[slow[1]], 0.02)
        text = await within(follow(runtimes[0], "", program, []))
        await within(runtimes[0].stop_when_idle())
        return text, observed.copy()


@pytest.mark.parametrize("examples", [reduced(25, to=10), pytest.param(250, marks=pytest.mark.soak)])
def test_program_gives_the_same_result_when_its_agents_are_spread_out(examples):
    @settings(max_examples=examples)
    @given(
        program=st.lists(sends(3), min_size=1, max_size=2),
        places=st.permutations([0, 1, 2, 1, 2]).map(lambda places: places[: len(TOPICS)]),
        slow=st.permutations(range(RUNTIMES)),
        intervened=st.booleans(),
    )
    @example([("publish", "ab", [("call", "c", [("call", "b", [])])])], [1, 2, 1, 0], [0, 2], False)
    @example([("call", "c", [("publish", "ab", []), ("call", "d", [("call", "b", [])])])], [1, 2, 1, 0], [1, 2], True)
    def check(program, places, slow, intervened):
        distributed = run_in_virtual_time(on_cluster(program, places, slow, intervened))
        assert distributed == run_in_virtual_time(on_autogen(program))

    check()
