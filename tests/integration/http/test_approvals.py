"""The inbox over HTTP and on the command line, and every other way in which a requester might answer."""

import asyncio
import json

import pytest
from a2a.types.a2a_pb2 import GetTaskRequest
from a2a.utils import errors
from typer.testing import CliRunner

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http.a2a_clients import STATE, TaskTracker, connect, message
from tests.integration.http.servers import ASYNC, BOB, all_events, problem, take_turn
from tests.support.internals import limit_scheduler
from zmqagents import User
from zmqagents.cli.main import app
from zmqagents.conversations import Conversation, ask, host
from zmqagents.http import user_key

CAROL, DAVE = ({"authorization": f"Bearer {name}"} for name in ("carol", "dave"))
JOB = "/agents/shop/k/jobs/j"


async def all_but_dave_are_managers(request):
    name = request.headers["authorization"].removeprefix("Bearer ")
    return User(name, {"interns" if name == "dave" else "managers"})


@pytest.fixture
def store(store, monkeypatch):
    limit_scheduler(monkeypatch, sweep_s=0.05)
    return store


@pytest.fixture
async def client(serve):
    return await serve(authenticate=all_but_dave_are_managers, allow_delete_me=True)


async def inbox(client, headers=BOB, **params):
    return (await client.get("/approvals", headers=headers, params=params)).json()


async def submit_claim(client):
    await client.post("/agents/shop/k/calls/Refund", json={"order": 9}, headers={**ASYNC, "idempotency-key": "j"})
    while (await client.get(JOB)).json()["state"] != "waiting":  # noqa: ASYNC110
        await asyncio.sleep(0.02)


async def last_text(client):
    active = (await client.get("/conversations/support/c")).json()["active_turn"]
    if active is not None:
        await all_events(client, f"/conversations/support/c/turns/{active['id']}/events")
    return (await client.get("/conversations/support/c")).json()["history"][-1]["text"]


class TestEachStore:
    @pytest.fixture
    def store(self, engine_url):
        return engine_url

    async def test_one_inbox_has_the_requests_of_conversations_and_jobs(self, client):
        await take_turn(client, "m1", text="claim my secret")
        await submit_claim(client)
        first = await inbox(client, limit=1)
        second = await inbox(client, after=first["next"])
        [of_turn], [of_job] = first["approvals"], second["approvals"]
        assert [(one["user"], one["text"], one["arguments"]) for one in (of_turn, of_job)] == [
            ("ann", "Pay 9,000 EUR?", {"euros": 9_000}),
            ("ann", "approval", {"order": 9}),
        ]
        assert second["next"] is None
        assert not any(text in json.dumps(first) for text in ("secret", user_key("ann", "")))
        for request in (of_turn, of_job):
            path = f"/approvals/{request['id']}"
            assert problem(await client.post(path, json={"answer": True})) == (403, "forbidden")
            assert problem(await client.post(path, json={"answer": True}, headers=DAVE)) == (404, "not-found")
            assert problem(await client.post(path, json={"answer": True, "user": "bob"})) == (422, "invalid-request")
            racing = (client.post(path, json={"answer": True}, headers=headers) for headers in (BOB, CAROL))
            assert sorted(response.status_code for response in await asyncio.gather(*racing)) == [202, 409]
        assert await last_text(client) == "Paid to ann."
        assert (await all_events(client, JOB + "/events"))[-1].data["response"] is True
        assert await inbox(client) == {"approvals": [], "next": None}
        late = await client.post(f"/approvals/{of_turn['id']}", json={"answer": False}, headers=BOB)
        assert problem(late) == (409, "already-decided")


async def test_inbox_shows_the_edited_approval_of_a_failed_turn_and_takes_no_other(client, store):
    await take_turn(client, "m1", text="pay")
    [request] = (await inbox(client))["approvals"]
    assert request["failed_decision"] is None
    path = f"/approvals/{request['id']}"
    edited = {"approved": True, "arguments": {"euros": 5}}
    await client.post(path, json={"answer": edited}, headers=BOB)
    while not (requests := (await inbox(client, CAROL))["approvals"]):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    failed = requests[0]["failed_decision"]
    assert (failed["user"], failed["answer"], failed["binding"]) == ("bob", edited, True)
    for arguments, exit_code in ((["list"], 0), (["answer", request["id"], "false", "--user", "olga"], 1)):
        done = await asyncio.to_thread(CliRunner().invoke, app, ["approvals", *arguments, "--state", store])
        assert (done.exit_code, "'bob' has answered" in done.output) == (exit_code, True)
    for answer in (True, False):
        refused = await client.post(path, json={"answer": answer}, headers=CAROL)
        assert problem(refused) == (409, "already-decided")
        assert '{"euros": 5}' in refused.json()["detail"]
    assert (await client.post(path, json={"answer": edited}, headers=CAROL)).status_code == 202


