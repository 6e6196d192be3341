"""Turns of hosted AgentChat agents are atomic, isolated, limited and deduplicated."""

import asyncio
import gc
import json
import re
from contextlib import suppress

import pytest
from autogen_agentchat.agents import AssistantAgent
from autogen_agentchat.conditions import MaxMessageTermination
from autogen_agentchat.teams import RoundRobinGroupChat
from autogen_agentchat.tools import AgentTool, TeamTool
from autogen_core import AgentId, CancellationToken, FunctionCall
from autogen_core.models import CreateResult, RequestUsage
from autogen_ext.models.replay import ReplayChatCompletionClient

from tests.conformance.speakers import Speaker
from tests.support.clusters import eventually, node_of, within
from tests.support.internals import registry_of
from zmqagents import BackpressureError, ConfigError, JobConflictError, Retry
from zmqagents.agentchat import RemoteAgent, current_turn, host

pytestmark = pytest.mark.integration

INFO = {"vision": True, "function_calling": True, "json_output": True, "structured_output": True, "family": "unknown"}


class Model(ReplayChatCompletionClient):
    """Calls its tool with the user's text, if it has one. Then it repeats all that the user and the tool have said."""

    def __init__(self, before=None):
        super().__init__([], model_info=INFO)
        self.before = before

    async def create(self, messages, *, tools=(), **_):
        heard = [one.content for one in messages if one.type == "UserMessage" and one.source == "user"]
        content = " ".join(heard)
        if messages[-1].type == "FunctionExecutionResultMessage":
            content = messages[-1].content[0].content or content
        if tools:
            content = [FunctionCall("1", json.dumps({"task": heard[-1]}), tools[0]["name"])]
        elif self.before:
            await self.before(heard[-1])
        return CreateResult(finish_reason="stop", content=content, usage=RequestUsage(0, 0), cached=False)

    async def create_stream(self, messages, **options):
        result = await self.create(messages, **options)
        for word in result.content.split() if isinstance(result.content, str) else ():
            yield word
        yield result


class Trap:
    """Blocks on the text "wait", and fails once on "fail"."""

    def __init__(self):
        self.waiting, self.released, self.failures = 0, asyncio.Event(), 1

    async def step(self, task: str) -> str:
        if task == "fail" and self.failures:
            self.failures -= 1
            raise ConnectionError("rate limit")
        if task == "wait":
            self.waiting += 1
            try:
                await self.released.wait()
            finally:
                self.waiting -= 1
        return ""


def assistant(name="desk", tool=None, before=None):
    tools = [tool] if tool else None
    return AssistantAgent(name, Model(before), tools=tools, reflect_on_tool_use=True, model_client_stream=True)


def team(member, name="desk", **options):
    participants = [member, assistant("closer")]
    return RoundRobinGroupChat(participants, name=name, termination_condition=MaxMessageTermination(3), **options)


def as_tool(expert):
    if isinstance(expert, RoundRobinGroupChat):
        return TeamTool(expert, "expert", "", return_value_as_last_message=True)
    return AgentTool(expert, return_value_as_last_message=True)


def in_function(expert):
    async def consult(task: str) -> str:
        return await ask(expert, task)

    return consult


async def ask(agent, text):
    return (await within(agent.run(task=text))).messages[-1].content


async def waiting_turn(agent, trap):
    turn = asyncio.create_task(agent.run(task="wait"))
    await eventually(lambda: trap.waiting)
    return turn


SHAPES = {
    "tool": lambda step, _: assistant(tool=step),
    "agent as a tool": lambda step, _: assistant(tool=as_tool(assistant("expert", before=step))),
    "team": lambda step, _: team(assistant("clerk", step)),
    "team on the runtime": lambda step, runtime: team(assistant("clerk", step), runtime=runtime),
    "team as a tool": lambda step, _: assistant(tool=as_tool(team(assistant("clerk", step), "expert"))),
}


@pytest.mark.parametrize("shared", [True, False], ids=["object", "factory"])
@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
async def test_cancelled_turn_stops_and_leaves_no_trace_unless_kept(there, here, shape, shared):
    trap = Trap()
    await host(there, shape(trap.step, there) if shared else lambda: shape(trap.step, there), keep_failed=False)
    ann = RemoteAgent(here, "desk")
    first = await within(ann.run(task="one"))
    before = await ann.save_state()
    turn = await waiting_turn(ann, trap)
    assert await within(ann.save_state()) == before
    turn.cancel()
    await eventually(lambda: not trap.waiting)
    assert await ann.save_state() == before
    second = await within(ann.run(task="two"))
    assert (second.messages[-1].content, len(second.messages) >= len(first.messages)) == ("one two", True)
    assert await ask(RemoteAgent(here, "desk"), "other") == "other"


