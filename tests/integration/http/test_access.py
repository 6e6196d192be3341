"""Who may reach what, and the limits of a request."""

import asyncio
import contextlib

import httpx
import pytest
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.routing import Mount

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.http.servers import ASYNC, BOB, all_events, bearer_is_user, problem, stream, take_turn
from zmqagents import ConfigError, User, ZmqAgentRuntime, conversations, current_user
from zmqagents.http import TokenFile, create_app, event_stream, user_key

ORDER, TEA = "/agents/shop/k/calls/Order", {"article": "tea"}
JSON = {"content-type": "application/json"}


async def in_a_group_of_their_own(request):
    name = await bearer_is_user(request)
    return User(name, {name})


async def test_user_reaches_nothing_of_another(serve):
    client = await serve(allow_delete_me=True, authenticate=in_a_group_of_their_own)
    await take_turn(client, "m1", "other", text="claim")
    manager = {"authorization": "Bearer managers"}
    [approval] = (await client.get("/approvals", headers=manager)).json()["approvals"]
    assert (await client.get("/approvals", headers=BOB)).json() == {"approvals": [], "next": None}
    decision = await client.post(f"/approvals/{approval['id']}", json={"answer": True}, headers=BOB)
    assert problem(decision) == (404, "not-found")
    assert (await client.get("/conversations/support/other", headers=manager)).json()["history"] == []
    await client.post("/agents/shop/k/calls/Refund", json={"order": 7}, headers={**ASYNC, "idempotency-key": "j"})
    await client.post(ORDER, json=TEA)
    [request] = (await take_turn(client, "m1", text="refund"))["response"]["requests"]
    await take_turn(client, "m1", "photos", files=[{"media_type": "image/png", "content": "/w=="}])
    for prefix in ("", user_key("ann", "")):
        agent, chat = f"/agents/shop/{prefix}k", f"/conversations/support/{prefix}c"
        for path in (f"{agent}/jobs/j", f"{chat}/turns/m1"):
            for method, suffix in [("GET", ""), ("DELETE", ""), ("GET", "/events")]:
                assert problem(await client.request(method, path + suffix, headers=BOB)) == (404, "not-found")
        assert (await client.post(f"{agent}/jobs/j/signals/approval", json=True, headers=BOB)).status_code == 404
        assert (await client.get(f"{agent}/jobs", headers=BOB)).json()["jobs"] == []
        assert (await client.post(f"{agent}/calls/Order", json=TEA, headers=BOB)).json()["order_number"] == 1
        assert (await client.get(chat, headers=BOB)).json() == {"history": [], "requests": [], "active_turn": None}
        answer = await client.put(f"{chat}/turns/m2", json={"answers": {request["id"]: True}}, headers=BOB)
        assert problem(answer) == (409, "invalid-answer")
        linked = await client.get(f"/ag-ui/support/threads/{prefix}photos/files/m1/0", headers=BOB)
        assert problem(linked) == (404, "not-found")
        await client.delete(chat, headers=BOB)
    assert (await client.get("/conversations/support", headers=BOB)).json() == {"conversations": [], "next": None}
    assert (await client.delete("/me", headers=BOB)).status_code == 204
    assert (await client.get("/ag-ui/support/threads/photos/files/m1/0")).content == b"\xff"
    assert (await client.get("/conversations/support/c")).json()["requests"] == [request]
    assert (await client.get("/approvals", headers=manager)).json()["approvals"] == [approval]
    assert (await client.get("/agents/shop/k/jobs/j")).json()["state"] in ("running", "waiting")


@pytest.mark.parametrize("chat", ["order-7", user_key("ann", "order-7")])
async def test_tool_recovers_the_id_in_the_url(serve, worker, chat):
    async def chat_id():
        return conversations.current_turn().conversation.removeprefix(user_key(current_user(), ""))

    agent = PlainAgent(lambda turn: turn.step("tool", chat_id))
    await conversations.host(worker, agent, name="clerk", adapter=PlainAdapter)
    client = await serve(conversations=["clerk"], authenticate=in_a_group_of_their_own)
    accepted = await client.put(f"/conversations/clerk/{chat}/turns/m1", json={"text": "Hello"})
    assert (await all_events(client, accepted.headers["location"] + "/events"))[-1].data["response"]["text"] == chat


