"""Large states are written in chunks, and read whole."""

from __future__ import annotations

import asyncio
import random

import pytest

from tests.integration.state.stored import live_row, opened, values
from zmqagents.state import Change
from zmqagents.state.chunked_rows import chunk_prefix
from zmqagents.state.reads import ListRecords
from zmqagents.state.records import Transaction, Write

pytestmark = pytest.mark.integration

STATE = random.Random(1).randbytes(300_000)


@pytest.fixture
def url(engine_url):
    return engine_url


async def chunks(store):
    [records] = await store.engine._read([ListRecords(chunk_prefix("a/1"), "", 1_000)])
    return {record.key for record in records}


async def test_next_owner_replaces_one_chunk_and_the_former_none(url):
    async with opened(url) as former, opened(url) as store:
        await (await live_row(former, "a/1"))(STATE)
        before, [row] = await chunks(former), await former.rows("", "", 1)
        await (await live_row(store, "a/1"))(STATE + b"more")
        assert await former.commit([Change("a/1", row.version, STATE[::-1])]) == [False]
        assert len(await chunks(store) ^ before) == 2
        assert await store.list_records("", "", 9) == []
    assert await values(url) == {"a/1": STATE + b"more"}


async def test_chunks_are_deleted_when_the_state_shrinks_or_is_forgotten(url):
    async with opened(url) as store:
        write = await live_row(store, "a/1")
        for end in (lambda: write(b"small"), lambda: store.forget(["a/1"])):
            await write(STATE)
            assert await chunks(store)
            await end()
            assert not await chunks(store)


async def test_reader_gets_a_whole_state_while_it_changes(url):
    states = [STATE + bytes(count) for count in range(15)]
    async with opened(url) as store, opened(url) as reader:
        write = await live_row(store, "a/1")
        await write(STATE)
        writing = asyncio.gather(*map(write, states))
        while not writing.done():
            assert (await reader.rows("", "", 1))[0].value in states
        await writing


async def test_state_with_a_missing_chunk_is_not_returned_as_valid(url):
    async with opened(url) as store:
        for key in ("a/1", "a/2"):
            await (await live_row(store, key))(STATE)
        await store.transact([Transaction([Write(min(await chunks(store)), None, None)])])
        damaged, whole = await store.claim(["a/1", "a/2"])
    assert damaged.value.startswith(b"#zmqagents chunks")
    assert whole.value == STATE
