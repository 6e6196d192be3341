"""``import_messages`` and ``export_messages`` move a chat into a hosted agent, and out again."""

import asyncio
import base64
import json
import logging
import operator
import traceback
from datetime import UTC, datetime
from typing import Annotated, TypedDict

import httpx
import pytest

from tests.integration.conversations import real_clients
from tests.integration.http.servers import bearer_is_user
from tests.support.clusters import endpoint_of, within
from tests.support.strict_provider import ANSWER, HOLD, StrictProvider
from tests.support.timeouts import NEVER_S
from zmqagents import BlockingClient, JobConflictError, MessageTooLargeError, ReplaceRefusedError, Retry, StateError
from zmqagents.conversations import Conversation, host
from zmqagents.http import create_app, user_key

pai = pytest.importorskip("pydantic_ai")
sdk = pytest.importorskip("agents")
lc = pytest.importorskip("langchain_core.messages")
lg = pytest.importorskip("langgraph.graph")

pytestmark = [pytest.mark.integration, pytest.mark.slow]

FRAMEWORKS = ["pydantic_ai", "langgraph", "openai_agents"]
PRIVATE = "My diagnosis"
PNG = b"\x89PNG\xfb\xff\xfe" * 9
PHOTO_URL = f"data:image/png;base64,{base64.b64encode(PNG).decode()}"
MAY = datetime(2024, 5, 1, tzinfo=UTC)


def dialogue(*texts):
    """Return messages in a form that LangGraph and OpenAI's SDK share."""
    return [{"role": "assistant" if index % 2 else "user", "content": text} for index, text in enumerate(texts)]


async def texts_of(chat):
    return [entry.text for entry in await chat.history()]


async def run_unhosted(agent, messages, text, *, photo=False):
    if isinstance(agent, pai.Agent):
        prompt = [text, pai.BinaryContent(PNG, media_type="image/png")] if photo else text
        return (await agent.run(prompt, message_history=messages)).all_messages()
    if isinstance(agent, sdk.Agent):
        blocks = [{"type": "input_text", "text": text}, {"type": "input_image", "image_url": PHOTO_URL}]
        return (await sdk.Runner.run(agent, messages + dialogue(blocks if photo else text))).to_input_list()
    blocks = [{"type": "text", "text": text}, {"type": "image_url", "image_url": {"url": PHOTO_URL}}]
    return (await agent.ainvoke({"messages": messages + dialogue(blocks if photo else text)}))["messages"]


@pytest.fixture
async def provider():
    provider = StrictProvider()
    yield provider
    await provider.close()


@pytest.fixture
def build(provider):
    def agent_of(framework="openai_agents", api="completions", **fields):
        return getattr(real_clients, framework)(api, provider.url, *real_clients.Shop(None, provider).tools(), **fields)

    return agent_of


@pytest.fixture
def open_chat(here, there, build):
    async def host_agent(agent=None, **options):
        await host(there, agent or build(), name="shop", **options)
        await within(here.wait_for_agents("shop"))
        return Conversation(here, "shop", user_key("ann", "c1"))

    return host_agent


def graph_of(state=lg.MessagesState, node=lambda _: {"messages": [lc.AIMessage("OK")]}):
    return lg.StateGraph(state).add_node("respond", node).add_edge(lg.START, "respond").compile()


