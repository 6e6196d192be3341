"""Shorthands for tests of real stores."""

from __future__ import annotations

from contextlib import asynccontextmanager

from tests.support.agents import Counter, agent
from tests.support.messages import Number
from zmqagents import ZmqAgentRuntime
from zmqagents.state import Change, open_store


@asynccontextmanager
async def opened(url):
    store = open_store(url)
    try:
        yield store
    finally:
        await store.close()


@asynccontextmanager
async def hosting(url, cluster="shop", **settings):
    """Gives a function that adds to a persisted counter, and returns the total. The runtime meets no other."""

    async def add(amount, key="a", **options):
        return (await runtime.send_message(Number(amount), agent("counter", key), **options)).value

    runtime = ZmqAgentRuntime(cluster=cluster, discovery="none", state=url, **settings)
    await Counter.register(runtime, "counter", Counter)
    async with runtime:
        yield add


async def live_row(store, key):
    """Claims a row as an agent does, and returns a function that writes to it."""

    async def write(value):
        assert await store.commit([Change(key, row.version, value)]) == [True]

    store.engine.hold(key)
    [row] = await store.claim([key])
    return write


async def values(url):
    """All states, as another process reads them."""
    async with opened(url) as store:
        return {row.key: row.value for row in await store.rows("", "", 1_000)}
