"""Deadlines, persisted fields, refusals, redone jobs, and turns of OpenAI's Agents SDK."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from types import SimpleNamespace

import agents
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from msgspec.structs import replace

from tests.compatibility.claims import until_waiting
from tests.integration.conversations.histories import outlines
from tests.support.openai_provider import Provider, call
from zmqagents import step, wait_for_signal
from zmqagents.conversations import Conversation, host
from zmqagents.runtime.durable.core.message import Kind
from zmqagents.runtime.runtime import internals_of
from zmqagents.runtime.schema import key_of

RELEASES = ("0.7.0",)

current = SimpleNamespace(half="")
DAY_S = 86_400
PLANNER = AgentId("planner", "ann")
ran = []
prompts = []


@dataclass
class Leg:
    means: str


@dataclass
class Trip:
    legs: list[Leg] = field(default_factory=list)


async def respond(request):
    """Calls the tools that the last message names, one by one, and then lists the conversation's results."""
    items = request["input"]
    prompts.append([item["content"] for item in items if item.get("role") == "user"])
    start = max(index for index, item in enumerate(items) if item.get("role") == "user")
    tools = items[start]["content"].split()[sum("output" in item for item in items[start:]) :]
    reply = call(tools[0]) if tools else "; ".join(item["output"] for item in items if "output" in item)
    if tools[:1] == ["bus"] and current.half == "begin":
        reply = 500
    return f"{current.half}{len(prompts)}", reply


def clerk(provider):
    async def book(ctx: agents.RunContextWrapper):
        ran.append(ctx.tool_name)
        ctx.context.legs.append(Leg(ctx.tool_name))
        return " ".join(leg.means for leg in ctx.context.legs)

    def policy(_ctx, _agent, items):
        return agents.GuardrailFunctionOutput(None, items[-1]["content"] == "rocket")

    needs_approval = {"train": False, "bus": False, "flight": True}
    tools = [
        agents.function_tool(book, name_override=name, needs_approval=needs) for name, needs in needs_approval.items()
    ]
    model = agents.OpenAIResponsesModel("scripted", provider.client(respond))
    guardrail = agents.InputGuardrail(policy, run_in_parallel=False)
    return agents.Agent("clerk", model=model, tools=tools, input_guardrails=[guardrail])


def work(name, result):
    ran.append(name)
    return result


class Planner(RoutedAgent):
    """Its job fails unless its second step has run more than once."""

    def __init__(self):
        super().__init__("Plans trips")

    @rpc
    async def on_plan(self, message: str, ctx: MessageContext) -> str:
        await step("charge", work, "charge", None)
        if (route := await step("route", lambda: work("route", ran.count("route") or current.half))) == "begin":
            raise ValueError("nonsense")
        await wait_for_signal("go")
        return f"route {route}"


async def turn(chat, text="", **given):
    return await (await chat.submit(text, **given)).result()


async def start(scene, provider, ended):
    """Returns the runtime, and the conversations by name."""
    current.half = scene.half
    ran.clear()
    prompts.clear()
    agents.set_tracing_disabled(disabled=True)
    runtime = scene.runtime()
    await Planner.register(runtime, "planner", Planner)
    with_trip = {"options": lambda _: {"context": Trip()}, "persisted_fields": ["legs"]}
    await host(runtime, clerk(provider), name="clerk", answer_timeout_s=DAY_S, on_turn_ended=ended.put, **with_trip)
    await runtime.start()
    return runtime, {name: Conversation(runtime, "clerk", name) for name in ("approved", "expired", "failed")}


async def begin(scene):
    runtime, chats = await start(scene, Provider(), asyncio.Queue())
    await turn(chats["approved"], "train")
    assert (await turn(chats["approved"], "rocket")).refusal == "policy"
    await turn(chats["approved"], "train flight")
    await turn(chats["expired"], "train flight")
    with suppress(Exception):
        await turn(chats["failed"], "train bus", turn_id="t1")
    assert (await chats["failed"].turn("t1").status()).state == "failed"

    for name in ("redone", "failed"):
        ran.clear()
        job = await runtime.submit("Rome", PLANNER, job_id=name)
        with suppress(ValueError):
            await job.result()
        if name == "redone":
            await job.retry(from_step="route")
            await until_waiting(job, "go")


async def finish_turns(chats):
    chat = chats["approved"]
    assert [entry.refusal for entry in (await chat.history())[1::2]] == [None, "policy", None]
    [request] = await chat.pending()
    assert (request.tool, request.expires is None, request.tool_call_id is None) == ("flight", False, False), request
    response = await turn(chat, answers={request.id: True})
    assert response.text == "train; train train; train train flight", response
    assert (ran, prompts) == (["flight"], [["train", "rocket", "train flight"]]), (ran, prompts)

    retried = chats["failed"].turn("t1")
    await retried.retry()
    await retried.result()
    assert await outlines(chats["failed"]) == [["train: train", "bus: train bus", "train; train bus"]]
    assert (ran, (await retried.status()).warnings) == (["flight", "bus"], ()), ran


async def finish_deadline(runtime, chat, ended):
    records = internals_of(runtime).records()
    prefix = key_of(str(await chat.agent_id()), Kind.REMINDER, "")
    [[deadline]] = [page async for page in records.with_prefix(prefix)]
    now_ms = records.clock.now_ms()  # as if the day had passed
    await records.put(replace(await records.get(deadline.key), due_ms=now_ms, planned_ms=now_ms))
    while (event := await ended.get()).conversation != "expired" or event.requests:
        pass
    assert ((await chat.history())[-1].text, await chat.pending()) == ("train; expired", []), await chat.history()


async def finish(scene):
    ended = asyncio.Queue()
    provider = Provider()
    try:
        runtime, chats = await start(scene, provider, ended)
        await finish_turns(chats)
        await finish_deadline(runtime, chats["expired"], ended)
    finally:
        await provider.close()
    ran.clear()
    await runtime.job(PLANNER, "failed").retry(from_step="route")  # it needs no force, since steps have their roles
    for name, expected in {"redone": "route 1", "failed": "route finish"}.items():
        job = runtime.job(PLANNER, name)
        await job.signal("go")
        outcome = await job.result(), (await job.status()).warnings
        assert outcome == (expected, ()), (name, outcome)
    assert ran == ["route"], ran
