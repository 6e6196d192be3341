"""The tools of concurrent runs change one ``deps``, and a replay must neither lose nor silently repeat a change."""

import asyncio
from dataclasses import dataclass, field

import pytest

from tests.integration.conversations.functions.clerks import failing_once, outcome_of, submitted
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents.conversations import recorded
from zmqagents.runtime.durable.attempt.handler import current_attempt

pydantic_ai = pytest.importorskip("pydantic_ai")

pytestmark = pytest.mark.integration


@dataclass
class Deps:
    found: list = field(default_factory=list)


@pytest.fixture
def run(cluster):
    """Runs one agent for each list of tools, and returns what they have found, and the job's warnings."""
    from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
    from pydantic_ai.models.function import FunctionModel

    def agent_of(tools):
        async def respond(messages, _info):
            is_done = len(messages) // 2 == len(tools)
            return ModelResponse(
                [TextPart("Done") if is_done else ToolCallPart("work", {"number": len(messages) // 2})]
            )

        async def work(ctx: pydantic_ai.RunContext[Deps], number: int) -> None:
            await tools[number](ctx.deps.found)

        return pydantic_ai.Agent(FunctionModel(respond), tools=[work], deps_type=Deps)

    async def run_job(*plans, after=lambda _number: None):
        async def run_one(number, deps):
            await recorded(f"run {number}", agent_of(plans[number]).run, "Go", deps=deps)
            after(number)

        async def handle():
            deps = Deps()
            await asyncio.gather(*(run_one(number, deps) for number in range(len(plans))))
            return sorted(deps.found)

        runtime = await cluster.host(state=MemoryRecordStore(RecordData()), drain_timeout_s=0.1)
        return await outcome_of(await submitted(runtime, handle))

    return run_job


async def think(_found):
    pass


def adding(item):
    async def add(found):
        found.append(item)

    return add


async def test_tool_that_runs_again_waits_for_the_replay_of_a_longer_run(run):
    has_ended, fail = asyncio.Event(), failing_once()

    async def add_last(found):
        await has_ended.wait()
        fail()
        found.append("b")

    result, _ = await run([*[think] * 4, adding("a")], [add_last], after=lambda _: has_ended.set())
    assert result == "['a', 'b']"


async def test_overlapping_tools_that_have_all_finished_give_no_warning(run):
    has_begun, has_ended, fail = asyncio.Event(), asyncio.Event(), failing_once()

    async def add_beside(found):
        await has_begun.wait()
        found.append("a")

    async def add_later(found):
        has_begun.set()
        await has_ended.wait()
        found.append("b")

    async def fail_once(_found):
        fail()

    assert await run([add_beside], [add_later, fail_once], after=lambda _: has_ended.set()) == ("['a', 'b']", [])


async def test_tool_that_was_cut_off_beside_a_finished_one_gives_a_warning(run):
    has_begun, losses = asyncio.Event(), ["once"]

    async def add_and_hang(found):
        found.append("b")
        has_begun.set()
        await asyncio.sleep(60 if losses else 0)

    def lose_attempt(_number):
        if losses and losses.pop():
            current_attempt.get().abandon()

    _, [warning] = await run([lambda _: has_begun.wait()], [add_and_hang], after=lose_attempt)
    assert "may change deps.found twice: give each concurrent run its own" in warning
