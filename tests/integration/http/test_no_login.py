"""A server without a login reaches no user's keys, on any route."""

import re
import secrets

import pytest

from tests.integration.http.servers import ASYNC, problem, take_turn
from zmqagents import User
from zmqagents.http import user_key
from zmqagents.http.a2a.tasks import TaskId

ANN = user_key("ann", "")
FORBIDDEN = (403, "forbidden")
HELLO = {"text": "Hello"}


async def a2a(client, method, **params):
    request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
    return await client.post("/a2a/support", json=request, headers={"a2a-version": "1.0"})


async def test_every_route_with_a_key_in_its_path_refuses_a_users(serve):
    apps = []
    visitor = await serve(no_login=True, wrap=lambda app: apps.append(app) or app)
    routes = [route for route in apps[0].routes if re.search(r"\{(key|id|thread)\}", route.path)]
    routes = [route for route in routes if not route.path.startswith("/a2a/")]  # their ids are those of tasks
    assert {route.path.split("/")[1] for route in routes} == {"agents", "conversations", "ag-ui", "ai-sdk"}
    for key in (f"{ANN}c", ANN, "".join(f"%{byte:02X}" for byte in f"{ANN}c".encode())):
        names = {"type": "shop", "name": "support", "key": key, "id": key, "thread": key}
        for route in routes:
            path = re.sub(r"\{(\w+)[^}]*\}", lambda found, names=names: names.get(found[1], "0"), route.path)
            for method in route.methods - {"HEAD"}:
                response = await visitor.request(method, path, json=None if method == "GET" else {})
                assert problem(response) == FORBIDDEN, (method, path)


async def test_chat_protocols_refuse_a_users_key_in_the_body(client, serve):
    await take_turn(client, "m1", text="My secret")
    visitor, key = await serve(no_login=True), f"{ANN}c"
    message = {"id": "m2", "role": "user", "content": "Hello", "parts": [{"type": "text", **HELLO}]}
    run = {"threadId": key, "runId": "r", "messages": [message]}
    assert problem(await visitor.post("/ag-ui/support", json=run)) == FORBIDDEN
    assert problem(await visitor.post("/ai-sdk/support", json={"id": key, "messages": [message]})) == FORBIDDEN
    task_id, sent = str(TaskId(key, "m1")), {"messageId": "m2", "role": "ROLE_USER", "parts": [HELLO]}
    for method, params in [
        ("SendMessage", {"message": {**sent, "contextId": key}}),
        ("SendMessage", {"message": {**sent, "taskId": task_id}}),
        ("ListTasks", {"contextId": key}),
        *((method, {"id": task_id}) for method in ("GetTask", "CancelTask", "SubscribeToTask")),
    ]:
        assert "this server has no login" in (await a2a(visitor, method, **params)).text, method


async def test_listings_have_only_what_belongs_to_no_user(client, serve):
    visitor = await serve(no_login=True, allowed_hosts=["shop.test"])
    visitor.headers["host"] = "shop.test"
    own = [ANN.upper(), ANN[1:], f"x{ANN}"]  # each only resembles a user's key
    for number, key in enumerate(own):
        await take_turn(visitor, "m1", key, **HELLO)
        await take_turn(client, "m1", f"c{number}", text="claim")
    listed, after = [], {}
    for _ in own:
        page = (await visitor.get("/conversations/support", params={"limit": 1, **after})).json()
        listed += [conversation["id"] for conversation in page["conversations"]]
        after = {"after": page["next"]}
    assert (sorted(listed), after) == (sorted(own), {"after": None})
    tasks = (await a2a(visitor, "ListTasks")).json()["result"]["tasks"]
    assert sorted(task["contextId"] for task in tasks) == sorted(own)
    [approval, *_] = (await (await serve(authenticate=manager)).get("/approvals")).json()["approvals"]
    assert (await visitor.get("/approvals")).json()["approvals"] == []
    assert (await visitor.post(f"/approvals/{approval['id']}", json={"answer": True})).status_code == 404
    assert problem(await visitor.delete("/me")) == FORBIDDEN


def manager(_):
    return User("bob", {"managers"})


@pytest.mark.parametrize("quota", [{"max_turns_per_user": 1}, {"max_bytes_per_user": 20_000}], ids=["turns", "bytes"])
async def test_quotas_leave_out_what_users_have(client, serve, quota):
    await take_turn(client, "m1", text=secrets.token_hex(50_000))
    await client.post("/agents/shop/k/calls/Refund", json={"order": 7}, headers=ASYNC)  # it waits for a signal
    visitor = await serve(no_login=True, **quota)
    assert (await take_turn(visitor, "m1", **HELLO))["state"] == "succeeded"
