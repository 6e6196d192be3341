"""A ``useChat`` page with the agents of all five frameworks, and with each of their ways of asking."""

import pytest

from tests.integration.conversations.conformance.script import Log
from tests.integration.conversations.test_tool_call_ids import AGENTS, DEFERRING, EQUAL_CALLS
from tests.integration.http.ai_sdk_clients import VERSIONS, ai_sdk_page, line_of
from zmqagents.conversations import Conversation, host
from zmqagents.http import user_key

WAYS = {**AGENTS, **DEFERRING}
del WAYS["interrupt without a ToolNode"]  # that node calls its earlier tools again after each answer


@pytest.fixture(params=VERSIONS)
async def page(request, serve, tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    async with ai_sdk_page(request.param, (await serve(conversations=["clerk"])).base_url) as started:
        yield started


@pytest.mark.parametrize("way", WAYS)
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
    assert [line_of(part) == "refund: <refunded 1>" for part in calls] == [False, True, False], shown
    assert {part["state"] for part in calls} <= {"output-available", "output-denied"}
    history = await Conversation(worker, "clerk", user_key("ann", "c")).history()
    texts = [one.text for entry in history for one in entry.messages if one.kind == "text" and not one.internal]
    assert [part["text"] for part in page.parts(type="text")] == texts
    assert await page.reload() == shown
