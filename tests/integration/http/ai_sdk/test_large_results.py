"""A chat goes on when its page sends back more rows than a shared server would decode."""

import json

import pytest

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http.ai_sdk_clients import VERSIONS, ai_sdk_page
from tests.integration.http.servers import BOB
from zmqagents.conversations import ToolCall, ToolResult, ask, host
from zmqagents.http.ai_sdk.page import RESET, UNREAD_OUTPUT, PageMessage
from zmqagents.http.ai_sdk.unread import without_unread_values

pytestmark = pytest.mark.slow

ROWS = [{"number": number, "net": 8.5, "tags": []} for number in range(5_000)]


async def respond(turn):
    if turn.input.text in ("List", "List and pay"):
        await turn.emit(ToolCall("c1", "orders"))
        await turn.emit(ToolResult("c1", "orders", ROWS))
    if turn.input.text == "List and pay":
        return f"Paid: {await ask('Pay?', kind='approval')}"
    return f"You said {turn.input.text}."


@pytest.fixture(params=[{}, {"max_turns_per_user": 10}], ids=["second user", "quota"])
async def client(request, serve, worker):
    await host(worker, PlainAgent(respond, "clerk"), adapter=KeepingAdapter)
    client = await serve(conversations=["clerk"], **request.param)
    (await client.get("/ai-sdk/clerk/c", headers=BOB)).raise_for_status()
    return client


@pytest.fixture(params=VERSIONS)
async def page(request, client):
    async with ai_sdk_page(request.param, client.base_url) as started:
        await started.open("clerk", plain=True)
        yield started


async def test_chat_takes_an_approval_and_a_message_after_a_large_result(page):
    await page.send("List and pay")
    assert (await page.decide())[-1] == "Paid: True"
    assert page.parts(type="tool-orders")[0]["output"] == ROWS
    assert (await page.send("Thanks"))[-1] == "You said Thanks."
    assert (await page.call("regenerate"))[-1] == "You said Thanks."
    assert page.error is None


async def test_context_still_counts_against_the_limit(client):
    message = {"id": "m", "role": "user", "parts": [{"type": "text", "text": "Hi"}]}
    response = await client.post("/ai-sdk/clerk", json={"id": "c", "messages": [message], "context": {"rows": ROWS}})
    assert "so many JSON values" in response.json()["detail"]


def test_reduced_request_has_the_named_message_and_its_answers():
    question = {"type": "tool-question", "toolCallId": "request/1", "state": "output-available", "output": ["Ann"]}
    named = {"id": "a", "role": "assistant", "parts": [question]}
    request = {"id": "c", "messageId": "a", "force": True, "context": {"page": 1}}
    for chat in ({"messages": [named, named | {"id": "b"}]}, {"message": named}):
        reduced = without_unread_values(json.dumps(request | chat).encode())
        assert json.loads(reduced) == request | {"messages": [named], "message": None}


@pytest.mark.parametrize("body", [b"[]", b"{", b'{"id": "c"}', b'{"id": "c", "messages": []}'])
def test_invalid_request_is_left_to_the_route(body):
    assert without_unread_values(body) == body


def test_corrected_step_shows_the_stored_result_in_place_of_an_unread_one():
    call = {"type": "tool-orders", "toolCallId": "c1", "state": "output-available", "input": {}}
    page = PageMessage([{"type": "step-start"}, call | {"output": UNREAD_OUTPUT}, {"type": "text", "text": "Wrong"}])
    reset, shown = page.update([[call | {"output": "the first rows", "toolMetadata": {"abridged": True}}]])
    assert reset == RESET
    assert b'"output":"the first rows"' in shown
