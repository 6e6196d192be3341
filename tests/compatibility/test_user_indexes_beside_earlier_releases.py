"""Releases before 0.5.0 store conversations without summaries, and users' jobs without tallies."""

import httpx
import pytest

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.http.indexes import all_listed, backfilled, stored_bytes
from tests.integration.http.test_users import dump_of
from tests.support.clusters import eventually, within
from tests.support.internals import registry_of
from zmqagents.conversations import Conversation, host
from zmqagents.http import create_app, user_key
from zmqagents.runtime.durable.hosts import backfill
from zmqagents.state import Change

pytestmark = [pytest.mark.integration, pytest.mark.slow]

EXPECTED = [("created", "By the old worker"), ("changed", "changed"), ("large", "large"), ("unchanged", "unchanged")]


@pytest.mark.parametrize(
    ("release", "is_rolling"), [("0.4.0", False), ("0.4.0", True), pytest.param("0.3.0", False, marks=pytest.mark.soak)]
)
async def test_listing_and_quota_have_what_an_old_worker_has_changed(
    cluster, launch, package_of, tmp_path, monkeypatch, *, release, is_rolling
):
    monkeypatch.setattr(backfill, "STARTUP_S", 0)
    url = f"sqlite://{tmp_path}/state.db"
    server = await cluster.host()

    async def start_worker():
        worker = await cluster.host(state=url)
        await host(worker, PlainAgent(name="notes"), adapter=PlainAdapter)
        await within(server.wait_for_agents("notes"))
        return worker

    async def check():
        app = create_app(server, conversations=["notes"], authenticate=lambda _: "ann", max_turns_per_user=1)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
            assert await all_listed(client, "notes", limit=3) == EXPECTED
            assert (await client.put("/conversations/notes/new/turns/m1", json={"text": "Hi"})).status_code == 429

    new = await start_worker()
    await backfilled(new, "notes")
    for name in ("changed", "large", "deleted", "expired", "unchanged"):
        await Conversation(new, "notes", user_key("ann", name)).send(name)
    if not is_rolling:
        await new.stop()
    place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    old = await launch("listing_peer", source=package_of(release), state=url, **place)
    await old.report("started")
    await old.ask("change")
    assert not [line for line in dump_of(url) if "deleted" in line]
    if not is_rolling:
        await old.ask("stop")
        new = await start_worker()
    store = registry_of(new).store
    [row] = await store.claim([f"notes/{user_key('ann', 'expired')}"])
    await store.commit([Change(row.key, row.version, b"")])  # as their expiry does

    await check()
    if is_rolling:
        assert await stored_bytes(new, "notes", "states") is None
        await old.ask("stop")
        await eventually(lambda: len(new.peers()) == 1)
    await backfilled(new, "notes")
    await check()
    assert not [line for line in dump_of(url) if "expired" in line and "summary/" in line]