@pytest.mark.parametrize("build", [lambda agent: agent, team], ids=["agent", "team"])
async def test_failed_turn_leaves_no_trace_without_a_store(cluster, build):
    runtime = await cluster.host()
    await host(runtime, lambda: build(assistant(before=Trap().step)))
    ann = RemoteAgent(runtime, "desk")
    await ask(ann, "one")
    with pytest.raises((ConnectionError, RuntimeError), match="rate limit"):
        await ask(ann, "fail")
    assert await ask(ann, "two") == "one two"


async def test_shutdown_frees_a_team_and_tells_it_of_the_tool_that_was_cut_off(cluster, there, here, store):
    trap = Trap()
    await host(there, team(assistant("clerk", trap.step)))
    ann = RemoteAgent(here, "desk")
    await ask(ann, "one")
    turn = await waiting_turn(ann, trap)
    await within(there.close())
    await asyncio.gather(turn, return_exceptions=True)
    await host(await cluster.host(state=store), team(assistant("clerk")))
    assert re.fullmatch(r"one \[.*may have had its effect.*: wait\] two", await ask(ann, "two"))
    assert not trap.waiting


@pytest.mark.parametrize("shared", [True, False], ids=["object", "factory"])
async def test_agent_that_ignores_cancellation_is_not_reused_while_it_runs(there, here, monkeypatch, shared):
    monkeypatch.setattr("zmqagents.conversations.turn.CLEANUP_S", 0.05)
    trap = Trap()

    async def stubborn(task):
        while task == "wait" and not trap.released.is_set():
            with suppress(asyncio.CancelledError):
                await trap.step(task)

    await host(there, assistant(before=stubborn) if shared else lambda: assistant(before=stubborn))
    ann = RemoteAgent(here, "desk")
    (await waiting_turn(ann, trap)).cancel()
    try:
        if shared:
            with pytest.raises(RuntimeError, match="a cancelled turn is still running"):
                await ask(ann, "one")
            trap.released.set()
        assert await ask(ann, "one") == "one"
    finally:
        trap.released.set()


EXPERTS = {
    "AgentTool": lambda expert, _: assistant(tool=as_tool(expert)),
    "function": lambda expert, _: assistant(tool=in_function(expert)),
    "shared by a factory": lambda expert, _: lambda: assistant(tool=as_tool(expert)),
    "shared by teams": lambda expert, _: lambda: RoundRobinGroupChat([expert], name="desk", max_turns=1),
    "remote": lambda _, runtime: assistant(tool=as_tool(RemoteAgent(runtime, "expert"))),
}


@pytest.mark.parametrize("build", EXPERTS.values(), ids=EXPERTS)
async def test_inner_agent_has_a_persisted_history_per_conversation(cluster, store, build):
    here = await cluster.host()
    await host(here, lambda: assistant("expert"))
    for turns in (1, 2):
        there = await cluster.host(state=store)
        await host(there, build(assistant("expert"), there))
        answers = await asyncio.gather(*(ask(RemoteAgent(here, "desk", conversation=name), name) for name in "abc"))
        assert answers == [" ".join(name * turns) for name in "abc"]
        await within(there.close())


async def test_parallel_calls_of_one_turn_take_turns_at_a_shared_agent(there, here):
    async def both(task: str) -> str:
        return "".join(await asyncio.gather(*(ask(RemoteAgent(there, "expert"), text) for text in task)))

    await host(there, assistant("expert"))
    await host(there, assistant(tool=both))
    assert await ask(RemoteAgent(here, "desk"), "ab") == "ab"


async def test_limits_queue_turns_but_not_a_pause(there, here):
    trap = Trap()
    await host(there, lambda: team(assistant(before=trap.step)), per_cluster=1, max_queued=0)
    ann = RemoteAgent(here, "desk")
    turn = await waiting_turn(ann, trap)
    with pytest.raises(BackpressureError):
        await ask(RemoteAgent(here, "desk"), "one")
    await within(ann.on_pause(CancellationToken()))
    trap.released.set()
    await within(turn)
    await within(ann.on_resume(CancellationToken()))


