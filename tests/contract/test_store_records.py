"""The contract of stores with records: the engines and the twin pass the same tests."""

from __future__ import annotations

import asyncio
import random
from contextlib import AsyncExitStack

import pytest

from tests.support.lending import lent
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents.state import Change, open_store
from zmqagents.state.records import ABSENT, MAX_NUMBER, StoredRecord, Transaction, Write

BUILT_IN = "sqlite", "cluster", "redis", "postgresql"
ENGINES = ["memory", *(pytest.param(name, marks=pytest.mark.integration) for name in BUILT_IN)]
KEYS = ["A", "a", "a\0", "a\x1f1", "a%", "a/10", "a/2", "aä", "a\ufffd", "a\U0001f34e", "b"]  # by code points


@pytest.fixture(params=ENGINES)
async def stores(request, tmp_path):
    """Two connections to the same data."""
    data, url = RecordData(), f"sqlite://{tmp_path}/shop.db"
    if request.param in {"redis", "postgresql"}:
        url = request.getfixturevalue(f"{request.param}_server").fresh_url()
    async with AsyncExitStack() as stack:
        if request.param == "cluster":
            borrow = await stack.enter_async_context(lent(url))
            pair = [borrow(), borrow()]
        else:
            pair = [open_store(MemoryRecordStore(data) if request.param == "memory" else url) for _ in range(2)]
        yield pair
        for store in pair:
            await store.close()


def write(key, expected=None, *, version=1, queue="q", due_ms=5, body=b"body"):
    return Write(key, expected, StoredRecord(key, version, queue, due_ms, b"\x00\xff", body))


async def apply(store, *writes, changes=()):
    [applied] = await store.transact([Transaction(writes, changes)])
    return applied


async def test_record_is_written_only_at_the_expected_version(stores):
    store, other = stores
    first = write("a", ABSENT, version=MAX_NUMBER, due_ms=MAX_NUMBER)
    assert not await apply(store, write("a", 1))
    assert await apply(store, first)
    assert not await apply(other, write("a", ABSENT))
    assert not await apply(other, Write("a", MAX_NUMBER - 1, None))
    assert await other.get_records(["a", "b", "a"]) == [first.record, None, first.record]
    assert await apply(other, Write("a", MAX_NUMBER, None))
    assert await store.list_records("", "", 9) == await store.queued_records("q", (0, ""), 9) == []


async def test_record_keeps_its_body_when_it_moves_to_another_queue(stores):
    store, _ = stores
    await apply(store, write("a"))
    await apply(store, write("a", 1, version=2, queue="q2", body=None))
    assert await store.get_records(["a"]) == [write("a", version=2, queue="q2").record]
    assert await store.queue_sizes(["q", "q2"], 5) == [(0, None), (1, 5)]
    assert await store.queue_sizes(["q2"], 4) == [(0, None)]


async def test_records_and_rows_change_together_or_not_at_all(stores):
    store, _ = stores
    [row] = await store.claim(["cart/1"])
    change = Change(row.key, row.version, b"state", {"id": b"outcome"})
    assert not await apply(store, write("a"), changes=[change._replace(version=row.version - 1)])
    assert not await apply(store, write("a"), write("b", 7), changes=[change])
    assert (await store.get_records(["a"]), await store.rows("", "", 9)) == ([None], [row])
    assert await store.transact([Transaction([write("b", 7)]), Transaction([write("a")], [change])]) == [False, True]
    assert [row.value for row in await store.rows("", "", 9)] == [b"state"]
    assert await store.outcomes([("cart/1", "id")]) == [b"outcome"]


async def test_one_of_two_concurrent_writers_wins(stores):
    for expected, version in ((ABSENT, 1), (1, 2)):
        won = await asyncio.gather(*(apply(s, write(key, expected, version=version)) for key in KEYS for s in stores))
        assert [one + other for one, other in zip(won[::2], won[1::2], strict=True)] == [1] * len(KEYS)


async def test_records_are_paged_by_key_and_by_due_time(stores):
    store, _ = stores
    await apply(store, *map(write, reversed(KEYS)), write("z", due_ms=4), write("0", due_ms=10))
    found, after = [], (0, "")
    while page := await store.queued_records("q", after, 3):
        found += page
        after = page[-1].due_ms, page[-1].key
    assert [(record.key, record.body) for record in found] == [(key, None) for key in ("z", *KEYS, "0")]
    assert [record.key for record in await store.list_records("a", "a", 99)] == KEYS[2:-1]


@pytest.mark.parametrize("length", [0, 5, 6, 11])
async def test_queue_sizes_are_exact_across_pages(stores, length, monkeypatch):
    monkeypatch.setattr("zmqagents.state.engine.COUNT_PAGE", 3)
    store, _ = stores
    keys = ["x" * 1_000 + key for key in KEYS[:length]]
    await apply(store, *map(write, keys), write("first", due_ms=0), write("late", due_ms=6), write("r", queue="r"))
    assert await store.queue_sizes(["q", "none", "r", "q"], 5) == [(length + 1, 0), (0, None), (1, 5), (length + 1, 0)]
    assert await store.queue_sizes(["q"], 5) == [(length + 1, 0)]
    assert (await store.queue_sizes(["q"], 5, limit=1))[0].length >= 1


def random_batch(generator, records, rows):
    """Transactions with every kind of write. Most batches have no failing condition, and some have just one."""
    names, keys = [*KEYS, "x" * 1_000 + "a", "x" * 1_000 + "b"], list(rows)
    generator.shuffle(names)
    generator.shuffle(keys)
    batch = []
    for _ in range(generator.randint(1, 4)):
        writes, changes = [], []
        for name in (names.pop() for _ in range(generator.randint(0, 3))):
            version = records[name].version if name in records else ABSENT
            expected = generator.choices([version, None, ABSENT, version + 1], [20, 10, 1, 1])[0]
            fields = {"version": generator.randint(1, 99), "queue": generator.choice("qr")}
            fields |= {"due_ms": generator.randint(0, 2), "body": generator.choice([None, b"", generator.randbytes(3)])}
            writes.append(generator.choices([write(name, expected, **fields), Write(name, expected, None)], [2, 1])[0])
        for key in (keys.pop() for _ in range(generator.randint(0, 2))):
            value = generator.choice([None, b"", generator.randbytes(3)])
            outcomes = generator.choice([{}, {"id": generator.randbytes(3)}])
            changes.append((key, generator.random() < 0.05, value, outcomes))
        batch.append((writes, changes))
    return batch


@pytest.mark.slow
@pytest.mark.parametrize("stores", ENGINES[1:], indirect=True)
async def test_random_batches_have_the_results_that_they_have_on_the_twin(stores):
    async def run(store, batch):
        versions = {row.key: row.version for row in await store.claim(rows)}
        transactions = [
            Transaction(writes, [Change(key, versions[key] - is_stale, *rest) for key, is_stale, *rest in changes])
            for writes, changes in batch
        ]
        applied = await store.transact(transactions)
        records = await store.get_records([record.key for record in await store.list_records("", "", 99)])
        queues = [await store.queued_records(queue, (-1, ""), 99) for queue in "qr"]
        values = {row.key: row.value for row in await store.rows("", "", 99)}
        return applied, records, queues, values, await store.outcomes([(key, "id") for key in rows])

    generator, data, rows = random.Random(1), RecordData(), [f"a/{number}" for number in range(8)]
    twin = open_store(MemoryRecordStore(data))
    for _ in range(150):
        batch = random_batch(generator, data.records, rows)
        assert await run(stores[0], batch) == await run(twin, batch)
    await twin.close()
