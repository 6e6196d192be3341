"""What release 0.7.0 has added to stored data. One release runs ``begin`` and crashes, and another runs ``finish``.

Arguments: that function's name, a store's URL, and the cluster's name. It prints the version of zmqagents.
"""

import asyncio
import os
import sys
from contextlib import suppress
from dataclasses import dataclass, field

import agents
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from msgspec.structs import replace

from tests.compatibility.claims import until_waiting
from tests.integration.conversations.histories import outlines
from tests.support.openai_provider import Provider, call
from zmqagents import ZmqAgentRuntime, __version__, step, wait_for_signal
from zmqagents.conversations import Conversation, host
from zmqagents.runtime.durable.core.message import Kind
from zmqagents.runtime.runtime import internals_of
from zmqagents.runtime.schema import key_of

HALF = sys.argv[1]
PLANNER = AgentId("planner", "ann")
ended = asyncio.Queue()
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
    if tools[:1] == ["bus"] and HALF == "begin":
        reply = 500
    return f"{HALF}{len(prompts)}", reply


def clerk():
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
    model = agents.OpenAIResponsesModel("scripted", Provider().client(respond))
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
        if (route := await step("route", lambda: work("route", ran.count("route") or HALF))) == "begin":
            raise ValueError("nonsense")
        await wait_for_signal("go")
        return f"route {route}"


async def turn(chat, text="", **given):
    return await (await chat.submit(text, **given)).result()


async def begin(runtime, chats):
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


async def finish_deadline(runtime, chat):
    records = internals_of(runtime).records()
    prefix = key_of(str(await chat.agent_id()), Kind.REMINDER, "")
    [[deadline]] = [page async for page in records.with_prefix(prefix)]
    now_ms = records.clock.now_ms()  # as if the day had passed
    await records.put(replace(await records.get(deadline.key), due_ms=now_ms, planned_ms=now_ms))
    while (event := await ended.get()).conversation != "expired" or event.requests:
        pass
    assert ((await chat.history())[-1].text, await chat.pending()) == ("train; expired", []), await chat.history()


async def finish(runtime, chats):
    await finish_turns(chats)
    await finish_deadline(runtime, chats["expired"])
    ran.clear()
    await runtime.job(PLANNER, "failed").retry(from_step="route")  # it needs no force, since steps have their roles
    for name, expected in {"redone": "route 1", "failed": "route finish"}.items():
        job = runtime.job(PLANNER, name)
        await job.signal("go")
        outcome = await job.result(), (await job.status()).warnings
        assert outcome == (expected, ()), (name, outcome)
    assert ran == ["route"], ran


async def main(url, cluster):
    agents.set_tracing_disabled(disabled=True)
    runtime = ZmqAgentRuntime(cluster=cluster, discovery="none", listen="loopback", state=url)
    await Planner.register(runtime, "planner", Planner)
    with_trip = {"options": lambda _: {"context": Trip()}, "persisted_fields": ["legs"]}
    await host(runtime, clerk(), name="clerk", answer_timeout_s=86_400, on_turn_ended=ended.put, **with_trip)
    await runtime.start()
    chats = {name: Conversation(runtime, "clerk", name) for name in ("approved", "expired", "failed")}
    await {"begin": begin, "finish": finish}[HALF](runtime, chats)
    print(__version__, flush=True)  # noqa: T201
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[2:]))