@pytest.mark.parametrize(
    ("framework", "api"),
    [
        pytest.param(name, api, marks=() if api == "responses" else pytest.mark.soak)
        for name in FRAMEWORKS
        for api in real_clients.APIS[getattr(real_clients, name)]
    ],
)
async def test_prompts_after_an_import_and_an_export_equal_the_unhosted(open_chat, build, provider, framework, api):
    agent = build(framework, api)
    provider.replies += [["pay", "report"]]
    old = await run_unhosted(agent, await run_unhosted(agent, [], "Pay", photo=True), "Thanks")
    chat = await open_chat(agent)
    assert (await chat.import_messages(old), len(provider.prompts)) == (True, 3)
    assert await texts_of(chat) == ["Pay", ANSWER, "Thanks", ANSWER]
    calls = [message for message in (await chat.history())[1].messages if message.kind == "tool"]
    assert [(call.name, call.has_result, call.abridged) for call in calls] == [("pay", 1, 0), ("report", 1, 1)]

    for messages in (old, None):
        await run_unhosted(agent, messages or await chat.export_messages(), "More")
        await chat.send("More")
        assert json.loads(provider.prompts[-1]) == json.loads(provider.prompts[-2])


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_bad_messages_store_nothing_and_are_never_quoted(open_chat, build, provider, framework, caplog):
    agent = build(framework)
    provider.replies += [["pay"]]
    old = await run_unhosted(agent, [], PRIVATE)
    chat = await open_chat(agent)
    caplog.set_level(logging.DEBUG)
    for bad, cause in [
        ([], "no user or assistant messages"),
        (PRIVATE, "a list .* not str"),
        ([old[0], {"text": PRIVATE}], r"messages\[1\] is not a valid message"),
        ([{"role": "user", "content": {PRIVATE: 1}}], r"messages\[0\] is not a valid message"),
        ([object()], "no JSON form"),
        (old[:-2], r"no result \(pay "),
        (old[-2:], "result has no call"),
        ([*old[:-2], *old], r"no result \(pay "),
        ({"messages": old, "mood": PRIVATE}, "mood"),
        ({"messages": old, "tags": {PRIVATE}}, "tags.* not JSON"),
    ]:
        with pytest.raises((ValueError, TypeError), match=cause) as raised:
            await chat.import_messages(bad)
        assert PRIVATE not in "".join(traceback.format_exception(raised.value))
    with pytest.raises(ValueError, match="time zone"):
        await chat.import_messages(old, time=MAY.replace(tzinfo=None))
    assert (await chat.history(), await chat.export_messages()) == ([], [])
    assert await chat.import_messages(old)
    if framework == "pydantic_ai":  # its own JSON turns a time in `provider_details` into a text
        old = pai.ModelMessagesTypeAdapter.validate_json(pai.ModelMessagesTypeAdapter.dump_json(old))
    assert await chat.export_messages() == old
    assert PRIVATE not in caplog.text


@pytest.mark.parametrize(("chars", "error"), [(1_100_000, MessageTooLargeError), (1_048_000, StateError)])
async def test_oversized_chat_stores_nothing(cluster, store, chars, error):
    worker, caller = await cluster.host(state=store, max_message_bytes=1 << 20), await cluster.host()
    await host(worker, graph_of(), name="shop")
    chat = Conversation(caller, "shop", "ann")
    with pytest.raises(error, match="max_message_bytes"):
        await chat.import_messages(dialogue("x" * chars))
    assert (await chat.history(), await chat.import_messages(dialogue("Hi"))) == ([], True)


async def test_long_import_keeps_its_oldest_turns_and_is_recognized_among_them(open_chat, monkeypatch):
    monkeypatch.setattr("zmqagents.conversations.history.transcript.LATEST_TURNS", 1)
    chat = await open_chat(graph_of())
    assert await chat.import_messages(dialogue(*"abcd"))
    [latest, _] = await chat.history()
    await chat.send("e")
    assert not await chat.import_messages(dialogue(*"abcd"))
    assert [entry.text for entry in await chat.history(before=latest.turn_id)] == ["a", "b"]


async def test_second_import_changes_nothing_after_the_chat_has_gone_on(open_chat):
    chat = await open_chat(graph_of(), max_history=2)
    old = dialogue(*"abcdef")
    assert sorted(await asyncio.gather(chat.import_messages(old), chat.import_messages(old))) == [False, True]
    with pytest.raises(ReplaceRefusedError, match="imported"):
        await chat.send("g", replaces=(await chat.history())[-1].turn_id)
    await chat.send("typo", turn_id="m1")
    assert not await chat.import_messages(old)
    with pytest.raises(JobConflictError, match="other turns"):
        await chat.import_messages(old[:2])
    await chat.send("g", replaces="m1")
    assert [message.text for message in await chat.export_messages()] == [*"abcdefg", "OK"]


async def test_unfinished_turn_refuses_an_import(open_chat):
    has_run = asyncio.Event()

    async def fail(_):
        has_run.set()
        raise ConnectionError

    chat = await open_chat(graph_of(node=fail))
    await chat.submit("Hi", retry=Retry(attempts=2, backoff_s=NEVER_S, max_backoff_s=NEVER_S))
    await within(has_run.wait())
    with pytest.raises(JobConflictError):
        await chat.import_messages(dialogue("Hi"))


