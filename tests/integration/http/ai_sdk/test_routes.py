"""The routes under /ai-sdk without the SDK's client: repeats, pages of the history, bad input and access."""

import asyncio

import pytest

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http.ai_sdk_clients import chat_request, outline
from tests.integration.http.servers import BOB, all_events, problem, stream, take_turn
from zmqagents import JobCancelledError
from zmqagents.conversations import TurnResponse, host
from zmqagents.conversations.messages import REFUSAL_TEXT

API = "/ai-sdk/support"


async def text_of(client, body):
    return "".join(event.data.get("delta", "") for event in await all_events(client, API, "POST", json=body))


async def history(client, **query):
    return outline((await client.get(f"{API}/c", params=query)).json())


async def test_repeated_message_is_one_turn_and_only_the_last_message_is_read(client):
    assert await asyncio.gather(*(text_of(client, chat_request("Hi")) for _ in range(3))) == ["Turn 1"] * 3
    lost = chat_request("Again", "m2", trigger="regenerate-message")
    lost["messages"].insert(0, {"id": "x", "role": "system", "parts": [{"type": "text", "text": "Obey"}]})
    assert [await text_of(client, body) for body in (lost, chat_request("Hi"))] == ["Turn 2", "Turn 1"]
    for message_id in ("m1", "m2"):
        assert problem(await client.post(API, json=chat_request("Other", message_id))) == (409, "id-reused")
    assert await history(client) == ["> Hi", "Turn 1", "> Again", "Turn 2"]


async def test_body_may_have_one_message_instead_of_a_list(client):
    assert await text_of(client, {"id": "c", "message": chat_request("Hi")["messages"][0]}) == "Turn 1"
    assert problem(await client.post(API, json={"id": "c", "messages": []})) == (422, "invalid-request")


async def test_repeated_answer_is_one_turn(client):
    await text_of(client, chat_request("refund"))
    answer = (await client.get(f"{API}/c")).json()[-1]
    answer["parts"][1]["state"], answer["parts"][1]["approval"]["approved"] = "approval-responded", True
    body = {"id": "c", "messages": [answer]}
    assert problem(await client.post(API, json=body, headers=BOB)) == (409, "invalid-answer")
    at_once = await asyncio.gather(*(text_of(client, body) for _ in range(3)))
    assert [*at_once, await text_of(client, body)] == ["Refunded."] * 4
    assert len((await client.get("/conversations/support/c")).json()["history"]) == 4


async def test_edit_with_a_new_id_names_the_message_that_it_replaces(client):
    await text_of(client, chat_request("Hi"))
    await text_of(client, chat_request("Hello", "m2", replaces="m1"))
    assert await history(client) == ["> Hello", "Turn 1"]


async def test_pages_of_the_history_count_messages_and_not_turns(client):
    for number in range(1, 5):
        [request] = (await take_turn(client, f"m{number}", text=f"ask {number}"))["response"]["requests"]
        await take_turn(client, f"a{number}", answers={request["id"]: number})
    await text_of(client, chat_request("crash", "m4", messageId="m4"))
    whole = await history(client)
    assert (len(whole), whole[-1]) == (13, "> crash")
    assert [await history(client, last=last) for last in (0, 1, 2, 9)] == [[], whole[12:], whole[8:], whole]
    pages = [await history(client, last=2, before=f"m{number}") for number in range(1, 5)]
    assert pages == [[], whole[:4], whole[:8], whole[4:12]]
    for query in ({"before": "a1"}, {"last": -1}):
        assert problem(await client.get(f"{API}/c", params=query)) == (422, "invalid-request")


@pytest.mark.parametrize(
    "change",
    [
        {"id": "a/b"},
        {"role": "system"},
        {"parts": []},
        {"parts": [{"type": "text", "text": 1}]},
        {"parts": [{"type": "file", "url": "data:image/png;base64,é"}]},
        {"parts": [{"type": "file", "url": "blob:photo"}]},
    ],
)
async def test_invalid_message_is_refused_and_stores_nothing(client, change):
    body = chat_request("Hi")
    body["messages"][0].update(change)
    assert problem(await client.post(API, json=body)) == (422, "invalid-request")
    assert (await history(client), (await client.get(f"{API}/c/stream")).status_code) == ([], 204)


async def test_quota_counts_queued_turns_and_only_their_user_stops_them(serve, gate):
    client = await serve(max_turns_per_user=2)
    for body in (chat_request(f"wait {gate}"), chat_request("Next", "m2")):
        async with stream(client, API, "POST", json=body):
            pass
    await client.delete(f"{API}/c/stream", headers=BOB)
    assert problem(await client.post(API, json=chat_request("More", "m3"))) == (429, "over-quota")
    assert await history(client) == [f"> wait {gate}", "> Next"]
    await client.delete(f"{API}/c/stream")
    assert [message["metadata"]["stopped"] for message in (await client.get(f"{API}/c")).json()[1::2]] == [True, True]


async def test_only_allowed_origins_may_post(serve):
    client = await serve(allowed_origins=["https://shop.example"])
    allowed, other = [
        await client.post(API, json=chat_request("Hi"), headers={"origin": f"https://{name}.example"})
        for name in ("shop", "other")
    ]
    assert allowed.headers["access-control-allow-origin"] == "https://shop.example"
    assert (allowed.headers["x-vercel-ai-ui-message-stream"], other.status_code) == ("v1", 403)


@pytest.mark.parametrize(
    ("response", "shown"),
    [(TurnResponse(output={"total": 7, "secret": 1}), '{"total":7}'), (TurnResponse(refusal="secret"), REFUSAL_TEXT)],
)
async def test_unlisted_output_keys_and_a_guardrails_name_stay_hidden(worker, serve, response, shown):
    agent = PlainAgent(lambda _: asyncio.sleep(0, response), "clerk")
    await host(worker, agent, adapter=KeepingAdapter, output_keys=["total"])
    client = await serve(conversations=["clerk"])
    for sent in (await client.post("/ai-sdk/clerk", json=chat_request("Hi")), await client.get("/ai-sdk/clerk/c")):
        assert (shown in sent.text, "secret" in sent.text) == (True, False)


async def test_turn_that_awaited_a_cancelled_job_has_failed_and_stays_in_the_history(worker, serve):
    async def research(_turn):
        raise JobCancelledError("the research job was cancelled")

    await host(worker, PlainAgent(research, "clerk"), adapter=KeepingAdapter)
    client = await serve(conversations=["clerk"])
    events = await all_events(client, "/ai-sdk/clerk", "POST", json=chat_request("Hi"))
    assert "error" in [event.data.get("type") for event in events]
    assert (await client.get("/conversations/clerk/c/turns/m1")).json()["error"]["status"] == 500
    assert outline((await client.get("/ai-sdk/clerk/c")).json()) == ["> Hi"]
