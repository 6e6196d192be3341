"""Release 0.6.0 has no route for ``useChat``, and its requests lack a ``tool_call_id``."""

import httpx
import pytest

from tests.integration.http.ai_sdk_clients import chat_request, outline
from tests.support.clusters import within
from zmqagents import User
from zmqagents.http import create_app

pytestmark = [pytest.mark.integration, pytest.mark.soak]


async def test_new_server_shows_an_old_workers_request_and_its_outcome(cluster, launch, package_of, tmp_path):
    store = f"sqlite:///{tmp_path}/state.db"
    server = await cluster.host(state=store)
    place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    old = await launch("refunding_peer", source=package_of("0.6.0"), runtime={**place, "state": store})
    await old.ask("host")
    await within(server.wait_for_agents("support"))
    app = create_app(
        server,
        conversations=["support"],
        authenticate=lambda request: User(request.headers["user"], groups=["managers"]),
    )
    transport = httpx.ASGITransport(app)
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost", headers={"user": "ann"}) as client:
        assert '"data-request"' in (await within(client.post("/ai-sdk/support", json=chat_request("Refund")))).text
        [approval] = (await client.get("/approvals", headers={"user": "bob"})).json()["approvals"]
        (
            await client.post(f"/approvals/{approval['id']}", json={"answer": True}, headers={"user": "bob"})
        ).raise_for_status()
        assert "Refunded" in (await within(client.get("/ai-sdk/support/c/stream"))).text
        shown = outline((await client.get("/ai-sdk/support/c")).json())
        assert shown == ["> Refund", "[approved]", "refund: Refunded", '{"refund":"Refunded"}']