async def test_export_neither_creates_a_chat_nor_waits_for_a_turn(open_chat, provider):
    chat = await open_chat()
    assert (await chat.export_messages(), await chat.reset()) == ([], False)
    await chat.import_messages(dialogue("Hi", "Hello"))
    provider.replies += [HOLD]
    turn = await chat.submit("More")
    await within(provider.is_holding.wait())
    assert await within(chat.export_messages()) == dialogue("Hi", "Hello")
    await turn.cancel()


async def test_loaded_state_gains_a_history_only_from_its_own_messages(open_chat, here):
    chat = await open_chat()
    state = {"items": dialogue("Hi", "Hello"), "agent": "billing"}
    await here.agent_load_state(await chat.agent_id(), {"agent": state})
    with pytest.raises(JobConflictError):
        await chat.import_messages(dialogue("Other"))
    assert await chat.import_messages(await chat.export_messages())
    assert await texts_of(chat) == ["Hi", "Hello"]
    assert (await here.agent_save_state(await chat.agent_id()))["agent"] == state


async def test_loaded_messages_of_pydantic_ai_still_reach_the_model(open_chat, build, provider, here):
    agent = build("pydantic_ai")
    chat = await open_chat(agent)
    state = {"messages": json.loads((await agent.run("Old")).all_messages_json())}
    await here.agent_load_state(await chat.agent_id(), {"agent": state})
    assert await chat.import_messages(await chat.export_messages())
    await chat.send("New")
    assert [message["content"] for message in json.loads(provider.prompts[-1])["messages"]] == ["Old", ANSWER, "New"]


async def test_loaded_graph_refuses_other_values(open_chat, here):
    source, chat = await open_chat(graph_of()), Conversation(here, "shop", "bob")
    await source.send("Hi")
    state = await here.agent_save_state(await source.agent_id())
    await here.agent_load_state(await chat.agent_id(), {"agent": state["agent"]})
    with pytest.raises(JobConflictError):
        await chat.import_messages({"messages": await chat.export_messages(), "plan": "pro"})


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_chat_of_a_versioned_factory_restarts_without_a_migration(cluster, store, build, provider, framework):
    migrations = []
    options = {"version": 3, "migrate": lambda state, version: migrations.append(version)}
    if key := {"pydantic_ai": "deps", "openai_agents": "context"}.get(framework):
        options |= {"persisted_fields": ["cart"], "options": lambda _: {key: {"cart": []}}}
    old = await run_unhosted(build(framework), [], "Old")
    for act in (lambda chat: chat.import_messages(old), lambda chat: chat.send("New")):
        worker = await cluster.host(state=store)
        await host(worker, lambda: build(framework), name="shop", **options)
        await act(Conversation(worker, "shop", "ann"))
        await worker.close()
    prompt = [message["content"] for message in json.loads(provider.prompts[-1])["messages"]]
    assert (prompt, migrations) == (["Old", ANSWER, "New"], [])


async def test_only_its_user_sees_a_chat_and_can_erase_but_not_import_it(open_chat, here):
    chat = await open_chat(graph_of())
    call = lc.AIMessage("", tool_calls=[{"id": "1", "name": "pay", "args": {}}])
    failure = lc.ToolMessage(PRIVATE, tool_call_id="1", status="error")
    await chat.import_messages(
        [("system", PRIVATE), ("ai", "Welcome"), "Pay", call, failure, ("ai", PRIVATE)], time=MAY
    )
    app = create_app(here, conversations=["shop"], authenticate=bearer_is_user, allow_delete_me=True)
    ann, bob = ({"authorization": f"Bearer {user}"} for user in ("ann", "bob"))
    async with httpx.AsyncClient(
        transport=httpx.ASGITransport(app), base_url="http://localhost", headers=ann
    ) as client:
        listed = {"id": "c1", "title": "Pay", "updated": "2024-05-01T00:00:00.000+00:00"}
        assert (await client.get("/conversations/shop")).json()["conversations"] == [listed]
        assert (await client.get("/conversations/shop", headers=bob)).json()["conversations"] == []
        page = await client.get("/ai-sdk/shop/c1")
        assert [message["role"] for message in page.json()] == ["assistant", "user", "assistant"]
        assert PRIVATE not in page.text
        assert (await client.get(page.url, headers=bob)).json() == []
        assert (await client.post("/agents/shop/c1/calls/ConversationImport", json={})).status_code == 404
        assert (await client.delete("/me")).status_code == 204
        assert (await client.get("/conversations/shop")).json()["conversations"] == []
    assert await chat.export_messages() == []


