"""A kept turn is valid for strict providers, and tells their models what its tools have done.

Each story ends a turn early. Then comes a new message, whose prompt goes through the framework's real client.
"""

import asyncio
import json

import pytest

from tests.integration.conversations import real_clients
from tests.integration.conversations.real_clients import REPORT, Shop
from tests.support.clusters import eventually, within
from tests.support.strict_provider import ANSWER, SEARCH, StrictProvider
from zmqagents.conversations import Conversation, host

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