@pytest.mark.parametrize("option", [{"per_process": 0}, {"expire_s": -1}], ids=str)
async def test_invalid_option_is_refused(cluster, option):
    with pytest.raises(ConfigError, match=next(iter(option))):
        await host(cluster.make(), assistant(), **option)


async def test_per_agent_is_no_option(cluster):
    with pytest.raises(TypeError, match="per_agent"):
        await host(cluster.make(), assistant(), per_agent=1)


async def test_turn_with_an_id_streams_and_succeeds_once(there, here):
    await host(there, assistant(before=Trap().step))
    ann = RemoteAgent(here, "desk")
    with pytest.raises(ConnectionError):
        await ask(ann.with_turn_id("1"), "fail")
    streamed = [type(one).__name__ async for one in ann.with_turn_id("1").run_stream(task="fail")]
    assert "ModelClientStreamingChunkEvent" in streamed
    assert await asyncio.gather(*(ask(ann.with_turn_id("2"), "two") for _ in range(2))) == ["fail two"] * 2
    assert await ask(ann.with_turn_id("1"), "fail") == "fail"
    with pytest.raises(ValueError, match="another message"):
        await ask(ann.with_turn_id("1"), "other")


@pytest.mark.parametrize("build", [lambda agent: agent, team], ids=["agent", "team"])
async def test_job_is_retried_under_its_id_and_can_be_rejoined(cluster, there, here, build):
    turns, trap = [], Trap()

    def refund(task: str) -> str:
        turns.append(current_turn())
        return ""

    await host(there, lambda: build(assistant(tool=refund, before=trap.step)))
    ann, retry = RemoteAgent(here, "desk", conversation="ann"), Retry(on=ConnectionError, backoff_s=0.01)
    jobs = await asyncio.gather(*(ann.submit("fail", turn_id="t", retry=retry) for _ in range(2)))
    assert (await within(jobs[1].result())).chat_message.content == "fail"
    rejoined = RemoteAgent(await cluster.host(), "desk", conversation="ann").job("t")
    assert [part.message.content async for part in rejoined.parts()][-1] == "fail"
    assert [(turn.agent, turn.conversation, turn.id) for turn in turns] == [
        ("desk", "ann", "t")
    ]  # the retry replays the tool
    with pytest.raises(JobConflictError):
        await ann.submit("other", turn_id="t")
    await ask(RemoteAgent(here, "desk").with_turn_id("t"), "one")
    assert turns[0].idempotency_key != turns[1].idempotency_key


async def test_interrupted_job_does_not_queue_again(cluster, there, here, store):
    trap, started = Trap(), []

    async def step(task):
        started.append(current_turn().id)
        await trap.step(task)

    async def queue_reaches(depth):
        while sum(queue.depth for queue in (await heir.stats()).queues) != depth:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    await host(there, lambda: assistant(before=step), per_process=1)
    jobs = [await RemoteAgent(here, "desk").submit("wait", turn_id="interrupted")]
    await eventually(lambda: started)
    heir = await cluster.host(state=store)
    await host(heir, lambda: assistant(before=step), per_process=1)
    await heir.wait_for_agents("desk", 2)
    keys = (str(key) for key in range(1_000) if node_of(heir).directory.home(f"desk/{key}") == node_of(heir).node_id)
    for name in ("running", "queued"):
        jobs.append(await RemoteAgent(heir, "desk", conversation=next(keys)).submit("wait", turn_id=name))
        await eventually(lambda: "running" in started)
    await within(queue_reaches(1))
    await within(there.close())
    await within(queue_reaches(2))
    trap.released.set()
    await within(asyncio.gather(*(job.result() for job in jobs)))
    assert started == ["interrupted", "running", "interrupted", "queued"]


async def test_text_call_streams_tokens(there, here):
    await host(there, assistant)
    async with here.stream("one two", AgentId("desk", "ann")) as parts:
        assert [part async for part in parts] == ["one", "two"]


async def test_dropped_teams_leave_nothing_registered(there, here):
    async def visit():
        visitor = RoundRobinGroupChat([Speaker("ann")], max_turns=1, runtime=there)
        await ask(visitor, "one")
        return visitor

    kept = await visit()
    for _ in range(5):
        await visit()
    await eventually(there._is_idle)
    gc.collect()
    await visit()
    record = node_of(there).record
    assert len(record.types) == len(registry_of(there).catalog.instances) == 4
    assert {entry.agent_type for entry in record.subscriptions.values()} == set(record.types)
    assert await ask(kept, "two") == "ann 2"
