"""A kept turn is valid for strict providers, and tells their models what its tools have done.

Each story ends a turn early. Then comes a new message, whose prompt goes through the framework's real client.
"""

import asyncio
import json

import pytest

from tests.integration.conversations import real_clients
from tests.integration.conversations.real_clients import REPORT, Shop
from tests.support.clusters import eventually, within
from tests.support.strict_provider import ANSWER, CUT, SEARCH, StrictProvider
from zmqagents.conversations import Conversation, FunctionAdapter, ask, host
from zmqagents.conversations.replay.recording import LOST_RESULT

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def failure(shop):
    await shop.fail(["pay"])  # the next message keeps it


async def stop_at_once(shop):
    await shop.stop_in_model()


async def stop_in_answer(shop):
    await shop.stop_in_model(["pay"])


async def stop_in_parallel_tool(shop):
    turn = await shop.submit(["wait", "pay"])
    await eventually(lambda: shop.results)
    assert await turn.cancel(keep=True)


async def declined(shop):
    await shop.chat.send(answers={await shop.request(): False})


async def dismissed(shop):
    await shop.request()
    assert await shop.chat.dismiss(keep=True)


async def failure_after_approval(shop):
    await shop.fail(answers={await shop.request(): True})
    assert await shop.chat.dismiss(keep=True)


async def long_result(shop):
    assert await (await shop.fail(["report"])).cancel(keep=True)


async def pending_server_tool(shop):
    await shop.stop_in_model([SEARCH, "pay"])


STORIES = {
    failure: ["Receipt 4711"],
    stop_at_once: [],
    stop_in_answer: ["Receipt 4711"],
    stop_in_parallel_tool: ["Receipt 4711"],
    declined: ["Receipt 4711"],
    dismissed: ["Receipt 4711"],
    failure_after_approval: ["Receipt 4711", "Refund 815"],
    long_result: [REPORT],
    pending_server_tool: ["Receipt 4711"],
}
"""The results of the tools that finish in each story."""
SAMPLE = [
    (stop_at_once, "completions"),
    (long_result, "completions"),
    (stop_in_parallel_tool, "completions"),
    (failure_after_approval, "responses"),
    (dismissed, "messages"),
    (pending_server_tool, "messages"),
]


def cells():
    """Yield the whole table. All but a sample are soaks."""
    for framework, apis in real_clients.APIS.items():
        for story in STORIES:
            has_server_tools = "messages" in apis and framework is not real_clients.agentchat  # its client drops them
            usable = apis if story is not pending_server_tool else ["messages"] * has_server_tools
            for api in usable:
                for stream in (True, False):
                    is_sample = stream and (story, api) in SAMPLE
                    name = f"{framework.__name__}-{api}-{story.__name__}-{'streamed' if stream else 'whole'}"
                    yield pytest.param(
                        framework, api, story, stream, id=name, marks=[] if is_sample else pytest.mark.soak
                    )


@pytest.fixture
async def provider():
    server = StrictProvider()
    yield server
    await server.close()


@pytest.mark.parametrize(("framework", "api", "story", "stream"), list(cells()))
async def test_next_prompt_is_valid_and_has_each_result(provider, there, framework, api, story, stream):
    shop = Shop(Conversation(there, "shop", "ann"), provider)
    await host(there, framework(api, provider.url, *shop.tools()), name="shop", stream=stream, keep_failed=True)
    provider.is_llama_cpp = framework is not real_clients.pydantic_ai
    await within(story(shop))
    (reply,) = await within(asyncio.gather(shop.chat.send("And now?"), return_exceptions=True))
    assert provider.refusals == []
    assert (reply.text, shop.results) == (ANSWER, STORIES[story])
    prompt, history = provider.prompts[-1], repr(await shop.chat.history())
    assert [prompt.count(text) for text in ["Please.", *shop.results]] == [1] * (1 + len(shop.results))
    assert prompt.count("[This turn ") == (story is not declined)
    assert "[This turn " not in history
    assert all(result[:100] in history for result in shop.results)