async def test_blocking_client_imports_and_exports(open_chat, there):
    chat = await open_chat()

    def move():
        with BlockingClient(cluster=there.config.cluster, seeds=[endpoint_of(there)], discovery="none") as client:
            blocking = client.conversation("shop", chat.id)
            return blocking.import_messages(dialogue("Hi"), time=MAY), blocking.export_messages()

    assert await within(asyncio.to_thread(move)) == (True, dialogue("Hi"))
    assert (await chat.history())[0].finished == MAY


@pytest.mark.parametrize("channel", ["add_messages", "add", "delta"])
async def test_graph_gets_its_other_values_without_their_reducers(open_chat, channel):
    from langgraph.channels import DeltaChannel

    delta = DeltaChannel(lambda old, writes: [*old, *(message for write in writes for message in write)])

    class State(TypedDict):
        messages: Annotated[list, {"add_messages": lg.add_messages, "add": operator.add, "delta": delta}[channel]]
        visits: Annotated[int, lambda old, _: old + 1]
        notes: Annotated[list | None, operator.add]
        plan: str

    values = {"visits": 7, "notes": ["tea"], "plan": "pro"}
    chat = await open_chat(graph_of(State))
    await chat.import_messages({"messages": lc.messages_to_dict([lc.HumanMessage("a"), lc.AIMessage("b")]), **values})
    assert (await (await chat.submit("c")).result()).output == values
    assert [message.text for message in await chat.export_messages()] == [*"abc", "OK"]


@pytest.mark.parametrize(("user", "shown"), [(None, ["Hi", "Found"]), ("ann", ["Hi", "", "Found", ""])])
async def test_summary_and_named_agent_are_not_shown_as_the_user(open_chat, user, shown):
    chat = await open_chat(graph_of())
    summary = lc.HumanMessage(PRIVATE, additional_kwargs={"lc_source": "summarization"})
    await chat.import_messages([summary, lc.HumanMessage("Hi", name=user), lc.HumanMessage("Found", name="scout")])
    assert await texts_of(chat) == shown


async def test_history_lacks_a_tools_content_and_a_rejected_answer(open_chat):
    from pydantic_ai.models.function import FunctionModel

    replies = iter([pai.ToolCallPart("look", {}), pai.TextPart(PRIVATE), pai.TextPart("Fine")])
    agent = pai.Agent(FunctionModel(lambda *_: pai.ModelResponse([next(replies)])))
    agent.tool_plain(name="look")(lambda: pai.ToolReturn("Seen", content=PRIVATE))

    @agent.output_validator
    def check(text):
        if text == PRIVATE:
            raise pai.ModelRetry(PRIVATE)
        return text

    chat = await open_chat(agent)
    await chat.import_messages(json.loads((await agent.run("Look")).all_messages_json()))
    assert await texts_of(chat) == ["Look", "Fine"]
    assert PRIVATE not in repr(await chat.history())


async def test_messages_without_the_agents_system_prompt_are_refused(open_chat, build):
    agent = build("pydantic_ai", system_prompt="Be brief.")
    chat = await open_chat(pai.agent.WrapperAgent(agent))
    with pytest.raises(ValueError, match="lose its system_prompt"):
        await chat.import_messages([pai.ModelRequest.user_text_prompt("Hi")])
    assert await chat.import_messages(await run_unhosted(agent, [], "Hi"))


async def test_local_tool_needs_its_result_and_is_not_shown(open_chat):
    chat = await open_chat()
    items = [*dialogue("List"), {"type": "shell_call", "call_id": "1", "action": {"commands": ["ls"]}}]
    with pytest.raises(ValueError, match="no result"):
        await chat.import_messages(items)
    await chat.import_messages([*items, {"type": "shell_call_output", "call_id": "1", "output": []}])
    assert (await chat.history())[1].messages == ()
