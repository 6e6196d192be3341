"""The dev server's app, while it waits for a worker's types or for an import."""

import asyncio
import threading
from unittest import mock

import httpx
import pytest
from starlette.responses import PlainTextResponse

from tests.support.clusters import eventually
from tests.support.timeouts import DEADLINE_S
from zmqagents.devserver import app
from zmqagents.runner.control import Inventory

INVENTORIES = [Inventory(agents=("Help_desk",)), Inventory(conversations=("Help desk",))]


@pytest.mark.parametrize("inventory", INVENTORIES)
async def test_request_waits_for_the_types_of_a_new_worker(monkeypatch, inventory):
    awaited, has_arrived = [], asyncio.Event()

    async def wait_for_agents(agent_type, count, timeout_s):
        awaited.append(agent_type)
        await has_arrived.wait()

    async def api(scope, receive, send):
        await PlainTextResponse("", 200 if has_arrived.is_set() else 503)(scope, receive, send)

    monkeypatch.setattr(app, "assemble", lambda *_, **__: api)
    monkeypatch.setattr(app, "GOSSIP_S", 3_600.0)
    runtime = mock.Mock(wait_for_agents=wait_for_agents)
    supervisor = mock.AsyncMock(phase="ready", inventory=inventory)
    served = app.DevApp(runtime, supervisor, mock.AsyncMock(), mock.Mock(), user=None, title="", dashboard_path="")
    served.worker_started()
    async with httpx.AsyncClient(transport=httpx.ASGITransport(served), base_url="http://localhost") as client:
        request = asyncio.create_task(client.post("/agents/Help_desk/default/calls/Order"))
        await eventually(lambda: awaited or request.done())
        has_arrived.set()
        assert ((await request).status_code, awaited) == (200, ["Help_desk"])


async def test_import_of_a2a_delays_only_the_requests_for_it(monkeypatch):
    has_begun, may_end = threading.Event(), threading.Event()

    def import_slowly(_):
        has_begun.set()
        may_end.wait(DEADLINE_S)

    monkeypatch.setattr(app, "import_module", import_slowly)
    monkeypatch.setattr(app, "assemble", lambda *_, with_a2a=True: PlainTextResponse(str(with_a2a)))
    supervisor = mock.AsyncMock(phase="ready", inventory=Inventory())
    served = app.DevApp(mock.Mock(), supervisor, mock.AsyncMock(), mock.Mock(), user=None, title="", dashboard_path="")
    served.worker_started()
    async with httpx.AsyncClient(transport=httpx.ASGITransport(served), base_url="http://localhost") as client:
        request = asyncio.create_task(client.post("/a2a/support"))
        await eventually(has_begun.is_set)
        assert ((await client.get("/conversations/support")).text, request.done()) == ("False", False)
        may_end.set()
        assert (await request).text == "True"
