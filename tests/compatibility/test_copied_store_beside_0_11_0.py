"""A worker of 0.11.0 takes part in the conflict between two copies of a file, and is never taken for a copy."""

import shutil
import sqlite3
from contextlib import closing

import pytest

from tests.support.accounts import Account, deposit
from tests.support.clusters import eventually
from tests.support.mistakes import COPIED_STORE, messages_named
from zmqagents.runtime.durable.hosts import copies, heartbeats

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture
def start_old(cluster, launch, package_of):
    async def start(state):
        place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
        old = await launch("account_host", source=package_of("0.11.0"), state=state, **place)
        await old.report("started")
        return old

    return start


async def test_old_worker_on_a_copy_refuses_calls(cluster, start_old, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(heartbeats, "BEAT_S", 0.1)
    monkeypatch.setattr(heartbeats, "SCAN_S", 0)
    monkeypatch.setattr(copies, "PAUSE_S", 0.1)
    await (await cluster.host(Account, state=f"sqlite://{tmp_path}/a.db")).stop()
    shutil.copy(tmp_path / "a.db", tmp_path / "b.db")
    await cluster.host(Account, state=f"sqlite://{tmp_path}/a.db")
    old = await start_old(f"sqlite://{tmp_path}/b.db")
    await eventually(lambda: messages_named(caplog, COPIED_STORE))
    await old.log("nothing is sent to them")
    await old.tell("deposit", block_s=0)
    assert (await old.report("deposit"))["balances"] is None


@pytest.mark.soak
async def test_blocked_old_worker_whose_heartbeat_is_lost_is_no_copy(cluster, start_old, tmp_path, caplog):
    state = f"sqlite://{tmp_path}/a.db"
    new = await cluster.host(Account, state=state)
    old = await start_old(state)
    await new.wait_for_agents("account", 2)
    await old.tell("deposit", block_s=15)
    with closing(sqlite3.connect(tmp_path / "a.db")) as db, db:
        assert db.execute("DELETE FROM records WHERE CAST(key AS TEXT) LIKE 'heartbeat/%'").rowcount == 2
    assert set((await old.report("deposit", deadline_s=60))["balances"]) == {10}
    assert set(await deposit(new, 10)) == {20}
    assert not messages_named(caplog, COPIED_STORE)
