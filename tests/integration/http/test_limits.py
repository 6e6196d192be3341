"""One user can't take the server, the workers or the store from the others."""

import asyncio
import contextlib

import pytest

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http.servers import ASYNC, BOB, problem, stream, take_turn
from tests.support.clusters import eventually
from zmqagents.conversations import host
from zmqagents.http import shares

CHAT = "/conversations/support"
OVER_QUOTA = (429, "over-quota")


async def test_user_at_her_limit_of_open_requests_is_refused_and_others_are_served(serve, gate):
    client = await serve(max_requests_per_user=2)
    await client.put(f"{CHAT}/c/turns/m1", json={"text": f"wait {gate}"})
    async with stream(client, f"{CHAT}/c/turns/m1/events"), stream(client, f"{CHAT}/c/turns/m1/events"):
        refused = await client.get(f"{CHAT}/c")
        assert (*problem(refused), refused.headers["retry-after"]) == (*OVER_QUOTA, "1")
        assert (await client.get(f"{CHAT}/c", headers=BOB)).status_code == 200


async def test_reserve_for_other_users_is_bounded(serve, gate, monkeypatch):
    monkeypatch.setattr(shares, "MIN_RESERVE", 1)
    client = await serve(max_requests=1)
    users = [{"authorization": "Bearer ann"}, BOB]
    for user in users:
        await client.put(f"{CHAT}/c/turns/m1", json={"text": f"wait {gate}"}, headers=user)
    async with contextlib.AsyncExitStack() as stack:
        for user in users:
            await stack.enter_async_context(stream(client, f"{CHAT}/c/turns/m1/events", headers=user))
        assert problem(await client.get(f"{CHAT}/c", headers={"authorization": "Bearer eve"})) == (503, "unavailable")


async def test_unfinished_turns_are_counted_across_conversations_routes_and_servers(serve, gate):
    client, other = await serve(max_turns_per_user=3), await serve(max_turns_per_user=3)
    body = {"text": f"wait {gate}"}
    await client.post("/agents/shop/k/calls/Refund", json={"order": 7}, headers=ASYNC)
    responses = await asyncio.gather(*(client.put(f"{CHAT}/c{n}/turns/m1", json=body) for n in range(5)))
    accepted = [one.headers["location"] for one in responses if one.status_code == 202]
    assert [problem(one) for one in responses if one.status_code != 202] == [OVER_QUOTA] * 3
    assert problem(await other.post("/agents/shop/k/calls/Refund", json={"order": 7}, headers=ASYNC)) == OVER_QUOTA
    message = {"message": {"messageId": "m", "role": "ROLE_USER", "parts": [{"text": "Hello"}]}}
    by_a2a = await other.post("/a2a/support/message:send", json=message, headers={"a2a-version": "1.0"})
    assert (by_a2a.status_code, by_a2a.headers["retry-after"]) == (429, "1")
    assert (await other.put(accepted[0], json=body)).status_code == 202, "a repeat adds nothing"
    assert (await client.put(f"{CHAT}/c/turns/m1", json=body, headers=BOB)).status_code == 202
    await client.delete(accepted[0])
    assert (await take_turn(client, "m1", text="Hello"))["state"] == "succeeded"


async def test_stored_bytes_include_conversations_whose_jobs_have_expired(serve, worker, monkeypatch):
    client = await serve(max_bytes_per_user=250_000)
    body = {"text": "x" * 100_000}
    await take_turn(client, "m1", **body)
    monkeypatch.setattr("zmqagents.http.quotas.COUNT_VALID_S", 0)
    fresh = await serve(max_bytes_per_user=150_000, conversations=["support", "private"])

    async def no_jobs(*_, **__):
        for job in ():
            yield job

    with monkeypatch.context() as patch:
        patch.setattr(type(worker), "jobs", no_jobs)
        refused = await fresh.put("/conversations/private/d/turns/m1", json=body)
    assert (*problem(refused), refused.headers["retry-after"]) == (*OVER_QUOTA, "60")
    assert (await fresh.put(f"{CHAT}/d/turns/m1", json=body, headers=BOB)).status_code == 202
    await fresh.delete(f"{CHAT}/c")
    assert (await fresh.put(f"{CHAT}/d/turns/m1", json=body)).status_code == 202


