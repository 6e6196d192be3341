"""Clients reach the archived turns and files of a history."""

import base64

import pytest

from tests.integration.conversations.test_history_size import noise
from tests.integration.http.servers import problem
from zmqagents.conversations import Conversation, File
from zmqagents.http import user_key

pytestmark = pytest.mark.integration

CHAT = "/conversations/support/c"
PHOTOS = [noise(40_000, number) for number in range(7)]


@pytest.fixture(autouse=True)
async def chat(worker, monkeypatch):
    monkeypatch.setattr("zmqagents.conversations.history.transcript.LATEST_TURNS", 3)
    monkeypatch.setattr("zmqagents.conversations.hosting.snapshot.MAX_HISTORY_BYTES", 60_000)
    chat = Conversation(worker, "support", user_key("ann", "c"))
    for number, photo in enumerate(PHOTOS):
        await chat.send("Hello", files=[File("image/png", photo)], turn_id=f"t{number}")


async def test_pages_lead_back_to_the_first_turn_with_its_file(client):
    page = (await client.get(CHAT)).json()
    entries = page["history"]
    while page["earlier"]:
        page = (await client.get(CHAT, params={"last": 30, "before": entries[0]["turn_id"]})).json()
        entries[:0] = page["history"]

    assert [base64.b64decode(entry["files"][0]["content"]) for entry in entries[::2]] == PHOTOS
    assert (await client.get(f"{CHAT}/turns/t0")).json()["state"] == "succeeded"


async def test_use_chat_pages_back_and_links_to_archived_files(client):
    [message, _] = (await client.get("/ai-sdk/support/c", params={"last": 1, "before": "t1"})).json()

    assert (await client.get(message["parts"][0]["url"])).content == PHOTOS[0]


async def test_archive_counts_toward_the_users_quota(serve):
    client = await serve(max_bytes_per_user=sum(map(len, PHOTOS)))

    assert problem(await client.put(f"{CHAT}/turns/new", json={"text": "Hello"}))[1] == "over-quota"
