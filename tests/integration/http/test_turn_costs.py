"""What a turn over HTTP asks of peers and of the store. Counts, unlike times, don't depend on the machine."""

import secrets
from collections import Counter

import pytest
from autogen_core import AgentId
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.graph import START, MessagesState, StateGraph
from pydantic_ai import Agent
from pydantic_ai.capabilities import ProcessHistory
from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart, UserPromptPart
from pydantic_ai.models.function import FunctionModel

from tests.integration.conversations.plain import KeepingAdapter, PlainAdapter, PlainAgent
from tests.integration.http.ai_sdk_clients import chat_request
from tests.integration.http.indexes import backfilled
from tests.integration.http.servers import all_events
from tests.support.clusters import within
from tests.support.internals import registry_of
from zmqagents.conversations import TextDelta, ask, host
from zmqagents.conversations.history import blocks
from zmqagents.http import turns
from zmqagents.http.access import user_key
from zmqagents.http.ag_ui import page
from zmqagents.http.threads.thread import Thread
from zmqagents.http.turns import MaskedConversation, masked_response
from zmqagents.runtime.activations import state_manager
from zmqagents.runtime.calls.client import RpcClient
from zmqagents.runtime.durable import parts
from zmqagents.runtime.durable.jobs.quota_index import MIN_FINISHED
from zmqagents.runtime.durable.scheduler import scheduler, watchers
from zmqagents.runtime.durable.store import storage
from zmqagents.state.engine import size_of
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.sqlite import SqliteStore

pytestmark = pytest.mark.integration

CHAT = "measured"
MESSAGES = 400  # some 400 KB
TOKENS = 100


@pytest.fixture
def costs(monkeypatch):
    """It leaves out what doesn't name the conversation, such as heartbeats."""
    counts = Counter()
    # These are times, in which a slow machine would have to read again what it knows.
    monkeypatch.setattr(state_manager, "FRESH_S", 3_600)
    monkeypatch.setattr(scheduler, "FRESH_MS", 3_600_000)
    monkeypatch.setattr(watchers, "RECENT_S", 3_600)
    monkeypatch.setattr(parts, "LINGER_S", 3_600)

    def observe(owner, name, count):
        original = getattr(owner, name)

        def observed(*arguments, **options):
            counts.update(count(*arguments))
            return original(*arguments, **options)

        monkeypatch.setattr(owner, name, observed)

    def committed(_, transactions):
        own = [one for one in transactions if CHAT in repr(one)]
        return {"commits": bool(own), "bytes": sum(map(size_of, own))}

    observe(RpcClient, "_start", lambda *_: {"requests": 1})
    observe(GroupCommit, "_serve", lambda _, batch: {"round trips": CHAT in repr([one.items for one in batch])})
    observe(SqliteStore, "_transact", committed)
    observe(storage, "message_of", lambda record: {"finished headers": "\x1fearlier" in record.key})
    observe(blocks.Block, "__init__", lambda _, items, __: {"messages": len(items)})
    return counts


def texts(count):
    return [secrets.token_hex(250) for _ in range(count)]