async def test_requester_decides_on_no_route(client):
    [request] = (await take_turn(client, "m1", text="claim"))["response"]["requests"]
    await submit_claim(client)
    assert (await inbox(client, {}))["approvals"] == (await inbox(client, DAVE))["approvals"] == []
    answer = await client.put("/conversations/support/c/turns/m2", json={"answers": {request["id"]: True}})
    assert problem(answer) == (403, "forbidden")
    assert problem(await client.post(JOB + "/signals/approval", json=True)) == (403, "forbidden")
    resume = [{"interruptId": request["id"], "status": "resolved", "payload": True}]
    run = {"threadId": "c", "runId": "r", "messages": [], "resume": resume}
    assert problem(await client.post("/ag-ui/support", json=run)) == (403, "forbidden")
    agent = await connect(client)
    task = await TaskTracker().read(agent.send_message(message("claim", context_id="d")))
    with pytest.raises(errors.InvalidRequestError, match="approver"):
        await TaskTracker().read(agent.send_message(message("yes", task_id=task.id)))
    assert len((await inbox(client))["approvals"]) == 3


async def test_bad_requests_to_the_inbox_are_refused(client):
    await take_turn(client, "m1", text="claim")
    [request] = (await inbox(client))["approvals"]
    for params in ({"limit": 0}, {"limit": "x"}, {"after": "x"}):
        assert problem(await client.get("/approvals", params=params)) == (422, "invalid-request")
    assert problem(await client.post("/approvals/x", json={"answer": True}, headers=BOB)) == (404, "not-found")
    path = f"/approvals/{request['id']}"
    assert problem(await client.post(path, json={}, headers=BOB)) == (422, "invalid-request")
    assert problem(await client.post(path, json={"answer": "no"}, headers=BOB)) == (409, "invalid-answer")


async def test_deleting_the_requester_empties_the_inbox(client, stored):
    await take_turn(client, "m1", text="claim")
    await submit_claim(client)
    assert stored("approval/")
    assert (await client.delete("/me")).status_code == 204
    assert ((await inbox(client))["approvals"], stored("approval/")) == ([], [])


async def test_operator_lists_and_answers_and_the_timeline_names_the_approver(client, store):
    async def run(*arguments, exit_code=0):
        done = await asyncio.to_thread(CliRunner().invoke, app, [*arguments, "--state", store])
        assert done.exit_code == exit_code, done.output
        return done.output

    await take_turn(client, "m1", text="claim")
    await submit_claim(client)
    shop = f"shop/{user_key('ann', 'k')}"
    assert "Pay 9,000 EUR?" in await run("approvals", "list")
    assert "Pay" not in await run("approvals", "list", "shop/") + await run("approvals", "list", "--group", "interns")
    assert "approvals answer" in await run("jobs", "signal", shop, "j", "approval", "true", exit_code=1)
    for request in json.loads(await run("approvals", "list", "--json"))["approvals"]:
        assert "can't decide" in await run("approvals", "answer", request["id"], "true", "--user", "ann", exit_code=1)
        await run("approvals", "answer", request["id"], "true", "--user", "olga")
        assert "no open request" in await run("approvals", "answer", request["id"], "false", exit_code=1)
    # A command writes to the store, so the host lists the answer's turn only after its next sweep.
    while not await last_text(client):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    assert await last_text(client) == "Paid to ann."
    assert (await all_events(client, JOB + "/events"))[-1].data["response"] is True
    turn_id = (await client.get("/conversations/support/c")).json()["history"][-1]["turn_id"]
    for agent, job_id in ((shop, "j"), (f"support/{user_key('ann', 'c')}", turn_id)):
        assert "approved by olga" in await run("jobs", "show", agent, job_id)


async def test_a2a_task_completes_once_an_approver_has_decided(client):
    agent = await connect(client)
    task = await TaskTracker().read(agent.send_message(message("claim", context_id="c")))
    [request] = (await inbox(client))["approvals"]
    await client.post(f"/approvals/{request['id']}", json={"answer": True}, headers=BOB)
    await last_text(client)
    done = await agent.get_task(GetTaskRequest(id=task.id))
    assert (done.status.state, done.artifacts[-1].parts[0].text) == (STATE["COMPLETED"], "Paid to ann.")


async def test_request_leads_to_its_approval_which_has_its_deadline_and_the_message(worker, serve):
    async def respond(turn):
        return str([await ask(f"Pay {euros}?", kind="approval", approvers="managers") for euros in (1, 2)])

    options = {"approvers_see_message": True, "answer_timeout_s": 3_600}
    await host(worker, PlainAgent(respond, "desk"), adapter=KeepingAdapter, **options)
    client = await serve(authenticate=all_but_dave_are_managers, conversations=["desk"])
    chat = Conversation(worker, "desk", user_key("ann", "c"))
    await chat.send("My tea came cold. " + "Very. " * 100_000, user="ann")
    for text in ("Pay 1?", "Pay 2?"):
        [request] = await chat.pending()
        path = f"/approvals/{request.approval_id}"
        found = (await client.get(path, headers=BOB)).json()
        assert (found["text"], found["message"][:17], found["message"][-10:]) == (
            text,
            "My tea came cold.",
            "[abridged]",
        )
        assert (
            found["expires"] == (await client.get("/conversations/desk/c")).json()["requests"][0]["expires"] is not None
        )
        for headers in ({}, DAVE):
            assert problem(await client.get(path, headers=headers)) == (404, "not-found")
        await chat.send(answers={request.id: True}, user=User("bob", {"managers"}))
        for gone in (path, "/approvals/7"):
            assert problem(await client.get(gone, headers=BOB)) == (404, "not-found")