async def test_every_route_but_the_probes_and_the_cards_needs_a_user(serve):
    apps = []
    client = await serve(wrap=lambda app: apps.append(app) or app)
    client.headers.clear()
    public = set()
    for route in apps[0].routes:
        for method in route.methods:
            response = await client.request(method, route.path.replace("{name}", "support"))
            if response.status_code != 401 or response.headers["www-authenticate"] != "Bearer":
                public.add(route.path)
    card = "/.well-known/agent-card.json"
    assert public == {"/healthz", "/readyz", card, "/a2a/{name}" + card}


async def test_only_listed_agents_and_their_messages_are_reachable(client):
    for method, path in [
        ("POST", "/agents/unlisted/k/calls/Order"),
        ("GET", "/agents/unlisted/k/jobs"),
        ("POST", "/agents/support/k/calls/str"),
        ("POST", "/agents/shop/k/calls/Receipt"),
        ("GET", "/conversations/private/c"),
        ("POST", "/ag-ui/private"),
        ("POST", "/ai-sdk/private"),
        ("GET", "/ai-sdk/private/c/stream"),
        ("POST", "/a2a/private"),
        ("GET", "/a2a/private/tasks"),
        ("GET", "/a2a/private/.well-known/agent-card.json"),
        ("GET", "/nowhere"),
    ]:
        assert problem(await client.request(method, path, json=TEA)) == (404, "not-found"), path
    assert "unlisted" not in (await client.get("/openapi.json")).text
    wrong = await client.patch("/agents/shop/k/jobs/j")
    assert (*problem(wrong), set(wrong.headers["allow"].split(", "))) == (
        405,
        "method-not-allowed",
        {"GET", "HEAD", "DELETE"},
    )


async def test_hook_may_be_synchronous_and_fails_closed(serve):
    def authenticate(request):
        if (name := request.headers["x-user"]) == "banned":
            raise HTTPException(403, "your account is closed")
        return {"ann": "ann", "nobody": "", "everybody": True}[name]

    client = await serve(authenticate=authenticate)
    for name, status in {"ann": 200, "nobody": 401, "banned": 403, "everybody": 500, "unknown": 500}.items():
        assert (await client.post(ORDER, json=TEA, headers={"x-user": name})).status_code == status


async def test_app_without_authentication_serves_only_its_own_machine(worker):
    app = create_app(worker, agents=["shop"], no_login=True)
    for address, status in {"127.0.0.1": 200, "::ffff:127.0.0.1": 200, "192.0.2.1": 403}.items():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app, client=(address, 1))) as in_process:
            assert (await in_process.post(f"http://localhost{ORDER}", json=TEA)).status_code == status


async def test_host_header_must_be_allowed(serve):
    client = await serve(allowed_hosts=["api.test", "*.shop.test"])
    for host in ("api.test:8443", "EU.shop.test", "localhost", "192.0.2.1:80", "[::1]:80"):
        assert (await client.get("/healthz", headers={"host": host})).status_code == 200
    for host in ("other.test", "myshop.test", "api.test.other.test", "localhost@other.test", "127.0.0.1.other.test"):
        assert problem(await client.get("/healthz", headers={"host": host})) == (421, "unknown-host")


async def test_other_origins_are_refused_unless_listed(serve):
    closed, listed = await serve(), await serve(allowed_origins=["https://app.test"])
    preflight = {"origin": "https://app.test", "access-control-request-method": "POST"}
    assert "access-control-allow-origin" not in (await closed.options(ORDER, headers=preflight)).headers
    assert (await listed.options(ORDER, headers=preflight)).headers["access-control-allow-origin"] == "https://app.test"
    for client, origin, status in [
        (closed, "https://app.test", 403),
        (closed, str(closed.base_url), 200),
        (listed, "https://app.test", 200),
        (listed, "https://other.test", 403),
    ]:
        assert (await client.post(ORDER, json=TEA, headers={"origin": origin})).status_code == status


