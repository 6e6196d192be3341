"""A response lists the sources of its accepted messages, if the host allows that."""

import httpx
import pytest

from tests.integration.conversations import real_clients
from tests.integration.conversations.real_clients import Shop
from tests.integration.conversations.test_cut_off import agent_of, graph_of, response_to
from tests.support.citing_provider import FILE, RESULT_TITLE, RESULT_URL, TITLE, URL
from tests.support.strict_provider import StrictProvider
from zmqagents.conversations import Citation, Conversation, FunctionAdapter, TurnResponse, ask, host
from zmqagents.http import create_app

pytestmark = [pytest.mark.integration, pytest.mark.slow]

CITED = (Citation(FILE), Citation(TITLE, URL), Citation(RESULT_TITLE, RESULT_URL))
FRAMEWORKS = [framework for framework in real_clients.APIS if framework is not real_clients.agentchat]
CLIENTS = [(one, api) for one in FRAMEWORKS for api in ("responses", "messages") if api in real_clients.APIS[one]]
COMPLETIONS = [(real_clients.pydantic_ai, "completions"), (real_clients.openai_agents, "completions")]
"""The other frameworks' clients drop this API's annotations."""


@pytest.fixture
async def shop(there):
    provider = StrictProvider()
    provider.citing_replies = 1
    yield Shop(Conversation(there, "shop", "ann"), provider)
    await provider.close()


def citing(title, role="ai", **fields):
    block = {"type": "text", "text": "So.", "annotations": [{"type": "citation", "title": title}]}
    return {"role": role, "content": [block], **fields}


@pytest.mark.parametrize("stream", [True, False])
@pytest.mark.parametrize(("framework", "api"), [*CLIENTS, *COMPLETIONS])
async def test_only_the_turn_that_cites_lists_each_source_once(shop, there, framework, api, stream):
    real_clients.require_recent(framework)
    await host(there, agent_of(shop, framework, api), name="shop", stream=stream, citations=True)
    cited = CITED[1:] if api == "completions" else CITED
    assert [(await response_to(shop)).citations for _ in range(2)] == [cited, ()]
    assert [entry.citations for entry in await shop.chat.history()] == [(), cited, (), ()]


@pytest.mark.parametrize(("framework", "api"), CLIENTS)
async def test_sources_of_a_replayed_call_are_listed_once_across_a_question(shop, there, framework, api):
    real_clients.require_recent(framework)

    async def confirm() -> str:
        """Asks."""
        return await ask("Sure?")

    await host(there, framework(api, shop.provider.url, [confirm], shop.tools()[1]), name="shop", citations=True)
    asking = await response_to(shop, ["confirm"])
    answered = await response_to(shop, answers={asking.requests[0].id: "Yes"})
    assert (asking.citations + answered.citations, len(shop.provider.prompts)) == (CITED, 2)


async def test_sources_stay_private_without_the_option_and_the_log_says_so_once(shop, there, caplog):
    real_clients.require_recent(real_clients.pydantic_ai)
    await host(there, agent_of(shop, api="responses"), name="shop")
    shop.provider.citing_replies = 2
    seen = [await response_to(shop), await response_to(shop), await shop.chat.history()]
    assert FILE not in repr(seen) + caplog.text
    assert caplog.text.count("pass citations=True") == 1


async def test_option_warns_if_it_cannot_find_sources(shop, there, caplog):
    await host(there, agent_of(shop, real_clients.agentchat, "messages"), name="shop", citations=True)
    assert (await response_to(shop)).citations == ()
    assert "TurnResponse(citations=" in caplog.text


async def test_option_warns_if_pydantic_ai_is_too_old_to_have_citations(shop, there, caplog, monkeypatch):
    monkeypatch.setattr("zmqagents.pydantic_ai.adapter.READS_CITATIONS", False)
    await host(there, pytest.importorskip("pydantic_ai").Agent("test"), name="shop", citations=True)
    assert (await response_to(shop)).citations == ()
    assert "can't find the sources" in caplog.text


async def test_text_that_a_validator_rejects_cites_nothing(shop, there):
    agent = agent_of(shop, api="responses")

    @agent.output_validator
    def reject_the_first(text):
        if len(shop.provider.prompts) == 1:
            raise pytest.importorskip("pydantic_ai").ModelRetry("Again.")
        return text

    await host(there, agent, name="shop", citations=True)
    assert ((await response_to(shop)).citations, len(shop.provider.prompts)) == ((), 2)


async def test_tool_cites_with_source_chunks_but_not_with_plain_data(shop, there):
    framework = pytest.importorskip("pydantic_ai")
    chunks = pytest.importorskip("pydantic_ai.ui.vercel_ai.response_types")

    async def search():
        return framework.ToolReturn("Found.", metadata=[chunks.SourceUrlChunk(source_id="1", url=URL, title=TITLE)])

    async def read():
        return chunks.SourceDocumentChunk(source_id="2", media_type="application/pdf", title=FILE)

    async def fetch():
        await ask("Sure?")  # so the others are replayed
        return {"type": "source-url", "url": RESULT_URL}

    await host(there, framework.Agent("test", tools=[search, read, fetch]), name="shop", citations=True)
    [request] = (await response_to(shop)).requests
    assert (await response_to(shop, answers={request.id: "Yes"})).citations == (Citation(TITLE, URL), Citation(FILE))


async def test_graph_cites_only_what_its_agents_finally_say_and_repeats_that_with_an_approved_draft(shop, there):
    def draft(_):
        odd = {"role": "ai", "content": [{"type": "text", "text": "Hm.", "annotations": ["bold"]}]}
        return {"messages": [odd, citing("private", "tool", tool_call_id="1"), citing("blocked", id="draft")]}

    def guard(_):
        return {"messages": [citing("checked", id="draft")]}

    def review(_):
        pytest.importorskip("langgraph.types").interrupt("Good?")

    await host(there, graph_of(draft, guard, review), name="shop", citations=True)
    asking = await response_to(shop)
    answered = await response_to(shop, answers={asking.requests[0].id: "Yes"})
    assert asking.citations == answered.citations == (Citation("checked"),)


async def test_own_citations_need_no_option_and_reach_json_clients_without_unsafe_urls(shop, there):
    given = [Citation("", URL), Citation(TITLE, URL), Citation("a", "javascript:alert(1)"), Citation("", "file:///b")]

    async def respond(text):
        return TurnResponse(text, citations=[URL] if text == "wrong" else given)

    await host(there, respond, name="shop", adapter=FunctionAdapter)
    with pytest.raises(Exception, match=r"write Citation\(title, url\)"):
        await shop.chat.send("wrong")
    await shop.chat.send("Hi", turn_id="call")
    await response_to(shop, text="Hi", turn_id="job")
    transport = httpx.ASGITransport(create_app(there, conversations=["shop"], no_login=True))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        paths = ("/turns/call", "/turns/job", "")
        *turns, chat = [(await client.get(f"/conversations/shop/ann{path}")).json() for path in paths]
    listed = [{"title": TITLE, "url": URL}, {"title": "a", "url": None}]
    assert [turn["response"]["citations"] for turn in turns] == [listed] * 2
    assert [entry.get("citations") for entry in chat["history"]] == [None, listed] * 2
