"""A copy is another store, on every engine."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
import redis

from tests.support import commands
from tests.support.accounts import Account, deposit, doctor_on_stores
from tests.support.clusters import endpoint_of, eventually
from tests.support.replication import sql
from tests.unit.runtime.wired import introduce
from zmqagents.cli.checks.findings import Severity
from zmqagents.errors import ConfigError
from zmqagents.runtime.durable.hosts import copies, heartbeats

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture(autouse=True)
def _short_times(monkeypatch):
    monkeypatch.setattr(heartbeats, "BEAT_S", 0.1)
    monkeypatch.setattr(heartbeats, "SCAN_S", 0)
    monkeypatch.setattr(copies, "PAUSE_S", 0.1)


@pytest.fixture(params=["sqlite", "redis", "postgresql"])
def stores(request, tmp_path):
    """The URL of an empty store, another URL, and a function that copies the first store there."""
    if request.param == "sqlite":

        def copy_file():
            with closing(sqlite3.connect(tmp_path / "a.db")) as a, closing(sqlite3.connect(tmp_path / "b.db")) as b:
                a.backup(b)

        yield f"sqlite://{tmp_path}/a.db", f"sqlite://{tmp_path}/b.db", copy_file
    elif request.param == "redis":
        url = request.getfixturevalue("redis_server").fresh_url()

        def copy_keys():
            with redis.Redis.from_url(url) as client:
                for key in client.scan_iter():
                    client.copy(key, key, destination_db=1)

        yield url, f"{url}?db=1", copy_keys
    else:
        url = f"postgresql://postgres@/%s?host={request.getfixturevalue('postgresql_server').folder}"
        admin = url % "postgres"
        sql(admin, "CREATE DATABASE original")
        yield url % "original", url % "clone", lambda: sql(admin, "CREATE DATABASE clone TEMPLATE original")
        for name in ("original", "clone"):
            sql(admin, f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")


async def test_copy_is_refused_or_yields_and_fails_the_doctor(cluster, stores):
    original, copied, copy = stores
    earlier = await cluster.host(Account, state=original)
    await deposit(earlier, 100)
    await earlier.stop()
    await asyncio.to_thread(copy)

    first = await cluster.host(Account, state=original)
    with pytest.raises(ConfigError, match="is a copy of the store of"):
        await cluster.host(Account, state=copied)
    second = await cluster.host(Account, state=copied, seeds=[])
    await deposit(second, 1)
    await introduce(first, second)
    await eventually(lambda: "memory" in [peer.store for peer in first.peers()])
    doctor = await commands.run(
        "doctor", "--cluster", cluster.name, "--discovery", "none", "--seed", endpoint_of(first)
    )
    assert doctor.status == 1
    assert "fail  stores: two copies of one store" in doctor.stdout
    assert set(await deposit(second, 0)) == {100}

    await second.stop()
    await eventually(lambda: not first.peers())
    assert set(await deposit(first, 10)) == {110}
    assert (await doctor_on_stores(first)).status is Severity.OK