@pytest.mark.parametrize(
    ("framework", "api"),
    [
        pytest.param(framework, api, marks=[] if api == "completions" else pytest.mark.soak)
        for framework, apis in real_clients.APIS.items()
        for api in apis
    ],
)
async def test_short_form_is_valid_and_lets_the_next_message_pass_an_overflow(provider, there, framework, api):
    shop = Shop(Conversation(there, "shop", "ann"), provider)
    await host(there, framework(api, provider.url, *shop.tools()), name="shop", keep_failed=True)
    provider.max_chars = len(REPORT)
    with pytest.raises(Exception, match="too long"):
        await within((await shop.submit(["report"])).result())
    assert (await within((await shop.chat.submit("And now?")).result())).text == ANSWER
    assert (provider.refusals, shop.results) == (["the prompt is too long"] * 2, [REPORT])
    assert [provider.prompts[-1].count(text) for text in ("Please.", "report (1 call)")] == [1, 1]


@pytest.mark.parametrize("stream", [True, False])
async def test_response_that_the_provider_has_paused_is_not_left_open(provider, there, stream):
    shop = Shop(Conversation(there, "shop", "ann"), provider)
    await host(there, real_clients.pydantic_ai("messages", provider.url, *shop.tools()), name="shop", stream=stream)
    await within(shop.stop_in_model(["pay"], [SEARCH]))
    assert (await shop.chat.send("And now?")).text == ANSWER
    assert [provider.prompts[-1].count(text) for text in ("Receipt 4711", "[This turn ")] == [1, 1]


@pytest.mark.parametrize("found", [[{"title": "Tea"}], {"title": "Tea"}, [], 7])
async def test_tool_that_a_node_calls_itself_is_kept_as_json(provider, there, found):
    graphs = pytest.importorskip("langgraph.graph")
    model = real_clients.chat_model("completions", provider.url)

    @pytest.importorskip("langchain_core.tools").tool
    async def search():
        """Searches the handbook."""
        return found

    async def answer(state):
        await search.ainvoke({})
        return {"messages": [await model.ainvoke(state["messages"])]}

    graph = graphs.StateGraph(graphs.MessagesState).add_node(answer).add_edge(graphs.START, "answer").compile()
    await host(there, graph, name="shop")
    shop = Shop(Conversation(there, "shop", "ann"), provider)
    await within(shop.stop_in_model())
    assert (await shop.chat.send("And now?")).text == ANSWER
    assert json.loads(provider.prompts[-1])["messages"][2]["content"] == json.dumps(found)


# -- the model is told of the calls that have finished, and of no others -----------------------------------------------

REPEATING_IDS = [framework for framework in real_clients.APIS if framework is not real_clients.openai_agents]
"""OpenAI's SDK fails a run in which an id repeats."""


@pytest.fixture
def shop(provider, there):
    return Shop(Conversation(there, "shop", "ann"), provider)


@pytest.fixture
def agent_with(framework, provider, shop):
    tools, guarded = shop.tools()
    return lambda *others: framework("completions", provider.url, [*tools, *others], guarded)


def run(framework, agent):
    if framework is real_clients.langgraph:
        return agent.ainvoke({"messages": [("user", "Go.")]})
    if framework is real_clients.openai_agents:
        return pytest.importorskip("agents").Runner.run(agent, "Go.")
    return agent.run(task="Go.") if framework is real_clients.agentchat else agent.run("Go.")


async def calls_in_next_prompt(shop):
    """Returns the tool of each call, and whether the model is told that it has finished."""
    shop.provider.replies.clear()
    await within(shop.chat.send("And now?"))
    messages = json.loads(shop.provider.prompts[-1])["messages"]
    tools = [call["function"]["name"] for message in messages for call in message.get("tool_calls") or ()]
    results = [str(message["content"]) for message in messages if message["role"] == "tool"]
    return [(tool, "Receipt" in text or LOST_RESULT in text) for tool, text in zip(tools, results, strict=True)]


@pytest.mark.parametrize("framework", [one for one in real_clients.APIS if one is not real_clients.langgraph])
async def test_failed_turn_with_only_a_malformed_call_is_rolled_back(provider, there, shop, agent_with):
    async def cancel(order: int) -> str:
        """Never runs. A graph would end its turn at such a call, and not fail."""

    await host(there, agent_with(cancel), name="shop", keep_failed=True)
    provider.arguments = CUT
    await within(shop.fail(["cancel"]))
    assert await calls_in_next_prompt(shop) == []


async def test_malformed_call_that_middleware_repairs_is_a_finished_tool(provider, there, shop):
    @pytest.importorskip("agent_framework").function_middleware
    async def repair(context, call_next):
        context.arguments = {}
        await call_next()

    agent = real_clients.agent_framework("completions", provider.url, *shop.tools(), middleware=[repair])
    await host(there, agent, name="shop", keep_failed=True)
    provider.arguments = CUT
    await within(shop.fail(["pay"]))
    assert (await calls_in_next_prompt(shop), shop.results) == ([("pay", True)], ["Receipt 4711"])


