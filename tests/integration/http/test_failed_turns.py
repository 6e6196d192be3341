"""How a client finds a failed turn, and continues it."""

import asyncio

import pytest

from tests.integration.conversations.plain import PlainAdapter
from tests.integration.http.cashier import Cashier
from tests.integration.http.servers import BOB, all_events, problem
from zmqagents.conversations import Conversation
from zmqagents.http import user_key
from zmqagents.runtime.context import running_handler
from zmqagents.runtime.durable.jobs.listing import JobFinder

CHAT = "/conversations/cashier/c"


@pytest.fixture
async def cashier(worker):
    cashier = Cashier()
    await cashier.host(worker)
    return cashier


@pytest.fixture
async def client(serve, cashier):
    return await serve(conversations=["cashier", "support"], max_turns_per_user=2)


async def outcome(client, turn):
    return (await all_events(client, f"{CHAT}/turns/{turn}/events"))[-1].data


async def take(client, turn, **body):
    assert (await client.put(f"{CHAT}/turns/{turn}", json=body)).status_code == 202
    return await outcome(client, turn)


async def fail(client, cashier, turn, **body):
    cashier.is_down = True
    assert (await take(client, turn, **body))["state"] == "failed"
    cashier.is_down = False


async def failed_turn(client):
    return (await client.get(CHAT)).json().get("failed_turn")


async def test_retry_continues_a_failed_turn_once_without_repeating_its_tool(client, cashier):
    await fail(client, cashier, "m1", text="pay")
    chat = (await client.get(CHAT)).json()
    failed = chat.pop("failed_turn")
    assert chat == {"history": [], "requests": [], "active_turn": None}
    assert failed.pop("input")["text"] == "pay"
    assert failed == {"id": "m1", "has_finished_tools": True, "can_keep": True}
    assert (await take(client, "m1", text="pay"))["state"] == "failed"
    assert problem(await client.post(f"{CHAT}/turns/m1/retry", headers=BOB)) == (404, "not-found")

    clicks = await asyncio.gather(*(client.post(f"{CHAT}/turns/m1/retry") for _ in range(2)))
    assert {(one.status_code, one.headers["location"]) for one in clicks} == {(202, f"{CHAT}/turns/m1")}
    assert (await outcome(client, "m1"))["response"]["text"] == "pay"
    assert (await client.post(f"{CHAT}/turns/m1/retry")).json()["state"] == "succeeded"
    assert (cashier.payments, await failed_turn(client)) == (1, None)


async def test_failed_turn_says_that_it_has_no_tools_and_that_it_can_be_kept(serve, worker):
    cashier = Cashier()
    await cashier.host(worker, PlainAdapter)
    client = await serve(conversations=["cashier"])
    await take(client, "m1", text="Hello")
    await fail(client, cashier, "m2", text="Hi", replaces="m1")
    failed = await failed_turn(client)
    assert (failed["replaces"], failed["has_finished_tools"], failed["can_keep"]) == ("m1", False, True)


@pytest.mark.parametrize("later", ["turn", "failed turn", "send", "keep"])
async def test_turn_that_is_no_longer_the_last_is_not_retried(client, cashier, worker, later):
    await fail(client, cashier, "m1", text="pay")
    if later == "turn":
        await take(client, "m2", text="Hello")
    elif later == "failed turn":
        await fail(client, cashier, "m2", text="Hello")
    elif later == "send":
        await Conversation(worker, "cashier", user_key("ann", "c")).send("Hello")
    else:
        assert (await client.delete(f"{CHAT}/turns/m1?keep=true")).status_code == 200

    assert problem(await client.post(f"{CHAT}/turns/m1/retry")) == (409, "job-finished")
    assert (await failed_turn(client) or {}).get("id") == ("m2" if later == "failed turn" else None)


async def test_failed_answer_is_not_retried_and_is_named_only_while_its_requests_are_open(client, cashier):
    [request] = (await take(client, "m1", text="ask"))["response"]["requests"]
    await fail(client, cashier, "m2", answers={request["id"]: True})
    assert problem(await client.post(f"{CHAT}/turns/m2/retry")) == (409, "invalid-answer")
    assert (await failed_turn(client))["id"] == "m2"
    await client.delete(f"{CHAT}/turns/m1")
    assert await failed_turn(client) is None


async def test_retry_counts_against_the_quota_and_revives_no_stopped_turn(client, cashier, gate):
    await fail(client, cashier, "m1", text="pay")
    waiting = [f"/conversations/support/{name}/turns/w" for name in "ab"]
    for turn in waiting:
        await client.put(turn, json={"text": f"wait {gate}"})
    assert problem(await client.post(f"{CHAT}/turns/m1/retry")) == (429, "over-quota")
    assert (await client.post(f"{waiting[0]}/retry")).json()["state"] in ("queued", "running")
    await client.delete(waiting[0])
    assert (await client.post(f"{waiting[0]}/retry")).json()["state"] == "cancelled"
    assert (await client.post(f"{CHAT}/turns/m1/retry")).status_code == 202


async def test_finding_and_retrying_a_failed_turn_lists_only_the_newest_jobs(client, cashier, monkeypatch):
    for number in range(5):
        await take(client, f"earlier{number}", text="Hello")
    await fail(client, cashier, "m1", text="pay")
    listed, newest = set(), JobFinder.newest

    async def observed(*arguments):
        jobs = await newest(*arguments)
        if running_handler() is None:  # the retried turn may have begun, and makes a search of its own
            listed.update(job.id for job in jobs)
        return jobs

    monkeypatch.setattr(JobFinder, "newest", observed)
    assert (await failed_turn(client))["id"] == "m1"
    assert (await client.post(f"{CHAT}/turns/m1/retry")).status_code == 202
    await all_events(client, f"{CHAT}/turns/m1/events")
    assert listed == {"m1", "earlier4"}
