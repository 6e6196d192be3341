"""What a page needs behind a proxy that compresses responses and replaces the Host header, as Next.js does."""

import base64
import re

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from tests.integration.http.ai_sdk.test_routes import chat_request
from tests.integration.http.servers import ASYNC, all_events, take_turn

PHOTO = bytes(3_000)
SAME_ORIGIN = {"sec-fetch-site": "same-origin"}
SITE = "https://shop.example"
ORIGINS = [  # the headers that arrive, and the origin of the links; None is that of the server
    ({}, None),
    ({"origin": SITE, "referer": f"{SITE}/", "sec-fetch-site": "cross-site"}, None),
    ({"x-forwarded-host": "localhost:3000"}, "http://localhost:3000"),
    ({"x-forwarded-host": "[::1]:3000"}, "http://[::1]:3000"),
    ({"x-forwarded-host": "shop.example:443, inner", "x-forwarded-proto": "https, http"}, SITE),
    ({"x-forwarded-host": "127.0.0.1"}, None),
    ({"x-forwarded-host": "shop.example@other"}, None),
    ({"x-forwarded-host": "shop.example", "x-forwarded-proto": "javascript"}, None),
    ({**SAME_ORIGIN, "referer": f"{SITE}/chats?id=1", "x-forwarded-host": "frontend:3000"}, SITE),
    ({**SAME_ORIGIN, "origin": SITE}, SITE),
    ({**SAME_ORIGIN, "x-forwarded-host": "localhost:3000"}, "http://localhost:3000"),
]


async def test_every_stream_forbids_proxies_to_hold_it_back(client, gate):
    client.headers["a2a-version"] = "1.0"
    job = await client.post("/agents/shop/k/calls/Refund", json={"order": 7}, headers=ASYNC)
    turn = await client.put("/conversations/support/c/turns/m1", json={"text": f"wait {gate}"})
    sent = {"message": {"messageId": "m", "role": "ROLE_USER", "parts": [{"text": f"wait {gate}"}]}}
    task = await client.post("/a2a/support/message:send", json={**sent, "configuration": {"returnImmediately": True}})
    task_id, rpc = task.json()["task"]["id"], {"jsonrpc": "2.0", "id": 1}
    for method, path, body in [
        ("GET", job.headers["location"] + "/events", None),
        ("GET", turn.headers["location"] + "/events", None),
        ("GET", "/ai-sdk/support/c/stream", None),
        ("POST", "/ai-sdk/support", {**chat_request("Hello"), "id": "d"}),
        ("POST", "/ag-ui/support", {"threadId": "e", "runId": "r", "messages": []}),
        ("POST", "/a2a/support/message:stream", sent),
        ("POST", f"/a2a/support/tasks/{task_id}:subscribe", None),
        ("POST", "/a2a/support", {**rpc, "method": "SendStreamingMessage", "params": sent}),
        ("POST", "/a2a/support", {**rpc, "method": "SubscribeToTask", "params": {"id": task_id}}),
    ]:
        async with client.stream(method, path, json=body) as response:
            assert response.headers["content-type"].startswith("text/event-stream"), path
            assert response.headers["cache-control"] == "no-store, no-transform", path


@pytest.mark.parametrize("prefix", ["", "/bots"])
async def test_links_name_the_address_that_the_client_has_used(serve, prefix):
    client = await serve(
        wrap=lambda app: Starlette(routes=[Mount(prefix, app)]), max_body_bytes=16_000, allowed_origins=[SITE]
    )
    own, photo = str(client.base_url), {"media_type": "image/png", "content": base64.b64encode(PHOTO).decode()}
    accepted = await client.put(f"{prefix}/conversations/support/c/turns/m1", json={"files": [photo]})
    await all_events(client, accepted.headers["location"] + "/events")
    run = {"threadId": "c", "runId": "r", "messages": []}
    for headers, origin in ORIGINS:
        for path, response in {
            "ai-sdk/support/c": await client.get(f"{prefix}/ai-sdk/support/c", headers=headers),
            "ag-ui/support/threads/c": await client.post(f"{prefix}/ag-ui/support", json=run, headers=headers),
        }.items():
            links = re.findall(r'"([^"]*/files/[^"]*)"', response.text)
            assert links == [f"{origin or own}{prefix}/{path}/files/m1/0"], headers
            assert "no-store" in response.headers["cache-control"]


async def test_link_with_the_address_of_a_proxy_can_be_sent_back(client):
    await take_turn(client, "m0", files=[{"media_type": "image/png", "content": "/w=="}])
    link = {"type": "file", "mediaType": "image/png", "url": f"{SITE}/bots/ai-sdk/support/c/files/m0/0"}
    message = {"id": "m1", "role": "user", "parts": [link, {"type": "text", "text": "attachments"}]}
    events = await all_events(client, "/ai-sdk/support", "POST", json={"id": "c", "messages": [message]})
    assert [event.data["url"] for event in events if event.data["type"] == "file"] == ["data:image/png;base64,/w=="]
