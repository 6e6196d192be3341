"""Calls, jobs and signals as JSON."""

import asyncio
from dataclasses import dataclass

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.integration.http.servers import ASYNC, all_events, problem, stream
from tests.integration.http.shop import SECRET, Order, Shop
from tests.support.clusters import eventually, within
from tests.unit.runtime.serialization.test_validators import Fee, Price
from zmqagents.http import user_key
from zmqagents.runtime.calls import patience
from zmqagents.runtime.serialization import registry, serializer
from zmqagents.runtime.serialization.serializer import unreadable

SHOP = "/agents/shop/k"
TEA = {"article": "tea"}


@pytest.mark.parametrize("is_host", [False, True])
async def test_call_has_the_same_json_whether_or_not_the_server_hosts_the_agent(serve, worker, is_host):
    client = await serve(worker if is_host else None)
    response = await client.post(f"{SHOP}/calls/Order", json=TEA)
    assert response.json() == {"order_number": 1, "key": user_key("ann", "k")}
    assert response.headers["message-type"] == "Receipt"
    expired = await client.post(f"{SHOP}/calls/Coupon", json={"code": "expired"})
    assert problem(expired) == (422, "invalid-request")
    assert expired.json()["detail"].endswith("code: Value error, this coupon has expired")


@pytest.mark.parametrize("headers", [{}, ASYNC], ids=["call", "job"])
async def test_validator_of_the_host_gives_a_422(client, monkeypatch, headers):
    def unreadable_error(*arguments):
        error = unreadable(*arguments)
        error.args = ("in any words",)
        return error

    for module in (registry, serializer):
        monkeypatch.setattr(module, "unreadable", unreadable_error)
    response = await client.post(f"{SHOP}/calls/Coupon", json={"code": "expired"}, headers=headers)
    assert problem(response) == (422, "invalid-request")
    assert response.json()["detail"].endswith("this coupon has expired")


class Till(RoutedAgent):
    def __init__(self):
        super().__init__("Takes euros, and counts cents")

    @rpc
    async def on_price(self, message: Price, ctx: MessageContext) -> int:
        return message.amount

    @rpc
    async def on_fee(self, message: Fee, ctx: MessageContext) -> Fee:
        return message


@pytest.mark.parametrize("is_host", [False, True])
async def test_validator_changes_a_value_once(serve, worker, is_host):
    await Till.register(worker, "till", Till)
    client = await serve(worker if is_host else None, agents=["till"])
    for headers in ({}, {"idempotency-key": '"1"'}):
        assert (await client.post("/agents/till/k/calls/Price", json={"amount": 5}, headers=headers)).json() == 500
    echo = await client.post("/agents/till/k/calls/Fee", json={"amount": 5})
    assert echo.json() == {"amount": 500} if is_host else echo.status_code == 500


async def test_invalid_message_names_its_field_and_stores_nothing(client, stored):
    for message, field in [
        ({}, "article"),
        ({**TEA, "count": "two"}, "count"),
        ({**TEA, "cuont": 2}, "cuont"),
        ({**TEA, "address": {"city": 1}}, "address.city"),
        ({**TEA, "address": {}}, "address.city"),
        ({**TEA, "tags": [1, None]}, "tags[1]"),
    ]:
        response = await client.post(f"{SHOP}/calls/Order", json=message, headers=ASYNC)
        assert (*problem(response), response.json()["field"]) == (422, "invalid-request", field)
    response = await client.post(f"{SHOP}/calls/Coupon", json={"code": "expired"}, headers=ASYNC)
    assert problem(response) == (422, "invalid-request")
    assert "node-1" not in response.text
    assert stored(user_key("ann", "k")) == []


