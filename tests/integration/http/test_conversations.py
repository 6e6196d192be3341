"""Conversations as JSON."""

import asyncio

from tests.integration.http.servers import all_events, problem, stream, take_turn
from zmqagents.conversations import Conversation
from zmqagents.http import user_key
from zmqagents.http.turns import MAX_UNFINISHED_TURNS

CHAT = "/conversations/support/c"


async def test_turns_stream_and_are_the_history_that_python_sees(client, worker):
    assert (await client.get(CHAT)).json() == {"history": [], "requests": [], "active_turn": None}
    assert (await take_turn(client, "m1", text="Hello"))["response"]["text"] == "Turn 1"
    events = await all_events(client, f"{CHAT}/turns/m1/events")
    assert [(one.name, one.data) for one in events[:-1]] == [("text", {"text": "Turn "}), ("text", {"text": "1"})]
    await Conversation(worker, "support", user_key("ann", "c")).send("Again", turn_id="m2")
    history = (await client.get(CHAT)).json()["history"]
    assert [entry["text"] for entry in history] == ["Hello", "Turn 1", "Again", "Turn 2"]
    assert all((entry["files"], entry["requests"], entry["answers"]) == ([], [], None) for entry in history)
    [done] = await all_events(client, f"{CHAT}/turns/m2/events")  # it has no job, as after its retention
    assert done.data == (await client.get(f"{CHAT}/turns/m2")).json()
    assert done.data["response"]["text"] == "Turn 2"
    assert (await client.delete(CHAT)).status_code == 204
    assert (await client.get(CHAT)).json()["history"] == []


async def test_repeated_turn_runs_once_and_a_reused_id_is_refused(client):
    assert await take_turn(client, "m1", text="Hello") == await take_turn(client, "m1", text="Hello")
    assert problem(await client.put(f"{CHAT}/turns/m1", json={"text": "Other"})) == (409, "id-reused")
    assert len((await client.get(CHAT)).json()["history"]) == 2


async def test_open_request_takes_only_its_answer(client, stored):
    [request] = (await take_turn(client, "m1", text="refund"))["response"]["requests"]
    assert (await client.get(CHAT)).json()["requests"] == [request]
    for body, code in [
        ({"text": "Hello"}, "input-required"),
        ({"answers": {"other": True}}, "invalid-answer"),
        ({"answers": {request["id"]: "yes"}}, "invalid-answer"),
    ]:
        assert problem(await client.put(f"{CHAT}/turns/refused", json=body)) == (409, code)
    assert stored("refused") == []
    assert (await take_turn(client, "m2", answers={request["id"]: True}))["response"]["text"] == "Refunded."


async def test_cancelling_a_turn_dismisses_its_requests(client):
    await take_turn(client, "m1", text="refund")
    for _ in range(2):
        assert (await client.delete(f"{CHAT}/turns/m1")).json()["state"] == "cancelled"
    assert (await take_turn(client, "m2", text="Hello"))["response"]["text"] == "Turn 1"
    assert problem(await client.delete(f"{CHAT}/turns/m2")) == (409, "job-finished")


async def test_files_and_data_arrive_and_return(client):
    files = [
        {"media_type": "image/png", "content": "/w==", "url": None, "name": "a.png"},
        {"media_type": "text/html", "content": None, "url": "https://example.com/", "name": None},
    ]
    response = (await take_turn(client, "m1", text="attachments", files=files, data={"n": [1]}))["response"]
    assert (response["files"], response["output"]) == (files, {"n": [1]})


async def test_invalid_turn_and_unknown_ids_store_nothing(client, stored):
    for body, field in [
        ({}, None),
        ({"text": ""}, None),
        ({"text": 1}, "text"),
        ({"txet": "Hello"}, "txet"),
        ({"text": "Hello", "answers": {}}, "answers"),
        ({"context": {}, "answers": {}}, "answers"),
        ({"context": {"locale": "de"}}, None),
        ({"text": "Hello", "context": []}, "context"),
        ({"text": "Hello", "replaces": ""}, "replaces"),
        ({"text": "Hello", "replaces": "m1"}, "replaces"),
        ({"text": "Hello", "force": True}, "force"),
        ({"files": [{"media_type": "text/plain"}]}, "files[0]"),
        ({"files": [{"media_type": "text/plain", "content": "?"}]}, "files[0].content"),
        ({"files": [{"media_type": "text/plain", "url": "file:///notes.txt"}]}, "files"),
    ]:
        response = await client.put(f"{CHAT}/turns/m1", json=body)
        assert (*problem(response), response.json().get("field")) == (422, "invalid-request", field)
    assert problem(await client.put(f"{CHAT}/turns/{'m' * 257}", json={"text": "Hello"})) == (422, "invalid-request")
    assert problem(await client.put(f"{CHAT}/turns/m1", json={"answers": {"a": 1}})) == (409, "invalid-answer")
    for method, path in [("GET", "m1"), ("DELETE", "m1"), ("GET", "m1/events")]:
        assert problem(await client.request(method, f"{CHAT}/turns/{path}")) == (404, "not-found")
    assert stored(user_key("ann", "c")) == []


