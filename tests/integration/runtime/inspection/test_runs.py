"""What the list of runs and a run's timeline say about turns."""

import json
from typing import Any

import pytest
from autogen_core import AgentId
from langchain_core.language_models import FakeMessagesListChatModel, GenericFakeChatModel
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, interrupt
from msgspec import UNSET
from pydantic import SecretStr

from tests.integration.runtime.inspection.test_inspection import inspector_of
from tests.support.analysts import Analyst, Ask
from zmqagents import Retry
from zmqagents.conversations import Adapter, Conversation, File, TurnResponse, TurnResult, Usage, ask, host
from zmqagents.langgraph_log.writes import EARLIER_ITEMS, UNREADABLE
from zmqagents.runtime.inspection import listing
from zmqagents.runtime.inspection.reports import ListRequest, TokenUsage

pytestmark = pytest.mark.integration

LONG = "Oolong is partly oxidized. " * 20  # the log stores a repeat of it as a reference


class Spender(Adapter[str]):
    @classmethod
    def accepts(cls, agent):
        return isinstance(agent, str)

    async def run(self, turn):
        turn.add_usage(Usage(100, 7))
        if turn.input.text == "fail":
            raise KeyError("sku")
        return TurnResult([], TurnResponse("Done"))


class Research(MessagesState):
    brief: Any


@pytest.fixture
def url(tmp_path):
    return f"sqlite://{tmp_path}/shop.db"


@pytest.fixture
async def runtime(cluster, url):
    runtime = await cluster.host(Analyst, state=url)
    await host(runtime, "spender", name="spender", adapter=Spender)
    return runtime


@pytest.fixture
async def inspector(cluster, url, runtime):
    async with inspector_of(cluster, url, payload_chars=10_000) as inspector:
        yield inspector


async def say(runtime, name, *text, **options):
    turn = await Conversation(runtime, name, "ann").submit(*text, **options)
    await turn.result()
    return turn.id


async def runs(inspector, **filters):
    return (await inspector.list_page(ListRequest("runs", **filters))).listing.messages


async def steps_of(inspector, turn_id):
    return [row for row in (await inspector.view("graph/ann", turn_id)).job.timeline if row.kind == "step"]


def graph_of(**nodes):
    return StateGraph(Research).add_sequence(list(nodes.items())).add_edge(START, next(iter(nodes))).compile()


@pytest.mark.parametrize(
    ("given", "preview"),
    [
        ({"text": "Where is\n my order?", "context": {"token": "hidden"}}, "Where is my order?"),
        ({"data": {"city": "Köln"}}, '{"city": "Köln"}'),
        ({"text": "Damp?", "files": [File("image/png", bytes(100_000), name="a.png")]}, "Damp? [a.png]"),
        ({"text": "tea " * 1_000}, "tea " * 74 + "..."),
    ],
    ids=["text", "data", "file", "long"],
)
async def test_turn_is_listed_with_its_first_words_and_tokens(runtime, inspector, given, preview):
    await say(runtime, "spender", **given)
    [run] = await runs(inspector)
    assert (run.preview, run.usage) == (preview, TokenUsage(100, 7))
    assert (await inspector.view("spender/ann")).stored.messages == [run]


async def test_failed_turn_has_the_tokens_of_all_attempts(runtime, inspector):
    with pytest.raises(KeyError):
        await say(runtime, "spender", "fail", retry=Retry(attempts=2, backoff_s=0.01))
    assert [run.usage for run in await runs(inspector)] == [TokenUsage(200, 14)]


async def test_filter_finds_messages_only_where_payloads_are_shown(cluster, url, runtime, inspector):
    turn_id = await say(runtime, "spender", "Ship to Norway")
    await say(runtime, "spender", "Ship to Spain")
    await (await runtime.submit(Ask("Norway"), AgentId("analyst", "ann"), job_id="j")).result()
    assert {run.id for run in await runs(inspector, text="norway")} == {turn_id, "j"}
    async with inspector_of(cluster, url) as restricted:
        assert await runs(restricted, text="norway") == []
        [run] = await runs(restricted, text=turn_id)
        assert (run.preview, run.usage) == (UNSET, TokenUsage(100, 7))
        assert "Norway" not in repr([await restricted.view("spender/ann", job) for job in (None, turn_id)])


async def test_large_messages_shorten_a_page_and_none_is_skipped(runtime, inspector, monkeypatch):
    monkeypatch.setattr(listing, "RUN_BYTES_PER_COST", 1)
    turns = {await say(runtime, "spender", "x" * 1_000) for _ in range(3)}
    first = (await inspector.list_page(ListRequest("runs"))).listing
    assert first.count == 2
    assert {run.id for run in [*first.messages, *await runs(inspector, after=first.next)]} == turns