async def test_bad_bodies_are_refused_on_every_kind_of_route(serve, stored):
    client = await serve(max_body_bytes=300_000)

    async def chunks():
        for _ in range(4):
            yield b" " * 100_000

    turn = "/conversations/support/c/turns/m1"
    for method, path in [
        ("POST", ORDER),
        ("PUT", turn),
        ("POST", "/ag-ui/support"),
        ("POST", "/ai-sdk/support"),
        ("POST", "/a2a/support/message:send"),
    ]:
        for content, headers, status in [
            (b'{"text": "Hello"}', {"content-type": "text/plain"}, 415),
            (b'{"text": "Hello"}', {}, 415),
            (b"", JSON, 400),
            (b'{"text": ', JSON, 400),
            (b'{"text": "\xff"}', JSON, 400),
            (b'{"data": ' * 100 + b"1" + b"}" * 100, JSON, 400),
            (b"[" * 200_000, JSON, 400),
            (b" " * 300_001, JSON, 413),
            (chunks(), JSON, 413),
        ]:
            response = await client.request(method, path, content=content, headers=headers)
            assert response.status_code == status, (path, str(content)[:40], response.text)
    assert stored(user_key("ann", "")) == []
    brackets = '\\"' + "[" * 100_000 + "\\"
    assert (await take_turn(client, "m1", text=brackets, data=[[{}]] * 100))["state"] == "succeeded"


async def test_streams_send_keep_alives_and_count_as_open_requests(serve, gate, monkeypatch):
    monkeypatch.setattr(event_stream, "PING_S", 0.01)
    client, turn = await serve(max_requests=2), "/conversations/support/c/turns/m1"
    await client.put(turn, json={"text": f"wait {gate}"})
    async with (
        stream(client, f"{turn}/events"),
        client.stream("GET", f"{turn}/events") as response,
        contextlib.aclosing(response.aiter_lines()) as lines,
    ):
        while not (await anext(lines)).startswith(": ping"):
            pass
        refused = await client.get(turn)
        assert (*problem(refused), refused.headers["retry-after"]) == (429, "over-quota", "1")
        assert (await client.get("/conversations/support/c", headers=BOB)).status_code == 200
        assert (await client.get("/healthz")).status_code == 200
    while (await client.get(turn)).status_code != 200:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def test_mounted_app_gives_paths_below_its_mount_point(serve):
    client = await serve(wrap=lambda app: Starlette(routes=[Mount("/api", app)]))
    accepted = await client.put("/api/conversations/support/ü ?/turns/m1".replace("?", "%3F"), json={"text": "Hello"})
    assert accepted.headers["location"] == "/api/conversations/support/%C3%BC%20%3F/turns/m1"
    assert (await client.get("/api/openapi.json")).json()["servers"] == [{"url": "/api"}]
    client.headers.clear()
    card = (await client.get("/api/a2a/support/.well-known/agent-card.json")).json()
    assert card["supportedInterfaces"][0]["url"] == f"{client.base_url}/api/a2a/support"


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"agents": []}, "nothing to serve"),
        ({"agents": "shop"}, "write a list"),
        ({"agents": ["shop/k"]}, "types of agents"),
        ({"allowed_hosts": ["api.test:80"]}, "without a port"),
        ({"allowed_origins": ["https://app.test/"]}, "without a path"),
        ({"allowed_origins": ["*"], "no_login": True}, "needs authentication"),
        ({"authenticate": "module:function"}, "write a function"),
        ({}, "pass authenticate= to create_app, or no_login=True"),
        ({"no_login": True, "authenticate": bearer_is_user}, "not both"),
        ({"no_login": "false"}, "write True or False"),
        ({"max_requests": 0}, "above 0"),
        ({"retry": 3}, "Retry"),
    ],
)
def test_invalid_option_says_what_to_write(options, advice):
    with pytest.raises(ConfigError, match=advice):
        create_app(ZmqAgentRuntime(), **{"agents": ["shop"], **options})


@pytest.mark.parametrize("text", ["", "# nobody", "ann s3cret", "a b s3cret-0123456789", "s3cret-0123456789\n" * 2])
def test_invalid_token_file_is_refused_without_quoting_it(tmp_path, text):
    (tmp_path / "tokens").write_text(text)
    with pytest.raises(ConfigError, match="USER TOKEN") as raised:
        TokenFile(tmp_path / "tokens")
    assert "s3cret" not in str(raised.value).replace(str(tmp_path), "")
