"""A place keeps its messages through the rarer replays. ``tests/differential/effects`` has the common ones."""

import asyncio

import pytest
from autogen_core import AgentId, TopicId
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai import Agent, ModelResponse, ModelRetry, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from tests.differential.effects.story import host_ledgers, lines_of
from tests.support.clusters import eventually
from tests.unit.runtime.durable.steps.scripts import calls, flaky, reach
from tests.unit.runtime.durable.workers import gates
from zmqagents import Retry, conversations

pytestmark = pytest.mark.slow

AGAIN = Retry(attempts=3, backoff_s=0.01)


@pytest.fixture
async def chat(host):
    await host_ledgers(host)
    return conversations.Conversation(host, "shop", "ann")


async def book(runtime, text):
    """Sends a job with the text, and an event that is always the same."""
    calls[text] += 1
    await runtime.publish_message("credit", TopicId("notes", "events"))
    return await (await runtime.submit(text, AgentId("ledger", "jobs"))).result()


async def booked(runtime):
    return await lines_of(runtime, "jobs"), len(await lines_of(runtime, "events"))


async def host_output_function(runtime, function, *responses):
    """Each response lists the texts with which the model calls the function."""

    async def model(messages, info):
        texts = responses[len(messages) // 2]
        return ModelResponse([ToolCallPart(info.output_tools[0].name, {"text": text}) for text in texts])

    agent = Agent(FunctionModel(model), output_type=function, retries=3)
    await conversations.host(runtime, agent, name="shop", stream=False)


async def test_turn_that_is_retried_after_a_later_one_does_not_send_again(host, chat):
    async def order(state):
        await book(host, state["messages"][-1].content)
        await flaky("model")

    graph = StateGraph(MessagesState).add_node(order).add_edge(START, "order").compile()
    await conversations.host(host, graph, name="shop")
    failed = await chat.submit("tea")
    await reach(failed, "failed")
    await chat.send("milk")
    await failed.retry()
    await failed.result()

    assert calls["tea"] == 2
    assert await booked(host) == (["tea", "milk"], 2)


@pytest.mark.parametrize("responses", [[["tea"], ["milk"]], [["tea", "milk"]]], ids=["two responses", "one"])
async def test_retry_skips_a_finished_output_function_and_sends_for_the_next(host, chat, responses):
    async def order(text: str) -> str:
        if text == "tea":
            raise ModelRetry(await book(host, text))
        await flaky("milkman")
        return await book(host, text)

    await host_output_function(host, order, *responses)
    turn = await chat.submit("Go", retry=AGAIN)

    assert (await turn.result()).text == "milk 2"
    assert await booked(host) == (["tea", "milk"], 2)
    assert calls["tea"] == 1


async def test_hand_over_does_not_repeat_an_output_function_that_has_just_finished(host, chat, start_host):
    async def start_worker():
        async def order(text: str) -> str:
            receipt = await book(worker, text)
            await gates["return"].wait()
            return receipt

        worker = await start_host(drain_timeout_s=30)
        await host_output_function(worker, order, ["tea"])
        return worker

    first = await start_worker()
    turn = await chat.submit("Go")
    await eventually(lambda: "return" in gates)
    await start_worker()
    await first.wait_for_agents("shop", 2)
    asyncio.get_running_loop().call_later(1, gates["return"].set)
    await first.stop()

    assert (await turn.result()).text == "tea 1"
    assert await booked(host) == (["tea"], 1)
    assert calls["tea"] == 1