async def test_nodes_show_their_writes_only_where_payloads_are_shown(cluster, url, runtime, inspector):
    graph = graph_of(
        plan=lambda _: {"brief": LONG},
        report=lambda state: {"messages": [AIMessage(state["brief"], id="m")], "brief": None},
        log_in=lambda _: {"brief": {1: SecretStr("hunter2"), "tags": {"tea"}}},
        rest=lambda _: None,
    )
    await host(runtime, graph, name="graph")
    turn_id = await say(runtime, "graph", "Go")
    assert [json.loads(row.payload) for row in await steps_of(inspector, turn_id)] == [
        {"brief": LONG},
        {"messages": [{"content": LONG, "type": "ai", "id": "m"}], "brief": None},
        {"brief": {"1": "**********", "tags": ["tea"]}},
        {},
    ]
    async with inspector_of(cluster, url) as restricted:
        assert [row.payload for row in await steps_of(restricted, turn_id)] == [None] * 4


async def test_subgraph_shows_what_it_added_to_the_messages_of_earlier_turns(runtime, inspector):
    inner = graph_of(answer=lambda _: {"messages": [AIMessage("Yes")], "brief": LONG})
    await host(runtime, graph_of(team=inner), name="graph")
    await say(runtime, "graph", LONG.upper())
    rows = await steps_of(inspector, await say(runtime, "graph", "Really?"))
    [written] = [json.loads(row.payload) for row in rows if "/" not in row.name]
    earlier, added = written["messages"]
    assert (earlier, added["content"], written["brief"]) == (EARLIER_ITEMS, "Yes", UNREADABLE)


async def test_failed_node_and_tool_stay_in_the_timeline_beside_their_retry(runtime, inspector):
    errors = [ConnectionError("redis://ann:hunter2@cache is down")]

    async def price(item: str) -> str:
        """Looks up a price."""
        if item == "pot" and errors:
            raise errors.pop()
        return f"{item}: 3"

    calls = [{"name": "price", "args": {"item": item}, "id": item} for item in ("tea", "pot")]
    graph = graph_of(model=lambda _: {"messages": [AIMessage("", tool_calls=calls)]}, tools=ToolNode([price]))
    await host(runtime, graph, name="graph")
    rows = await steps_of(inspector, await say(runtime, "graph", "Go", retry=Retry(attempts=2, backoff_s=0.01)))
    assert [row.status for row in rows if row.name == "tools 2 @0"] == ["failed", "done"]
    failed, done = [row for row in rows if row.name == "tools 2/price call 1 @0"]
    assert (failed.status, failed.payload) == ("failed", None)
    assert failed.detail.startswith("ConnectionError: ")
    assert "hunter2" not in failed.detail
    assert json.loads(done.payload)["(returned)"]["content"] == "pot: 3"


async def test_node_that_ran_twice_shows_each_runs_writes(runtime, inspector):
    model = GenericFakeChatModel(messages=iter(["oops", "7"]))

    async def draft(state):
        return {"brief": (await model.ainvoke("Count")).text}

    await host(runtime, graph_of(draft=draft, parse=lambda state: {"brief": json.loads(state["brief"])}), name="graph")
    rows = await steps_of(inspector, await say(runtime, "graph", "Go", retry=Retry(attempts=2, backoff_s=0.01)))
    assert [json.loads(row.payload)["brief"] for row in rows if row.name.startswith("draft")] == ["oops", "7"]


async def test_string_sent_to_a_hosted_agent_has_its_tokens(runtime, inspector):
    usage = {"input_tokens": 9, "output_tokens": 2, "total_tokens": 11}
    model = FakeMessagesListChatModel(responses=[AIMessage("Hello", usage_metadata=usage)])
    await host(runtime, graph_of(greet=lambda _: {"messages": [model.invoke("Greet")]}), name="graph")
    await (await runtime.submit("Hi", AgentId("graph", "ann"))).result()
    assert [(run.preview, run.usage) for run in await runs(inspector)] == [('"Hi"', TokenUsage(9, 2))]


async def test_node_that_asks_is_paused_and_its_run_says_so(runtime, inspector):
    async def pay(state):
        await ask("Pay?", kind="approval")

    await host(runtime, graph_of(pay=pay), name="graph")
    turn_id = await say(runtime, "graph", "Go", files=[File("image/png", bytes(100_000), name="receipt.png")])
    assert [row.status for row in await steps_of(inspector, turn_id)] == ["paused"]
    assert [run.requests for run in await runs(inspector)] == [1]
    assert "receipt.png" in (await inspector.view("graph/ann", turn_id)).job.message


async def test_nodes_that_hand_off_or_pause_are_shown_without_their_values(runtime, inspector):
    inner = graph_of(triage=lambda _: Command(graph=Command.PARENT, update={"brief": "private"}, goto="confirm"))
    await host(runtime, graph_of(team=inner, confirm=lambda state: {"brief": interrupt("private")}), name="graph")
    rows = await steps_of(inspector, await say(runtime, "graph", "Go"))
    assert {(row.name, row.status, row.detail) for row in rows} == {
        ("team 1 @0", "done", ""),
        ("team 1/triage 1 @0", "handed off", ""),
        ("confirm 2 @0", "paused", ""),
    }
    [request] = await Conversation(runtime, "graph", "ann").pending()
    await say(runtime, "graph", answers={request.id: True})
    assert {run.preview for run in await runs(inspector)} == {"Answer: yes", "Go"}
