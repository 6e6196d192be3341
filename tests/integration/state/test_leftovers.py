"""Expired outcomes, the sessions of closed stores and the keys of forgotten rows don't stay."""

import pytest

from tests.integration.state.dumps import dump
from tests.integration.state.stored import opened
from tests.support.clusters import eventually
from zmqagents.state import Change, group_commit, postgresql, sqlite_tables

pytestmark = pytest.mark.integration


async def write(store, outcomes):
    [row] = await store.claim(["cart/ann"])
    assert await store.commit([Change(row.key, row.version, b"{}", outcomes)]) == [True]


def count(url, table):
    return sum(table in name for name, _ in dump(url))


@pytest.mark.parametrize("engine_url", ["sqlite", "postgresql"], indirect=True)  # Redis expires keys itself
async def test_expired_outcomes_go_on_an_idle_store(engine_url, monkeypatch):
    monkeypatch.setattr(sqlite_tables, "OUTCOMES_KEPT_S", 0)
    for name in ("ADDITIONS", "COMMIT_FUNCTION"):
        monkeypatch.setattr(postgresql, name, getattr(postgresql, name).replace("'600 s'", "'0 s'"))
    for name, value in {"WATCH_S": 0.01, "PURGE_S": 0.05, "PURGED_OUTCOMES": 2}.items():
        monkeypatch.setattr(group_commit, name, value)
    async with opened(engine_url) as store:
        await write(store, {f"m{number}": b"done" for number in range(5)})
        assert count(engine_url, "outcomes") == 5
        await store.start("idle")
        await write(store, {"last": b"done"})
        await eventually(lambda: not count(engine_url, "outcomes"))


@pytest.mark.parametrize("engine_url", ["redis", "postgresql"], indirect=True)
async def test_closed_store_leaves_no_session_and_can_open_again(engine_url, caplog):
    async with opened(engine_url) as store:
        for _ in range(2):
            await write(store, {})
            assert count(engine_url, "sessions")
            await store.close()
            assert not count(engine_url, "sessions")
    assert "has lost" not in caplog.text


async def test_forgotten_row_leaves_its_key_nowhere(engine_url):
    async with opened(engine_url) as store:
        await write(store, {"m": b"done"})
        await store.forget(["cart/ann"])
    assert [one for one in dump(engine_url) if b"cart/ann" in one[1]] == []
