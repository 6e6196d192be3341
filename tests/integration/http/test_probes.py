"""``/readyz``: a server is ready once it has seen a host."""

import httpx
from autogen_core import AgentId
from starlette.applications import Starlette
from starlette.routing import Mount

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http.servers import bearer_is_user, problem
from tests.integration.http.shop import Shop, respond
from tests.support.clusters import eventually, joined_peers
from zmqagents.conversations import host
from zmqagents.http import create_app


def prober(runtime, **served):
    """Returns a function that probes a mounted app as Kubernetes does: by address, and without credentials."""
    app = Starlette(routes=[Mount("/api", create_app(runtime, authenticate=bearer_is_user, **served))])

    async def probe(path="/readyz"):
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://10.42.0.7:8000") as client:
            return await client.get("/api" + path)

    return probe


async def test_server_with_a_store_is_healthy_but_not_ready_while_its_types_have_no_host(cluster, store, worker):
    probe = prober(await cluster.host(state=store), agents=["misspelled"])
    response = await probe()
    assert problem(response) == (503, "unavailable")
    assert "same cluster name" in response.text
    assert not any(secret in response.text for secret in (cluster.name, "misspelled", "shop", "127.0.0.1"))
    assert (await probe("/healthz")).status_code == 200


async def test_server_is_ready_for_good_after_a_host_that_no_probe_has_seen(cluster):
    server = await cluster.host()
    probe = prober(server, agents=["absent", "shop"])
    assert (await probe()).status_code == 503
    worker = await cluster.host(Shop)
    await server.wait_for_agents("shop")
    await worker.stop()
    await eventually(lambda: joined_peers(server) == 0)
    assert (await probe()).json() == {"status": "ok"}


async def test_server_that_hosts_its_agents_is_ready_while_its_runtime_runs(cluster):
    runtime = cluster.make()
    probe = prober(runtime, conversations=["Help Desk"])
    await host(runtime, PlainAgent(respond), name="Help Desk", adapter=KeepingAdapter)
    assert (await probe()).status_code == 503
    async with runtime:
        assert (await probe()).status_code == 200
    assert (await probe()).status_code == 503


async def test_registered_instance_counts_as_a_host(cluster):
    runtime = await cluster.host()
    await Shop().register_instance(runtime, AgentId("shop", "only"))
    await runtime.wait_for_agents("shop")
    assert (await prober(runtime, agents=["shop"])()).status_code == 200