def pydantic_agent():
    def prepare(messages):
        if len(messages) == 1:
            pairs = (
                (ModelRequest([UserPromptPart(one)]), ModelResponse([TextPart(one)])) for one in texts(MESSAGES // 2)
            )
            return [*(message for pair in pairs for message in pair), *messages]
        if messages[-1].parts[0].content == "edit":
            messages[100].parts[0].content = "edited"
        return messages

    def respond(messages, _):
        return ModelResponse([TextPart(f"{len(messages)} {messages[100].parts[0].content == 'edited'}")])

    return Agent(FunctionModel(respond), capabilities=[ProcessHistory(prepare)])


def graph():
    async def respond(state):
        messages = state["messages"]
        earlier = list(map(HumanMessage, texts(MESSAGES))) if len(messages) == 1 else []
        if messages[-1].content == "edit":
            messages[100].content = "edited"
        messages = [*messages, *earlier]
        return {"messages": [*earlier, AIMessage(f"{len(messages)} {messages[100].content == 'edited'}")]}

    return StateGraph(MessagesState).add_node(respond).add_edge(START, "respond").compile()


async def stream_tokens(turn):
    async def call_model():
        for _ in range(TOKENS):
            await turn.emit(TextDelta("token"))
        return "token" * TOKENS

    text = await turn.step("model", call_model, is_tool=False)
    return str(await ask("Sure?")) if turn.input.text == "ask" else text


async def take_turn(client, turn_id=None, **body):
    """The response, from the last event."""
    path = f"/conversations/chat/{CHAT}/turns/{turn_id or secrets.token_hex(4)}"
    assert (await client.put(path, json=body or {"text": "Hello"})).status_code == 202
    return (await all_events(client, f"{path}/events"))[-1].data["response"]


@pytest.fixture
def start(serve, worker, cluster, costs):
    async def start_server(agent, limits=(), **options):
        await host(worker, agent, name="chat", **options)
        runtime = await cluster.host()
        await within(runtime.wait_for_agents("chat"))
        return await serve(runtime, conversations=["chat"], **dict(limits))

    return start_server


async def test_turn_takes_few_requests_and_round_trips_and_a_first_one_four_more(start, costs):
    client = await start(PlainAgent(stream_tokens), adapter=PlainAdapter)
    await client.put("/conversations/chat/other/turns/1", json={"text": "The host reads its queue"})
    await all_events(client, "/conversations/chat/other/turns/1/events")
    for round_trips, commits in ((7, 4), (3, 3)):  # a first turn also claims its row, and reads the last job
        costs.clear()
        await take_turn(client)

        assert costs["round trips"] <= round_trips
        assert costs["commits"] == commits
        assert costs["requests"] <= 12
        assert costs["bytes"] < 20_000


@pytest.mark.parametrize("make_agent", [pydantic_agent, graph])
async def test_long_history_costs_only_what_has_changed_also_in_place_or_after_a_reload(
    start, worker, costs, make_agent
):
    client = await start(make_agent())
    states = registry_of(worker).catalog.states

    async def measured_turn():
        costs.clear()
        response = await take_turn(client)
        assert costs["commits"] == 3
        assert costs["bytes"] < 40_000
        return response["text"]

    def unload():
        states.discard(states.get(str(AgentId("chat", user_key("ann", CHAT)))), "it is loaded from the store")

    await take_turn(client)
    await take_turn(client)
    assert await measured_turn() == f"{MESSAGES + 5} False"
    assert costs["messages"] <= 4 * blocks.BLOCK_ITEMS
    await take_turn(client, text="edit")
    unload()
    assert await measured_turn() == f"{MESSAGES + 9} True"
    assert await measured_turn() == f"{MESSAGES + 11} True"
    assert costs["messages"] <= 4 * blocks.BLOCK_ITEMS


async def by_json(client):
    await take_turn(client)


async def by_answer(client):
    [request] = (await take_turn(client, text="ask"))["requests"]
    assert (await take_turn(client, answers={request["id"]: "Yes"}))["text"] == "Yes"


async def by_ag_ui(client):
    run = {"threadId": CHAT, "runId": "r", "messages": [{"id": "new", "role": "user", "content": "Hello"}]}
    assert (await all_events(client, "/ag-ui/chat", "POST", json=run))[-1].data["type"] == "RUN_FINISHED"


async def by_a2a(client):
    message = {"messageId": "new", "contextId": CHAT, "role": "ROLE_USER", "parts": [{"text": "Hello"}]}
    response = await client.post("/a2a/chat/message:send", json={"message": message}, headers={"a2a-version": "1.0"})
    assert response.json()["task"]["status"]["state"] == "TASK_STATE_COMPLETED"


async def test_ai_sdk_reads_as_much_of_a_long_chat_as_of_a_short_one(start, costs, monkeypatch):
    def count_turn(response):
        costs["turns"] += 1
        return masked_response(response)

    monkeypatch.setattr("zmqagents.http.turns.masked_response", count_turn)
    client = await start(PlainAgent(stream_tokens), adapter=PlainAdapter)
    measured = []
    for number in range(10, 30):
        costs.clear()
        response = await client.post("/ai-sdk/chat", json=chat_request("Hello", f"m{number}"))
        replayed = await client.get("/ai-sdk/chat/c/stream")
        assert costs["turns"]
        assert all('"type":"finish"' in sent.text for sent in (response, replayed))
        measured.append((costs["turns"], costs["finished headers"], len(replayed.content), len(response.content)))
    assert measured[-1] == measured[5]


async def test_ag_ui_reads_and_renders_each_earlier_turn_once(start, costs, monkeypatch):
    def count(module, name):
        original = getattr(module, name)
        monkeypatch.setattr(module, name, lambda *given: costs.update([name]) or original(*given))

    count(turns, "masked_response")
    count(Thread, "add_turn")
    count(page, "text_message")
    client = await start(PlainAgent(stream_tokens), adapter=PlainAdapter)
    for _ in range(12):
        await take_turn(client)
    costs.clear()
    await by_ag_ui(client)
    assert costs["masked_response"] < 2 * 12
    assert (costs["add_turn"], costs["text_message"]) == (12 + 1, 12 + 1)


async def test_no_way_of_submitting_reads_the_finished_jobs_even_with_limits_per_user(
    start, worker, costs, monkeypatch
):
    monkeypatch.setattr("zmqagents.http.quotas.COUNT_VALID_S", 0)
    limits = {"max_turns_per_user": 5, "max_bytes_per_user": 10 << 20}
    client = await start(PlainAgent(stream_tokens), limits, adapter=PlainAdapter)
    await backfilled(worker, "chat")
    await take_turn(client, "earlier")
    for _ in range(MIN_FINISHED):
        await take_turn(client)
    assert costs["finished headers"], "a count reads them until it has added them to the user's total"

    for submit in (by_json, by_answer, by_ag_ui, by_a2a):
        costs.clear()
        await submit(client)
        assert not costs["finished headers"], submit.__name__


@pytest.mark.parametrize("submit", [by_ag_ui, by_a2a])
async def test_ordinary_turn_does_not_look_for_a_failed_one(start, costs, monkeypatch, submit):
    client = await start(PlainAgent(stream_tokens), adapter=KeepingAdapter, keep_failed=True)
    await take_turn(client, "earlier")
    monkeypatch.delattr(MaskedConversation, "last_job")
    costs.clear()
    await submit(client)
    assert (costs["finished headers"], costs["commits"]) == (0, 3)