async def test_reader_who_disconnects_finds_the_turn_again_on_another_replica(serve, gate):
    first, second = await serve(), await serve()
    await first.put(f"{CHAT}/turns/m1", json={"text": f"wait {gate}"})
    async with stream(first, f"{CHAT}/turns/m1/events") as events:
        seen = await anext(events)
    active = (await second.get(CHAT)).json()["active_turn"]
    assert (active["id"], active["input"]["text"]) == ("m1", f"wait {gate}")
    gate.touch()
    rest = await all_events(second, f"{CHAT}/turns/m1/events", headers={"last-event-id": seen.id})
    assert [event.data.get("text") or event.data["state"] for event in rest] == ["Turn ", "1", "succeeded"]


async def test_conversation_with_many_unfinished_turns_is_a_429(client, gate):
    for number in range(MAX_UNFINISHED_TURNS):
        assert (await client.put(f"{CHAT}/turns/{number}", json={"text": f"wait {gate}"})).status_code == 202
    refused = await client.put(f"{CHAT}/turns/more", json={"text": "Hello"})
    assert (*problem(refused), refused.headers["retry-after"]) == (429, "queue-full", "1")
    assert (await client.put(f"{CHAT}/turns/0", json={"text": f"wait {gate}"})).status_code == 202


async def test_failed_tool_does_not_reveal_its_error(client):
    await take_turn(client, "m1", text="tool")
    [result] = [one.data for one in await all_events(client, f"{CHAT}/turns/m1/events") if one.name == "tool_result"]
    assert result == {"id": "c1", "name": "read", "result": "the tool has failed", "is_error": True}


async def test_slow_reader_neither_delays_its_turn_nor_is_buffered_for(client):
    """The turn sends 60 MB. What the reader gets is what the server and the sockets have held for it."""
    await client.put(f"{CHAT}/turns/m1", json={"text": "flood 600"})
    async with stream(client, f"{CHAT}/turns/m1/events") as events:
        while (await client.get(f"{CHAT}/turns/m1")).json()["state"] != "succeeded":  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        received = [(event.name, event.data.get("missed", 0)) async for event in events]
    texts = received.count(("text", 0))
    assert texts < 300
    assert texts + sum(missed for _, missed in received) == 600
    assert received[-1] == ("done", 0)


async def test_stream_survives_a_tools_own_part_and_half_a_character(client):
    assert (await take_turn(client, "m1", text="odd"))["response"]["text"] == "?"
    assert [event.name for event in await all_events(client, f"{CHAT}/turns/m1/events")] == ["text", "done"]
    assert len((await client.get(CHAT)).json()["history"]) == 2


async def test_context_usage_sources_and_custom_events_cross(client):
    response = (await take_turn(client, "m1", text="report", context={"locale": "de"}))["response"]
    events = await all_events(client, f"{CHAT}/turns/m1/events")

    assert [(one.name, one.data) for one in events[:-1]] == [("custom", {"data": {"locale": "de"}, "source": "clerk"})]
    for reported in (response, (await client.get(CHAT)).json()["history"][1]):
        assert (reported["usage"], reported["output_type"]) == ({"input_tokens": 7, "output_tokens": 2}, "Progress")


async def test_last_turn_is_replaced_and_an_approval_takes_a_reason(client):
    await take_turn(client, "m1", text="Hello")
    [request] = (await take_turn(client, "m2", text="refund", replaces="m1"))["response"]["requests"]
    answers = {request["id"]: {"approved": False, "reason": "Over the limit"}}
    assert (await take_turn(client, "m3", answers=answers))["response"]["text"] == "Declined."

    refused = await client.put(f"{CHAT}/turns/m4", json={"text": "Hello", "replaces": "m2"})
    assert problem(refused) == (409, "not-replaceable")
    assert (await take_turn(client, "m4", text="Hello", replaces="m2", force=True))["response"]["text"] == "Turn 1"


async def test_stopped_turn_is_kept_on_request(client, gate):
    await client.put(f"{CHAT}/turns/m1", json={"text": f"wait {gate}"})
    assert problem(await client.delete(f"{CHAT}/turns/m1?keep=yes")) == (422, "invalid-request")
    assert (await client.delete(f"{CHAT}/turns/m1?keep=true")).json()["state"] == "cancelled"
    await take_turn(client, "m2", text="refund")
    assert (await client.delete(f"{CHAT}/turns/m2?keep=true")).json()["state"] == "cancelled"

    chat = (await client.get(CHAT)).json()
    assert ([one["stopped"] for one in chat["history"]], chat["requests"], chat["active_turn"]) == (
        [True] * 4,
        [],
        None,
    )
    assert (await take_turn(client, "m3", text="Hello"))["response"]["text"] == "Turn 3"
