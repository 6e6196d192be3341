"""The dashboard's listings and actions over HTTP, mounted in another application."""

from contextlib import asynccontextmanager

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from tests.support.clusters import endpoint_of, eventually, new_cluster
from tests.support.stopped_jobs import stopped_order
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, reach, script
from zmqagents import wait_for_signal
from zmqagents.admin.inspection import InspectingRuntime
from zmqagents.cli.store import StoreTarget
from zmqagents.dashboard.server import LOOPBACK, Dashboard

OWN = {"x-dashboard-token": "secret", "content-type": "application/json", "origin": "http://localhost:1"}


@script
async def refund(agent):
    return await wait_for_signal("refund", approvers="managers")


@pytest.fixture
def url(tmp_path):
    return f"sqlite://{tmp_path}/shop.db"


@pytest.fixture
async def host(url):
    async with new_cluster() as cluster:
        yield await cluster.host(Actor, state=url)


@pytest.fixture
async def job(host):
    job = await host.submit(f"{refund} of 9,000 euros", ACTOR, job_id="r", user="ann")
    await reach(job, "waiting")
    return job


@pytest.fixture
def log():
    return []


@pytest.fixture
def connect(host, url, log):
    @asynccontextmanager
    async def connected(state=url, **options):
        settings = {"cluster": host.config.cluster, "discovery": "none", "listen": "loopback", "guest": True}
        async with InspectingRuntime(seeds=[endpoint_of(host)], **settings) as runtime:
            await eventually(lambda: any(peer.agent_types for peer in runtime.peers()))
            opener = StoreTarget(state, None).opened
            dashboard = Dashboard(runtime, opener, hosts=LOOPBACK, token="secret", log=log.append, **options)
            transport = httpx.ASGITransport(Starlette(routes=[Mount("/console", dashboard.app)]))
            async with httpx.AsyncClient(transport=transport, base_url="http://localhost:1/console/") as client:
                yield client

    return connected


async def listed(client, subject, **more):
    return (await client.get("list", params={"token": "secret", "subject": subject, **more})).json()


async def cancellation(client):
    found = await listed(client, "runs")
    [run] = found["listing"]["messages"]
    target = {"agent": run["agent"], "id": run["id"], "shown": {name: run[name] for name in ("submitted", "changed")}}
    return {"action": "change", "change": "cancel", "store": found["store"], **target}


async def test_action_needs_the_option(connect, job):
    async with connect() as client:
        assert (await client.post("actions", json=await cancellation(client), headers=OWN)).status_code == 405
        assert (await client.get("static/main.js")).status_code == 200
        assert (await client.get("summary")).status_code == 403


async def test_only_the_page_itself_can_act_and_that_is_logged(connect, job, log):
    refusals = [
        ({"origin": "https://evil.example"}, 403),
        ({"origin": "http://localhost:2"}, 403),
        ({"origin": "null"}, 403),
        ({"sec-fetch-site": "same-site"}, 403),
        ({"host": "evil.example", "origin": "http://evil.example"}, 421),
        ({"x-dashboard-token": "guess"}, 403),
        ({"content-type": "text/plain"}, 415),
    ]
    async with connect(allow_actions=True) as client:
        action = await cancellation(client)
        for headers, status in refusals:
            assert (await client.post("actions?token=secret", json=action, headers=OWN | headers)).status_code == status
        assert ((await job.status()).state, log) == ("waiting", [])
        assert (await client.post("actions", json=action, headers=OWN)).text == "cancelled job 'r' of 'actor/1'"
        assert (await client.post("actions", json=action, headers=OWN)).status_code == 409
    assert [line.partition(" 127.0.0.1 cancel actor/1 r: ")[2] for line in log] == [
        "cancelled job 'r' of 'actor/1'",
        "failed: job 'r' of 'actor/1' can't be cancelled: its state is cancelled",
    ]


async def test_action_spares_a_namesake_of_the_job_that_was_shown(connect, job):
    async with connect(allow_actions=True) as client:
        action = await cancellation(client) | {"store": "redis://db"}
        action["shown"]["submitted"] = "2020-01-01T00:00:00.000+00:00"
        response = await client.post("actions", json=action, headers=OWN)
        assert "not the one that the page has shown; the workers use redis://db" in response.text
        assert (await listed(client, "runs", state="waiting"))["listing"]["count"] == 1


async def test_invalid_input_is_a_client_error(connect, job):
    async with connect(allow_actions=True) as client:
        for query in ({"subject": "all"}, {"limit": "0"}, {"after": "["}, {"after": '["due", "", "", 0, "\\ud800"]'}):
            assert (await client.get("list", params={"token": "secret", "subject": "runs"} | query)).status_code == 400
        answer = {"action": "answer", "store": "", "agent": "actor/1", "id": "1", "shown": {}, "user": "bob"}
        assert "must be JSON" in (await client.post("actions", json=answer | {"value": "yes"}, headers=OWN)).text
        assert (await client.post("actions", content="{", headers=OWN)).status_code == 400
        assert (await client.post("actions", content=" " * (2 << 20), headers=OWN)).status_code == 413


@pytest.mark.parametrize("options", [{}, {"show_payloads": True}, {"allow_actions": True}])
async def test_requests_are_read_through_a_host_and_hidden_like_payloads(connect, job, tmp_path, options):
    async with connect(f"sqlite://{tmp_path}/other.db", **options) as client:
        [request] = (await listed(client, "approvals"))["listing"]["requests"]
        view = await client.get("inspect", params={"token": "secret", "agent": "actor/1"})
    assert request["approvers"] == "managers"
    assert ("9,000" in str(request)) == ("9,000" in view.text) == ("show_payloads" in options)


async def test_decision_applies_only_to_the_difference_that_was_shown(connect, host):
    status = await (job := await stopped_order(host)).status()
    async with connect(allow_actions=True) as client:
        action = await cancellation(client) | {"change": "resume", "changed": "keep"}
        earlier = {"shown": action["shown"] | {"changed": action["shown"]["submitted"]}}
        for other, refusal in [(earlier, "has changed since"), ({"change": "cancel"}, "resumed")]:
            assert refusal in (await client.post("actions", json=action | other, headers=OWN)).text
        assert await job.status() == status
        assert "keeping its stored results" in (await client.post("actions", json=action, headers=OWN)).text