@pytest.mark.parametrize("first", [pytest.param("pay", marks=pytest.mark.soak), "charge"])
@pytest.mark.parametrize("framework", REPEATING_IDS)
async def test_call_that_raises_gets_no_result_of_another_with_its_id(provider, there, shop, agent_with, first):
    async def charge() -> str:
        """Succeeds only as the first call."""
        if shop.results:
            raise ValueError("out of credit")
        shop.results.append("Receipt 1")
        return "Receipt 1"

    await host(there, agent_with(charge), name="shop", keep_failed=True)
    provider.call_id = "call00000"
    await within(shop.fail([first], ["charge"]))
    assert await calls_in_next_prompt(shop) == [(first, True), ("charge", False)]


@pytest.mark.parametrize("framework", [one for one in REPEATING_IDS if one is not real_clients.pydantic_ai])
async def test_parallel_calls_with_one_id_get_their_own_results(provider, there, shop, agent_with):
    await host(there, agent_with(), name="shop")
    provider.call_id = "call00000"
    await within(stop_in_parallel_tool(shop))
    assert await calls_in_next_prompt(shop) == [("wait", False), ("pay", True)]


@pytest.mark.parametrize("framework", REPEATING_IDS)
async def test_subagents_call_is_told_apart_from_others_with_its_id(provider, there, shop, agent_with, framework):
    async def delegate() -> str:
        """Runs a subagent."""
        await run(framework, agent_with())

    await host(there, agent_with(delegate), name="shop")
    provider.call_id = "call00000"
    await within(shop.stop_in_model(["report"], ["delegate"], ["pay"]))
    assert (await calls_in_next_prompt(shop))[1:] == [("delegate", False), ("pay", True)]


@pytest.mark.parametrize("tool", ["refund", pytest.param("confirm", marks=pytest.mark.soak)])
@pytest.mark.parametrize("framework", real_clients.APIS)
async def test_short_form_omits_a_declined_call_but_no_other_with_its_id(there, shop, agent_with, framework, tool):
    async def confirm() -> str:
        """Returns a result although it is declined."""
        return str(await ask("May I?", kind="approval"))

    await host(there, agent_with(confirm), name="shop", keep_failed=True)
    provider = shop.provider
    provider.call_id, provider.max_chars = "call00000" if framework in REPEATING_IDS else None, len(REPORT)
    (request,) = (await within((await shop.submit(["pay"], [tool])).result())).requests
    with pytest.raises(Exception, match="too long"):
        await within((await shop.submit(["report"], answers={request.id: False})).result())
    await shop.chat.dismiss(keep=True)
    await within((await shop.chat.submit("And now?")).result())
    assert "had finished: pay (1 call), report (1 call)." in provider.prompts[-1]


@pytest.mark.parametrize("story", [failure, pytest.param(stop_in_answer, marks=pytest.mark.soak)])
@pytest.mark.parametrize("framework", [one for one in real_clients.APIS if one is not real_clients.langgraph])
async def test_kept_turn_of_a_function_names_its_tool(there, shop, agent_with, framework, story):
    agents = [agent_with(), agent_with()]

    async def sell(_text):
        await run(framework, agents.pop())

    await host(there, sell, name="shop", adapter=FunctionAdapter, keep_failed=True)
    await within(story(shop))
    await within((await shop.submit(["pay"])).result())
    kept, succeeded = (entry.messages for entry in (await shop.chat.history())[1::2])
    assert [(message.text, message.internal) for message in kept] == [("[The tool pay has run.]", True)]
    assert not succeeded


async def test_conversation_whose_closing_message_has_no_type_goes_on(provider, there, monkeypatch):
    shop = Shop(Conversation(there, "shop", "ann"), provider)
    await host(there, real_clients.openai_agents("responses", provider.url, *shop.tools()), name="shop")
    closing = {"role": "assistant", "content": "[This turn was stopped.]"}  # as release 0.8.0 has stored it
    monkeypatch.setattr("zmqagents.openai_agents.adapter.with_closing_message", lambda items, *_: [*items, closing])
    provider.is_llama_cpp = True
    await within(shop.stop_in_model())
    assert (await shop.chat.send("And now?")).text == ANSWER
    assert json.loads(provider.prompts[-1])["input"][1] == {"type": "message", **closing}