async def test_idempotency_key_runs_a_call_once_across_replicas(serve):
    clients, key = [await serve(), await serve()], {"idempotency-key": '"o-1"'}
    responses = await asyncio.gather(*(one.post(f"{SHOP}/calls/Order", json=TEA, headers=key) for one in clients * 3))
    assert {one.json()["order_number"] for one in responses} == {1}
    reused = await clients[0].post(f"{SHOP}/calls/Order", json={"article": "pot"}, headers=key)
    assert problem(reused) == (409, "id-reused")
    assert (await clients[0].post(f"{SHOP}/calls/Order", json=TEA)).json()["order_number"] == 2


async def test_job_waits_for_a_signal_and_streams_its_parts(client):
    accepted = await client.post(f"{SHOP}/calls/Refund", json={"order": 7}, headers=ASYNC)
    job = accepted.headers["location"]
    assert (accepted.status_code, job) == (202, f"{SHOP}/jobs/{accepted.json()['id']}")
    async with stream(client, f"{job}/events") as events:
        first, second, status = [await anext(events) for _ in range(3)]
        assert (first.name, first.data) == ("part", {"type": "Progress", "value": {"step": 1}})
        assert status.data["waiting_for"] == [{"kind": "signal", "name": "approval", "deadline": None}]
        assert (await client.post(f"{job}/signals/%C2%93", json=True)).json()["field"] == "signal"
        assert (await client.post(f"{job}/signals/approval", json=True)).status_code == 204
        rest = [event async for event in events]
    assert [event.name for event in rest] == ["restart", "part", "part", "done"]
    assert (rest[-1].data["state"], rest[-1].data["response"]) == ("succeeded", True)
    assert await all_events(client, f"{job}/events", headers={"last-event-id": second.id}) == rest
    assert await all_events(client, f"{job}/events", headers={"last-event-id": rest[1].id}) == rest[2:]
    assert (await client.get(f"{job}/events", headers={"last-event-id": rest[-1].id})).status_code == 204
    assert problem(await client.post(f"{job}/signals/approval", json=True)) == (409, "job-finished")
    assert problem(await client.delete(job)) == (409, "job-finished")


async def test_jobs_are_listed_by_state_and_page_and_cancelled(client):
    for name in "abc":
        await client.post(f"{SHOP}/calls/Refund", json={"order": 7}, headers={**ASYNC, "idempotency-key": name})
    cancelled = (await client.delete(f"{SHOP}/jobs/b")).json()
    assert (cancelled["state"], cancelled["error"]["code"]) == ("cancelled", "cancelled")
    first = (await client.get(f"{SHOP}/jobs?limit=2")).json()
    last = (await client.get(f"{SHOP}/jobs", params={"limit": 2, "after": first["next"]})).json()
    assert ([job["id"] for job in first["jobs"] + last["jobs"]], last["next"]) == (["c", "b", "a"], None)
    assert [job["id"] for job in (await client.get(f"{SHOP}/jobs?state=cancelled")).json()["jobs"]] == ["b"]
    for query in ("state=done", "status=queued", "limit=0", "limit=x", "after=x"):
        assert (await client.get(f"{SHOP}/jobs?{query}")).json()["field"] == query.partition("=")[0]


async def test_failure_reveals_only_the_class_of_its_exception(client, cluster, caplog):
    call = await client.post("/agents/faulty/k/calls/Crash", json={})
    as_job = await client.post("/agents/faulty/k/calls/Crash", json={}, headers={"idempotency-key": "j"})
    status = await client.get("/agents/faulty/k/jobs/j")
    [done] = await all_events(client, "/agents/faulty/k/jobs/j/events")
    assert problem(call) == (500, "failed")
    assert as_job.json() == status.json()["error"] == done.data["error"]
    assert call.text.replace(call.json()["error_id"], as_job.json()["error_id"]) == as_job.text
    assert call.json()["exception"] == "FileNotFoundError"
    assert not any(text in call.text + status.text for text in (SECRET, "node-1", cluster.name, "Traceback"))
    assert SECRET in caplog.text


