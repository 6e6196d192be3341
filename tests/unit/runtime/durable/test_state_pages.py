"""Listings and exports hold few large states at a time."""

import json
import random

import pytest

from tests.support.agents import Counter, agent
from tests.support.internals import registry_of
from tests.support.messages import Number
from zmqagents.runtime.administration.backup import agents_of
from zmqagents.runtime.durable.store import state_pages
from zmqagents.runtime.inspection.listing import _owners_requests
from zmqagents.runtime.inspection.reports import ListRequest
from zmqagents.state import Change
from zmqagents.state.chunks import digests_in

pytestmark = [pytest.mark.real_clock, pytest.mark.slow]

STATE_BYTES = 100_000
ALBUMS = 20


class Album(Counter):
    async def save_state(self):
        return {"total": self.total, "photo": random.Random(self.total).randbytes(STATE_BYTES // 2).hex()}


@pytest.fixture(params=["chunked", "whole"])
async def store(request, wired, tmp_path, monkeypatch):
    monkeypatch.setattr(state_pages, "PAGE_BYTES", 3 * STATE_BYTES)
    url = f"sqlite:{tmp_path}/albums.db"
    host = await wired.host(Album, state=url)
    for number in range(ALBUMS):
        await host.send_message(Number(number), agent("album", f"{number:02}"))
    if request.param == "whole":  # as after an import
        await host.stop()
        host = await wired.host(state=url)
        store = registry_of(host).catalog.states.store
        rows = await store.claim([f"album/{number:02}" for number in range(ALBUMS)])
        await store.commit([Change(*row) for row in rows])
    store = registry_of(host).catalog.states.store
    [row] = await store.raw_rows("album/", "", 1)
    assert bool(digests_in(row.value)) == (request.param == "chunked")
    return store


def watch_loads(store):
    """Returns a list that gets the key of each whole state that is read."""
    loaded = []

    def watched(read):
        async def watching(*arguments):
            rows = await read(*arguments)
            loaded.extend(row.key for row in rows if len(row.value) > STATE_BYTES)
            return rows

        return watching

    store.rows, store.raw_rows = watched(store.rows), watched(store.raw_rows)
    return loaded


async def test_export_reads_few_states_ahead_and_misses_none(store):
    loaded, totals = watch_loads(store), []
    async for _, state in agents_of(store, "album/"):
        assert 1 <= len(loaded) - len(totals) <= 4
        totals.append(json.loads(state)["total"])
    assert totals == list(range(ALBUMS))


async def test_search_for_open_requests_reads_few_states_ahead(store):
    loaded, scanned = watch_loads(store), 0
    async for _ in _owners_requests(store, ListRequest("approvals", agent="album/"), after="album/04"):
        assert 1 <= len(loaded) - scanned <= 4
        scanned += 1
    assert scanned == ALBUMS - 5
