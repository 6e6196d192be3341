"""A deleted token is refused, and its open streams end."""

import pytest

from tests.integration.http.ai_sdk_clients import chat_request
from tests.integration.http.servers import problem, stream
from tests.support.clusters import within
from zmqagents.http import TokenFile, event_stream, token_file

pytestmark = pytest.mark.integration

ANN, BOB = "a1" * 16, "b2" * 16


@pytest.fixture
def tokens(tmp_path, monkeypatch):
    monkeypatch.setattr(token_file, "POLL_S", 0.01)
    monkeypatch.setattr(token_file, "SETTLE_S", 0.05)
    monkeypatch.setattr(event_stream, "PING_S", 0.02)
    monkeypatch.setattr(event_stream, "IDLE_PING_S", 0.02)
    (tmp_path / "tokens").write_text(f"ann {ANN}\nbob {BOB}\n")
    return tmp_path / "tokens"


async def by_json(client, text, headers):
    await client.put("/conversations/support/c/turns/t", json={"text": text}, headers=headers)
    return stream(client, "/conversations/support/c/turns/t/events", headers=headers)


async def by_ag_ui(client, text, headers):
    run = {"threadId": "c", "runId": "r", "messages": [{"id": "t", "role": "user", "content": text}]}
    return stream(client, "/ag-ui/support", "POST", json=run, headers=headers)


async def by_ai_sdk(client, text, headers):
    return stream(client, "/ai-sdk/support", "POST", json=chat_request(text), headers=headers)


async def by_a2a(client, text, headers):
    body = {"message": {"messageId": "t", "contextId": "c", "role": "ROLE_USER", "parts": [{"text": text}]}}
    return stream(client, "/a2a/support/message:stream", "POST", json=body, headers={**headers, "a2a-version": "1.0"})


async def rest_of(events):
    return [event.data async for event in events]


@pytest.mark.parametrize("start", [by_json, by_ag_ui, by_ai_sdk, by_a2a])
async def test_deleting_a_token_ends_its_stream_and_no_other(serve, tokens, gate, start, caplog):
    users = TokenFile(tokens)

    async def authenticate(request):
        return await users(request)

    client = await serve(authenticate=authenticate)
    ann, bob = ({"authorization": f"Bearer {token}"} for token in (ANN, BOB))
    async with await start(client, f"wait {gate}", ann) as anns, await start(client, f"wait {gate}", bob) as bobs:
        tokens.write_text(f"bob {BOB}\n")
        last_events = await within(rest_of(anns))
        assert problem(await client.get("/approvals", headers=ann)) == (401, "unauthenticated")
        gate.touch()
        assert "Turn " in str(await within(rest_of(bobs)))
    if start is by_ai_sdk:
        assert last_events[-1] == {"type": "error", "errorText": "the token was revoked"}
    if start is by_ag_ui:
        assert (last_events[-1]["type"], last_events[-1]["code"]) == ("RUN_ERROR", "unauthenticated")
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_deleting_a_token_ends_its_stream_of_changes(serve, tokens):
    client = await serve(authenticate=TokenFile(tokens))
    del client.headers["authorization"]
    async with stream(client, f"/conversations/support/c/events?access_token={ANN}") as events:
        await anext(events)
        tokens.write_text(f"bob {BOB}\n")
        assert await within(rest_of(events)) == []


async def test_ended_stream_gives_up_its_place(serve, tokens, gate):
    client = await serve(authenticate=TokenFile(tokens), max_requests_per_user=1)
    old, new = ({"authorization": f"Bearer {token}"} for token in (ANN, BOB))

    async def until_admitted():
        while (response := await client.get("/approvals", headers=new)).status_code == 429:
            pass
        return response.status_code

    async with await by_json(client, f"wait {gate}", old) as events:
        tokens.write_text(f"ann {BOB}\n")
        await within(rest_of(events))
        assert await within(until_admitted()) == 200
