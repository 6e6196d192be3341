"""A ``useChat`` page with the agents of all five frameworks, and with each of their ways of asking."""

import pytest

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan, work
from tests.integration.conversations.test_tool_call_ids import (
    AGENTS,
    DEFERRING,
    EQUAL_CALLS,
    asking_tool,
    openai_agent_tool,
    openai_agents,
    openai_approval,
)
from tests.integration.http.ai_sdk_clients import NEWEST, VERSIONS, ai_sdk_page, alternating, line_of, outline
from zmqagents.conversations import Conversation, host
from zmqagents.http import user_key

pytestmark = pytest.mark.slow

WAYS = {**AGENTS, **DEFERRING}
del WAYS["interrupt without a ToolNode"]  # that node calls its earlier tools again after each answer


@pytest.fixture
async def client(serve):
    return await serve(conversations=["clerk"])


@pytest.fixture(params=VERSIONS)
async def page(request, client, tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    async with ai_sdk_page(request.param, client.base_url) as started:
        yield started


@alternating("way", WAYS)
async def test_page_approves_one_of_three_equal_calls_without_a_reset(worker, page, way):
    agent = WAYS[way]()  # which skips the test if its framework is missing
    await host(worker, WAYS[way] if "workflow" in way else agent, name="clerk")
    await page.open("clerk")
    await page.send(EQUAL_CALLS)
    for is_approved in (False, True, False):
        assert (page.error, "GET" in page.requests) == (None, False)
        if page.parts(state="approval-requested"):
            shown = await page.decide(is_approved)
        else:
            shown = await page.answer(output=is_approved and "<refunded 1>")
    assert (page.error, page.requests) == (None, ["POST"])
    calls = page.parts(type="tool-refund")
    # Tools in threads need not ask in the order of their calls.
    requests = [part["data"] for part in page.parts(type="data-request")]
    [approved] = (
        requests[1:2] if requests[0]["kind"] == "question" else [r for r in requests if r["state"] == "approved"]
    )
    refunded = [part["toolCallId"] for part in calls if line_of(part) == "refund: <refunded 1>"]
    assert (len(calls), refunded) == (3, [approved["toolCallId"]])
    assert {part["state"] for part in calls} <= {"output-available", "output-denied"}
    history = await Conversation(worker, "clerk", user_key("ann", "c")).history()
    texts = [one.text for entry in history for one in entry.messages if one.kind == "text" and not one.internal]
    assert [part["text"] for part in page.parts(type="text")] == texts
    assert await page.reload() == shown


FRAMEWORKS = [*shops.FRAMEWORKS, shops.agentchat_team, openai_agents]


@alternating("build", FRAMEWORKS)
async def test_retry_after_an_approval_ends_like_the_undisturbed_chat(worker, page, build):
    await host(worker, build([work, asking_tool()]), name="clerk", reasoning=True)
    rounds = [call("work", key="a", after=""), call("refund", order=1)], [call("work", key="b", after="")]
    shown = []
    for chat in ("calm", "failing"):
        log = Log(Log.folder / user_key("ann", chat))
        await page.open("clerk", chat)
        await page.send(plan("hi", *rounds, talks=True, fail=chat == "failing"))
        assert page.requests == ["POST"]
        await page.decide()
        assert (page.requests, page.error is None) == (["POST"], chat == "calm")
        if page.error:
            log.add("repaired")
            await page.call("regenerate")
        shown.append(outline(page.messages[1:]))
        assert (page.error, (await page.reload())[1:]) == (None, shown[-1])
        assert [line for line in log.lines() if line.startswith("start")] == ["start a", "start b"]
    assert shown[0] == shown[1]
    assert shown[0][-1] == "Heard hi <a> <b> <refunded 1>"


@alternating("build", FRAMEWORKS, first=NEWEST)
async def test_regenerating_a_stopped_turn_never_repeats_its_tool_unasked(worker, page, client, build):
    await host(worker, build([work]), name="clerk")
    log = Log(Log.folder / user_key("ann", "c"))
    await page.open("clerk")
    await page.start("sendMessage", {"text": plan("hi", [call("work", key="a", after="")], hold=1)})
    await page.shows("Heard ")
    await client.delete("/ai-sdk/clerk/c/stream")
    assert "work: <a>" in await page.finish("sendMessage")
    assert (page.error, page.messages[-1]["metadata"]["stopped"]) == (None, True)
    is_kept = "work: <a>" in await page.open("clerk")
    log.add("go")
    shown = await page.call("regenerate")
    assert "not-replaceable" in page.error if is_kept else shown[1:] == ["work: <a>", "Heard hi <a>"]
    assert log.lines().count("start a") == 1


async def test_approved_call_of_a_silent_subagent_does_not_seem_to_have_failed(worker, page):
    agent, text = openai_agent_tool(openai_approval())
    await host(worker, agent, name="clerk")
    await page.open("clerk")
    await page.send(text)
    for _ in range(3):
        await page.decide()
    tools = [(part["type"], part["state"]) for part in page.parts(providerExecuted=True)]
    assert tools == [("tool-delegate", "output-available"), *[("tool-approval", "output-available")] * 3]


@alternating("build", [shops.langgraph, shops.pydantic_ai, openai_agents])
async def test_regenerating_needs_force_if_stop_has_cut_off_a_tool(worker, page, client, build):
    await host(worker, build([work]), name="clerk")
    await page.open("clerk")
    await page.start("sendMessage", {"text": plan("hi", [call("work", key="a", after="go")])})
    await page.shows("work: input-available")
    await client.delete("/ai-sdk/clerk/c/stream")
    await page.finish("sendMessage")
    Log(Log.folder / user_key("ann", "c")).add("go")
    await page.call("regenerate")
    assert "not-replaceable" in page.error
    assert (await page.call("regenerate", {"body": {"force": True}}))[-1] == "Heard hi <a>"
