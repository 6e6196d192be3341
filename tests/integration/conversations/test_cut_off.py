"""An answer that a token limit has ended is marked as such, wherever a caller reads it."""

import asyncio
import json

import httpx
import pytest

from tests.integration.conversations import real_clients
from tests.integration.conversations.real_clients import Shop
from tests.support.clusters import within
from tests.support.strict_provider import ANSWER, AT_LIMIT, StrictProvider
from zmqagents.conversations import Conversation, FunctionAdapter, TurnResponse, ask, host
from zmqagents.http import create_app

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
async def shop(there):
    provider = StrictProvider()
    yield Shop(Conversation(there, "shop", "ann"), provider)
    await provider.close()


def agent_of(shop, framework=real_clients.pydantic_ai, api="completions", **fields):
    return framework(api, shop.provider.url, *shop.tools(), **fields)


def graph_of(*nodes):
    graphs = pytest.importorskip("langgraph.graph")
    return graphs.StateGraph(graphs.MessagesState).add_sequence(nodes).set_entry_point(nodes[0].__name__).compile()


async def response_to(shop, *replies, **given):
    return await within((await shop.submit(*replies, **given)).result())


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize(
    ("framework", "api"),
    [
        pytest.param(framework, api, marks=[] if api == "completions" else pytest.mark.soak)
        for framework, apis in real_clients.APIS.items()
        for api in apis
        if framework is not real_clients.openai_agents or api == "completions"
    ],
)
async def test_only_the_turn_that_meets_the_limit_is_cut_off(shop, there, framework, api, stream):
    fields = {"model_client_stream": stream} if framework is real_clients.agentchat else {}
    await host(there, agent_of(shop, framework, api, **fields), name="shop", stream=stream)
    responses = [await response_to(shop, ["pay"], AT_LIMIT), await response_to(shop)]
    assert [response.cut_off for response in responses] == [True, False]
    assert [entry.cut_off for entry in await shop.chat.history()] == [False, True, False, False]


@pytest.mark.parametrize("stream", [True, False])
async def test_openai_agents_fail_the_turn_on_the_responses_api(shop, there, stream):
    await host(there, agent_of(shop, real_clients.openai_agents, "responses"), name="shop", stream=stream)
    with pytest.raises(Exception, match="max_output_tokens"):
        await response_to(shop, AT_LIMIT)


@pytest.mark.parametrize("replies", [[AT_LIMIT, []], [[], AT_LIMIT]])
async def test_model_of_an_openai_guardrail_does_not_count(shop, there, replies):
    agents = pytest.importorskip("agents")
    agent = agent_of(shop, real_clients.openai_agents)

    @agents.output_guardrail
    async def check(*_):
        await agents.Runner.run(agent, "Is it polite?")
        return agents.GuardrailFunctionOutput(None, tripwire_triggered=False)

    await host(there, agent.clone(output_guardrails=[check]), name="shop")
    response = await response_to(shop, *replies)
    assert (response.cut_off, len(shop.provider.prompts)) == (replies[0] == AT_LIMIT, 2)


async def test_graph_is_cut_off_although_a_later_node_calls_another_model(shop, there):
    model = real_clients.chat_model("completions", shop.provider.url)

    async def answer(state):
        return {"messages": [await model.ainvoke(state["messages"])]}

    async def choose_title(_):
        await model.ainvoke("A title, please.")

    await host(there, graph_of(answer, choose_title), name="shop")
    assert (await response_to(shop, AT_LIMIT)).cut_off


@pytest.mark.parametrize("replies", [[AT_LIMIT], [AT_LIMIT, []]])
@pytest.mark.parametrize("is_graph", [False, True])
async def test_another_worker_knows_how_the_last_replayed_call_has_ended(shop, cluster, store, replies, is_graph):
    agent_of(shop)  # imports Pydantic AI, whose calls a turn records only if it was imported before
    model, has_written = real_clients.chat_model("completions", shop.provider.url), asyncio.Event()

    async def write(_):
        for _reply in replies:
            await (model.ainvoke if is_graph else agent_of(shop).run)("Write.")

    async def hang_once(_):
        if not has_written.is_set():
            has_written.set()
            await asyncio.Event().wait()

    async def function(text):
        await write(text)
        await hang_once(text)

    async def start_worker():
        worker = await cluster.host(state=store, drain_timeout_s=0.1)
        agent, adapter = (graph_of(write, hang_once), None) if is_graph else (function, FunctionAdapter)
        await host(worker, agent, name="writer", adapter=adapter)
        return worker

    shop.provider.replies += replies
    first = await start_worker()
    await Conversation(first, "writer", "ann").submit("Hi", turn_id="m1")
    await within(has_written.wait())
    await first.close()
    response = await within(Conversation(await start_worker(), "writer", "ann").turn("m1").result())
    assert (response.cut_off, len(shop.provider.prompts)) == (replies[-1] == AT_LIMIT, len(replies))


@pytest.mark.parametrize("is_approved", [True, False])
async def test_draft_stays_cut_off_after_a_question_unless_it_is_rewritten(shop, there, is_approved):
    async def write(text):
        draft = await agent_of(shop).run(text)
        return (draft if await ask("Good?", kind="approval") else await agent_of(shop).run("Again.")).output

    await host(there, write, name="shop", adapter=FunctionAdapter)
    [request] = (await response_to(shop, AT_LIMIT)).requests
    response = await response_to(shop, answers={request.id: is_approved})
    assert (response, response.cut_off) == (TurnResponse(ANSWER), is_approved)


@pytest.mark.parametrize(("reply", "reason", "flag"), [(AT_LIMIT, "length", True), ([], "stop", None)])
async def test_http_clients_get_the_flag_only_if_it_is_true(shop, there, reply, reason, flag):
    await host(there, agent_of(shop), name="shop")
    shop.provider.replies.append(reply)
    message = {"id": "m1", "role": "user", "parts": [{"type": "text", "text": "Hi"}]}
    transport = httpx.ASGITransport(create_app(there, conversations=["shop"], no_login=True))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        stream = await client.post("/ai-sdk/shop", json={"id": "c", "trigger": "submit-message", "messages": [message]})
        turn, chat = [(await client.get(f"/conversations/shop/c{path}")).json() for path in ("/turns/m1", "")]
    finish = json.loads(stream.text.split("data: ")[-2])
    assert (finish["finishReason"], finish["messageMetadata"].get("cutOff")) == (reason, flag)
    assert [said.get("cut_off") for said in (turn["response"], *chat["history"])] == [flag, None, flag]