async def test_stored_bytes_include_jobs(serve):
    client = await serve(max_bytes_per_user=150_000)
    call = {"url": "/agents/shop/k/calls/Coupon", "json": {"code": "x" * 100_000}}
    assert (await client.post(**call, headers={"idempotency-key": "a"})).status_code == 200
    assert problem(await client.post(**call, headers={"idempotency-key": "b"})) == OVER_QUOTA


async def test_server_with_an_old_count_of_job_bytes_accepts_little_beyond_the_limit(serve):
    client, other = await serve(max_bytes_per_user=160_000), await serve(max_bytes_per_user=160_000)

    def submit(server, key, size_bytes):
        body = {"code": "x" * size_bytes}
        return server.post("/agents/shop/k/calls/Coupon", json=body, headers={"idempotency-key": key})

    assert (await submit(client, "first", 1)).status_code == 200
    assert (await submit(other, "large", 159_000)).status_code == 200
    statuses = [(await submit(client, f"small{number}", 4_000)).status_code for number in range(4)]
    assert statuses[2:] == [429, 429]


async def test_free_slot_goes_to_another_user_before_the_backlog_of_the_first(serve, worker):
    started, may_finish = [], asyncio.Event()

    async def respond(turn):
        started.append(turn.input.text)
        await may_finish.wait()
        return "Done."

    await host(worker, PlainAgent(respond, "scarce"), adapter=KeepingAdapter, per_process=1)
    client = await serve(worker, conversations=["scarce"])
    for number in range(8):
        await client.put(f"/conversations/scarce/c{number}/turns/m1", json={"text": "ann"})
    await client.put("/conversations/scarce/c/turns/m1", json={"text": "bob"}, headers=BOB)
    may_finish.set()
    await eventually(lambda: len(started) == 9)
    assert started.index("bob") <= 3


@pytest.mark.parametrize("value", [1, 0.5, [], {"a": 1}])
async def test_body_with_very_many_values_is_refused_where_it_would_delay_others(serve, monkeypatch, value):
    monkeypatch.setattr(shares, "MAX_VALUES_COST_S", shares.MAX_VALUES_COST_S / 100)
    client = await serve()
    body = {"data": [value] * 5_000}
    assert (await take_turn(client, "m1", **body))["state"] == "succeeded"
    await client.get(f"{CHAT}/c", headers=BOB)
    assert problem(await client.put(f"{CHAT}/c/turns/m2", json=body)) == OVER_QUOTA
    assert (await take_turn(client, "m2", text=str(body)))["state"] == "succeeded"
    public = await serve(max_turns_per_user=10)
    assert problem(await public.put(f"{CHAT}/c/turns/m3", json=body)) == (413, "too-large")


async def test_requests_that_wait_for_an_agent_do_not_hold_up_their_users_next_ones(client, gate):
    await client.get(f"{CHAT}/c", headers=BOB)
    message = {"role": "ROLE_USER", "parts": [{"text": f"wait {gate}"}]}
    waiting = [
        asyncio.create_task(
            client.post(
                "/a2a/support/message:send",
                json={"message": {**message, "messageId": "m", "contextId": f"c{number}"}},
                headers={"a2a-version": "1.0"},
            )
        )
        for number in range(shares.CONCURRENT_STARTS + 2)
    ]
    for number in range(len(waiting)):
        while (await client.get(f"{CHAT}/c{number}/turns/m")).status_code == 404:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    gate.touch()
    assert {one.json()["task"]["status"]["state"] for one in await asyncio.gather(*waiting)} == {"TASK_STATE_COMPLETED"}
