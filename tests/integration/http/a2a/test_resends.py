"""What an A2A message means when it is sent again."""

import asyncio
from collections import Counter

import pytest

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http.a2a.test_client import VERSION, post
from tests.integration.http.a2a_clients import TaskTracker, connect, message
from tests.integration.http.servers import BOB
from tests.integration.http.test_approvals import all_but_dave_are_managers
from tests.support.internals import limit_scheduler
from zmqagents.conversations import Conversation, TextDelta, ask, host
from zmqagents.http import user_key

pytestmark = pytest.mark.integration


async def send(client, text, **fields):
    response = await post(client, {"text": text}, **fields)
    assert response.status_code == 200, response.text
    return response.json()["task"]


def state(task):
    return task["status"]["state"].removeprefix("TASK_STATE_")


async def answer(client, task, **fields):
    return await send(client, "Ann", messageId="m2", taskId=task["id"], **fields)


async def cancel(client, task):
    assert state((await client.post(f"/a2a/support/tasks/{task['id']}:cancel", headers=VERSION)).json()) == "CANCELED"


@pytest.fixture
def store(store, monkeypatch):
    limit_scheduler(monkeypatch, sweep_s=0.05)
    return store


@pytest.fixture
async def payer(worker):
    """Counts what it does, and fails after paying while ``failures`` is positive."""
    counts = Counter()

    async def pay():
        counts["paid"] += 1

    async def respond(turn):
        if turn.input.text == "ask":
            await ask("Whom?")
        counts["attempts"] += 1
        await turn.step("pay", pay)
        await turn.emit(TextDelta("Paid"))
        if counts["attempts"] <= counts["failures"]:
            raise ConnectionError("overloaded")
        return "Paid."

    await host(worker, PlainAgent(respond, "payer"), adapter=KeepingAdapter)
    return counts


@pytest.mark.parametrize("close", [answer, cancel])
async def test_message_is_one_task_until_that_is_answered_or_cancelled(serve, close):
    servers = [await serve(), await serve()]
    ids = set()
    for count in (1, 2, 3):
        tasks = await asyncio.gather(*(send(server, "ask") for server in servers))
        tasks.append(await send(servers[0], "ask"))
        ids |= {task["id"] for task in tasks}
        assert (len(ids), set(map(state, tasks))) == (count, {"INPUT_REQUIRED"})
        await close(servers[0], tasks[0])


async def test_message_of_a_running_task_starts_a_new_one_only_after_a_cancellation(client, gate):
    async def start():
        body = {"messageId": "m1", "role": "ROLE_USER", "parts": [{"text": f"wait {gate}"}]}
        request = {"message": body, "configuration": {"returnImmediately": True}}
        return (await client.post("/a2a/support/message:send", json=request, headers=VERSION)).json()["task"]

    first = await start()
    assert (await start())["id"] == first["id"]
    await cancel(client, first)
    gate.touch()
    second = await send(client, f"wait {gate}")
    assert (second["id"] != first["id"], state(second)) == (True, "COMPLETED")
    assert (await start())["id"] == second["id"]


async def test_message_with_a_context_stays_one_task(client):
    task = await send(client, "ask", contextId="c")
    await answer(client, task)
    again = await send(client, "ask", contextId="c")
    assert (again["id"], state(again)) == (task["id"], "COMPLETED")


async def test_decision_of_an_approver_starts_no_new_task(serve, worker):
    client = await serve(authenticate=all_but_dave_are_managers)
    task = await send(client, "claim")
    [request] = (await client.get("/approvals", headers=BOB)).json()["approvals"]
    assert (await client.post(f"/approvals/{request['id']}", json={"answer": True}, headers=BOB)).is_success
    assert (await send(client, "claim"))["id"] == task["id"]
    chat = Conversation(worker, "support", user_key("ann", task["contextId"]))
    for turn in [turn async for turn in chat.turns()]:
        await turn.result()
    again = await send(client, "claim")
    assert (again["id"], state(again)) == (task["id"], "COMPLETED")


async def test_resend_means_the_latest_task_when_earlier_ones_and_all_jobs_are_gone(serve, worker):
    client, forgetful = await serve(), await serve(retention_s=1)
    first = await send(client, "ask")
    await answer(client, first)
    second = await send(forgetful, "ask")
    await Conversation(worker, "support", user_key("ann", first["contextId"])).delete()
    assert (await send(forgetful, "ask"))["id"] == second["id"]
    latest = Conversation(worker, "support", user_key("ann", second["contextId"]))
    while [turn async for turn in latest.turns()]:  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    again = await send(client, "ask")
    assert (again["id"], state(again)) == (second["id"], "INPUT_REQUIRED")


async def test_answer_counts_although_it_has_failed(serve, payer):
    client = await serve(conversations=["payer"])
    payer["failures"] = 1
    task = await send(client, "ask", name="payer")
    assert state(await answer(client, task, name="payer")) == "INPUT_REQUIRED"
    assert (await send(client, "ask", name="payer"))["id"] != task["id"]


@pytest.mark.parametrize("fields", [{}, {"contextId": "c"}], ids=["alone", "with a context"])
async def test_resending_a_failed_message_retries_it_and_repeats_no_finished_tool(serve, payer, fields):
    client = await serve(conversations=["payer"])
    payer["failures"] = 2
    tasks = [await send(client, "pay", name="payer", metadata={"try": number}, **fields) for number in range(4)]
    assert list(map(state, tasks)) == ["FAILED", "FAILED", "COMPLETED", "COMPLETED"]
    assert (len({task["id"] for task in tasks}), payer["attempts"], payer["paid"]) == (1, 3, 1)


async def test_stream_of_a_retry_ends_with_its_response(serve, payer):
    agent = await connect(await serve(conversations=["payer"]), name="payer")
    payer["failures"] = 1
    tasks = [await TaskTracker().read(agent.send_message(message("pay", message_id="m1"))) for _ in range(2)]
    assert [(task.states[-1], task.text) for task in tasks] == [("FAILED", ""), ("COMPLETED", "Paid.")]


async def test_other_content_under_a_failed_id_retries_nothing(serve, payer):
    client = await serve(conversations=["payer"])
    payer["failures"] = 1
    task = await send(client, "pay", name="payer", contextId="c")
    assert (await post(client, {"text": "other"}, name="payer", contextId="c")).status_code == 400
    assert state((await client.get(f"/a2a/payer/tasks/{task['id']}", headers=VERSION)).json()) == "FAILED"