async def test_full_queue_is_a_429_and_a_slow_agent_a_504(serve):
    client = await serve(timeout_s=1)
    responses = await asyncio.gather(*(client.post("/agents/faulty/k/calls/str", json="hang") for _ in range(3)))
    assert sorted(map(problem, responses)) == [(429, "queue-full"), (504, "timeout"), (504, "timeout")]
    refused = min(responses, key=problem)
    assert (refused.headers["retry-after"], refused.json()["executed"]) == ("1", False)


async def test_call_with_a_key_goes_on_after_its_timeout(serve):
    client = await serve(timeout_s=0.05)
    response = await client.post("/agents/faulty/k/calls/str", json="hang", headers={"idempotency-key": "j"})
    assert problem(response) == (504, "timeout")
    assert (await client.get(response.json()["instance"])).json()["state"] == "running"


@dataclass
class Return:
    order: int


class NewShop(Shop):
    @rpc
    async def on_return(self, message: Return, ctx: MessageContext) -> int:
        return message.order


async def test_hosts_that_join_later_are_served_and_documented(serve, cluster, store):
    runtime = await cluster.host()
    client = await serve(runtime)
    absent = await client.post("/agents/late/k/calls/Order", json=TEA)
    assert (*problem(absent), absent.headers["retry-after"]) == (503, "unavailable", "1")
    assert cluster.name not in absent.text
    for count, cls in enumerate((Shop, NewShop), 1):
        await cls.register(await cluster.host(state=store), "late", cls)
        await runtime.wait_for_agents("late", count)
        paths = (await client.get("/openapi.json")).json()["paths"]
        assert "/agents/late/{key}/calls/Order" in paths
        assert ("/agents/late/{key}/calls/Return" in paths) == (cls is NewShop)
    assert (await client.post("/agents/late/k/calls/Return", json={"order": 3})).json() == 3


async def test_server_with_a_store_accepts_jobs_while_no_host_runs(serve, cluster, worker, store):
    runtime = await cluster.host(state=store)
    client = await serve(runtime)
    await client.get("/openapi.json")
    await worker.stop()
    await eventually(lambda: not runtime.peers())
    job = (await client.post(f"{SHOP}/calls/Order", json=TEA, headers=ASYNC)).headers["location"]
    await cluster.host(Shop, state=store)
    assert (await all_events(client, f"{job}/events"))[-1].data["response"]["order_number"] == 1


async def test_job_without_a_store_is_a_501(serve, cluster):
    await Shop.register(host := await cluster.host(), "late", Shop)
    client = await serve(host)
    assert problem(await client.post("/agents/late/k/calls/Order", json=TEA, headers=ASYNC)) == (501, "not-implemented")


class Pinned(RoutedAgent):
    @rpc
    async def on_order(self, message: Order, ctx: MessageContext) -> bytes:
        return b"\xff"


@pytest.mark.parametrize("is_pinned", [False, True])
async def test_types_without_a_declared_class_are_described(serve, worker, is_pinned):
    if is_pinned:
        await worker.register_agent_instance(Pinned(""), AgentId("late", "k"))
    else:
        await worker.register_factory("late", lambda: Pinned(""))
    client = await serve(no_login=True)
    assert (await client.post("/agents/late/k/calls/Order", json=TEA)).json() == "/w=="


async def test_call_whose_host_has_left_gets_a_503_promptly(serve, cluster, worker, monkeypatch):
    short_s = 0.2
    monkeypatch.setattr(patience, "DISCOVERY_TIMEOUT_S", short_s)  # so that it counts as the default
    runtime = await cluster.host(discovery_timeout_s=short_s)
    client = await serve(runtime)
    assert (await client.post(f"{SHOP}/calls/Order", json=TEA)).is_success
    await worker.stop()
    await eventually(lambda: not runtime.peers())
    assert problem(await within(client.post(f"{SHOP}/calls/Order", json=TEA))) == (503, "unavailable")
