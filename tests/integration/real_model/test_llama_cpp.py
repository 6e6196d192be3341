"""Hosted agents on a real model in llama.cpp. The temperature is 0, and the tests assert on calls, never on words."""

import asyncio
from contextlib import aclosing

import pytest

from tests.support.clusters import within
from tests.support.real_model import require_real_model, serving
from tests.support.timeouts import DEADLINE_S
from zmqagents.conversations import Conversation, TextDelta

MODEL_S = 5 * DEADLINE_S  # the server computes on one thread, beside the other tests
REFUND = "Refund 10 percent of order 17."
PACKAGES = {
    "pydantic_ai": "pydantic_ai.models.openai",
    "langgraph": "langchain_openai",
    "openai_agents": "agents",
    "agentchat": "autogen_ext.models.openai",
    "agent_framework": "agent_framework_openai",
}

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(4 * MODEL_S)]


@pytest.fixture
def url():
    """A server for each test, since the prompts that it has cached can affect an answer."""
    require_real_model()
    with serving() as environment:
        yield environment["OPENAI_BASE_URL"]


@pytest.fixture
def chat(url, there):
    return Conversation(there, "shop", "ann")


@pytest.fixture
def start(url, there, cluster, store, launch):
    async def start_worker(framework, api="completions", stream=True):
        pytest.importorskip(PACKAGES[framework])
        runtime = {"cluster": cluster.name, "seeds": cluster.endpoints(), "state": store}
        worker = await launch("tea_shop", framework=framework, api=api, stream=stream, url=url, runtime=runtime)
        await worker.report("ready", MODEL_S)
        await there.wait_for_agents("shop", 1, DEADLINE_S)
        return worker

    return start_worker


async def next_tool(worker, turn):
    """The report of the next tool that begins. Fails at once if the turn ends instead."""
    began, ended = asyncio.create_task(worker.report("tool", MODEL_S)), asyncio.create_task(turn.result())
    done, pending = await asyncio.wait([began, ended], return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    assert began in done, ended.result()
    return began.result()


async def finish(worker, turn):
    """Let one tool return. A further call would keep the turn from ending."""
    await worker.tell("return")
    assert not (await within(turn.result(), MODEL_S)).requests


async def approved_refund(chat):
    [request] = (await within((await chat.submit(REFUND)).result(), MODEL_S)).requests
    return await chat.answer({request.id: True})


async def tool_approval_and_kill(chat, start, framework):
    """Returns the worker that has taken over."""
    worker = await start(framework)
    turn = await chat.submit("Look up order 17.")
    assert (await next_tool(worker, turn))["call"] == ["look_up", 17]
    await finish(worker, turn)

    turn = await approved_refund(chat)
    refund = await next_tool(worker, turn)
    assert refund["call"] == ["refund", 17, 10]
    await worker.end()

    worker = await start(framework)
    assert await next_tool(worker, turn) == refund  # with the same key, and without another approval
    await finish(worker, turn)
    messages = [message for entry in await chat.history() for message in entry.messages]
    assert [one.name for one in messages if one.kind == "tool" and one.has_result] == ["look_up", "refund"]
    return worker


async def stop_in_tool(chat, worker):
    turn = await chat.submit("Look up order 18.")
    assert (await next_tool(worker, turn))["call"] == ["look_up", 18]
    assert await within(turn.cancel(keep=True))


async def first_text(turn):
    async with aclosing(turn.parts()) as parts:
        async for part in parts:
            if isinstance(part.message, TextDelta):
                return part.message.text
    return None


async def test_approved_call_survives_a_kill(chat, start):
    await tool_approval_and_kill(chat, start, "pydantic_ai")


@pytest.mark.soak
@pytest.mark.parametrize("framework", PACKAGES)
async def test_conversation_goes_on_after_a_kill_and_stop(chat, start, framework):
    worker = await tool_approval_and_kill(chat, start, framework)
    await stop_in_tool(chat, worker)
    turn = await chat.submit("Write a long poem about tea.")
    assert await within(first_text(turn), MODEL_S)
    assert await within(turn.cancel(keep=True))
    assert (await next_tool(worker, await chat.submit("Look up order 19.")))["call"] == ["look_up", 19]


@pytest.mark.soak
async def test_responses_api_takes_a_message_after_stop(chat, start):
    worker = await start("openai_agents", "responses")
    await stop_in_tool(chat, worker)
    assert (await next_tool(worker, await approved_refund(chat)))["call"] == ["refund", 17, 10]


@pytest.mark.soak
async def test_responses_api_gives_pydantic_ai_the_arguments_only_without_a_stream(chat, start):
    worker = await start("pydantic_ai", "responses")
    with pytest.raises(Exception, match="stream=False"):
        await approved_refund(chat)
    await worker.end()
    worker = await start("pydantic_ai", "responses", stream=False)
    assert (await next_tool(worker, await approved_refund(chat)))["call"] == ["refund", 17, 10]
