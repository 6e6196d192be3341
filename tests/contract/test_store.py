"""The store contract: each engine, the in-memory twin and the example pass the same tests."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from importlib import import_module
from pathlib import Path
from typing import TypeAlias

import pytest

from tests.support.databases import Server
from tests.support.lending import lent
from tests.twins.store import MemoryData, MemoryStore
from zmqagents.state import Change, Row, Store, open_store

Connect: TypeAlias = Callable[[], Store]
"""Another connection to the same data, as another process has it."""

ENGINES = [
    "memory",
    "example",
    *(pytest.param(name, marks=pytest.mark.integration) for name in ("sqlite", "cluster", "redis", "postgresql")),
]

# In the order of their code points, which is not that of any language, nor that of UTF-16.
KEYS = [
    "@remind/1",
    "Cart/1",
    "cart/",
    "cart/\0",
    "cart/%",
    "cart/1",
    "cart/1 ",
    "cart/10",
    "cart/2",
    "cart/Z",
    "cart/a",
]
KEYS += ["cart/ä", "cart/\ufffd", "cart/\U0001f34e", "carts/1", "x'); --/1"]


def store_of_the_example() -> Callable[[Path], Store]:
    pytest.importorskip("fcntl", reason="the example needs POSIX file locks")
    return import_module("examples.stores.file_store").FileStore


@pytest.fixture(params=ENGINES)
async def connect(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Connect]:
    data = MemoryData()
    url = f"sqlite://{tmp_path}/shop.db"
    if request.param in {"redis", "postgresql"}:
        server: Server = request.getfixturevalue(f"{request.param}_server")
        url = server.fresh_url()
    made: list[Store] = []
    lender = AsyncExitStack()
    borrow = await lender.enter_async_context(lent(url)) if request.param == "cluster" else None
    of_example = store_of_the_example() if request.param == "example" else None

    def another() -> Store:
        if of_example is not None:
            made.append(open_store(of_example(tmp_path / "shop")))
        elif borrow is not None:
            made.append(borrow())
        else:
            made.append(open_store(MemoryStore(data) if request.param == "memory" else url))
        return made[-1]

    yield another
    for store in made:
        await store.close()
    await lender.aclose()
    assert asyncio.all_tasks() == {asyncio.current_task()}


@pytest.fixture
def store(connect: Connect) -> Store:
    return connect()


@pytest.fixture
def other(connect: Connect) -> Store:
    return connect()


async def keep(store: Store, key: str, value: bytes | None = b"state", **outcomes: bytes) -> Row:
    """Claim a row and write to it."""
    [row] = await store.claim([key])
    assert await store.commit([Change(key, row.version, value, outcomes)]) == [True]
    return row._replace(value=row.value if value is None else value)


# Rows


async def test_new_row_has_no_value(store: Store) -> None:
    [row] = await store.claim(["cart/1"])
    assert (row.key, row.value) == ("cart/1", None)


async def test_claim_returns_the_committed_value(store: Store, other: Store) -> None:
    old = await keep(store, "cart/1", b"three apples")
    [new] = await other.claim(["cart/1"])
    assert new.value == b"three apples"
    assert new.version > old.version


async def test_rows_are_claimed_in_the_requested_order(store: Store) -> None:
    await keep(store, "b/1", b"b")
    assert [(row.key, row.value) for row in await store.claim(["c/1", "b/1", "a/1"])] == [
        ("c/1", None),
        ("b/1", b"b"),
        ("a/1", None),
    ]


async def test_change_is_refused_after_another_claim(store: Store, other: Store) -> None:
    old = await keep(store, "cart/1", b"old")
    [new] = await other.claim(["cart/1"])
    assert await store.commit([Change("cart/1", old.version, b"late", {"m1": b"late"})]) == [False]
    assert await other.rows("", "", 9) == [Row("cart/1", new.version, b"old")]
    assert await other.outcomes([("cart/1", "m1")]) == [None]


async def test_refused_change_leaves_the_others_alone(store: Store) -> None:
    rows = await store.claim(["a/1", "b/1", "c/1"])
    await store.claim(["b/1"])
    changes = [Change(row.key, row.version, b"new") for row in rows]
    assert await store.commit(changes) == [True, False, True]
    assert [row.value for row in await store.rows("", "", 9)] == [b"new", None, b"new"]


async def test_change_without_value_is_checked_and_leaves_the_value(store: Store) -> None:
    row = await keep(store, "cart/1", b"old")
    changes = [Change("cart/1", row.version, None, {"m1": b"done"}), Change("cart/2", row.version, None)]
    assert await store.commit(changes) == [True, False]
    assert await store.rows("", "", 9) == [row]
    assert await store.outcomes([("cart/1", "m1")]) == [b"done"]


@pytest.mark.parametrize("value", [b"\0", bytes(range(256)), b"\\x00'", random.Random(1).randbytes(5_000_000)], ids=len)
async def test_value_round_trips(store: Store, other: Store, value: bytes) -> None:
    await keep(store, "cart/1", value, m1=value, m2=b"")
    assert [row.value for row in await other.claim(["cart/1"])] == [value]
    assert await other.outcomes([("cart/1", "m1"), ("cart/1", "m2")]) == [value, b""]


async def test_empty_value_deletes_the_row_and_leaves_its_outcomes(store: Store) -> None:
    old = await keep(store, "cart/1", b"state")
    assert await store.commit([Change("cart/1", old.version, b"", {"m1": b"bought"})]) == [True]
    assert await store.rows("", "", 9) == []
    assert await store.outcomes([("cart/1", "m1")]) == [b"bought"]
    assert await store.commit([Change("cart/1", old.version, b"late")]) == [False]
    [new] = await store.claim(["cart/1"])
    assert new.value is None
    assert new.version > old.version


async def test_forgotten_row_is_new_with_a_higher_version(store: Store, other: Store) -> None:
    old = await keep(store, "cart/1", b"old", m1=b"done")
    kept = await keep(store, "cart/2")
    await other.forget(["cart/1", "never/seen"])
    assert await store.rows("", "", 9) == [kept]
    assert await store.outcomes([("cart/1", "m1")]) == [None]
    assert await store.commit([Change("cart/1", old.version, b"late")]) == [False]
    [new] = await store.claim(["cart/1"])
    assert new.value is None
    assert new.version > old.version


async def test_empty_requests_do_nothing(store: Store) -> None:
    await store.forget([])
    assert [await store.claim([]), await store.commit([]), await store.outcomes([])] == [[], [], []]


# Outcomes


async def test_outcomes_belong_to_an_agent_and_a_message(store: Store) -> None:
    await keep(store, "cart/1", None, m1=b"one", m2=b"two")
    await keep(store, "cart/2", None, m1=b"other")
    asked = [("cart/2", "m1"), ("cart/1", "m2"), ("cart/1", "m1"), ("cart/2", "m2"), ("cart/1", "m1")]
    assert await store.outcomes(asked) == [b"other", b"two", b"one", None, b"one"]


async def test_rewritten_outcome_replaces_the_first(store: Store) -> None:
    await keep(store, "cart/1", None, m1=b"first")
    await keep(store, "cart/1", None, m1=b"second")
    assert await store.outcomes([("cart/1", "m1")]) == [b"second"]


# Listing


async def test_rows_are_sorted_by_code_points_whatever_the_keys_are(store: Store) -> None:
    shuffled = random.Random(1).sample(KEYS, len(KEYS))
    await store.claim(shuffled)
    assert [row.key for row in await store.rows("", "", 99)] == sorted(KEYS) == KEYS


@pytest.mark.parametrize("prefix", ["cart/", "cart", "cart/1", "x'", "@", "none/"])
async def test_rows_are_found_by_prefix_in_pages(store: Store, prefix: str) -> None:
    await store.claim(KEYS)
    found: list[str] = []
    while page := await store.rows(prefix, found[-1] if found else "", 3):
        assert len(page) <= 3
        found += [row.key for row in page]
    assert found == [key for key in KEYS if key.startswith(prefix)]


async def test_identity_belongs_to_the_stored_data(store: Store, other: Store) -> None:
    identities = await asyncio.gather(store.open(), other.open())
    assert identities[0] == identities[1] != ""
    await store.close()
    assert await store.open() == identities[0]


# Many at once


async def test_concurrent_callers_each_get_the_result_of_their_own_change(store: Store, other: Store) -> None:
    rows = await asyncio.gather(*(store.claim([f"cart/{number}"]) for number in range(200)))
    await other.claim([f"cart/{number}" for number in range(0, 200, 3)])

    async def commit(number: int) -> bool:
        [kept] = await store.commit([Change(f"cart/{number}", rows[number][0].version, b"%d" % number)])
        return kept

    assert await asyncio.gather(*map(commit, range(200))) == [number % 3 > 0 for number in range(200)]
    values = {row.key: row.value for row in await other.rows("", "", 999)}
    assert values == {f"cart/{number}": b"%d" % number if number % 3 else None for number in range(200)}


async def test_no_increment_is_lost_when_two_writers_contend_for_a_row(store: Store, other: Store) -> None:
    async def increment(store: Store, row: Row, times: int) -> int:
        refused = 0
        while times:
            if await store.commit([Change("counter/1", row.version, b"%d" % (int(row.value or 0) + 1))]) == [True]:
                times -= 1
            else:
                refused += 1
            [row] = await store.claim(["counter/1"])
            await asyncio.sleep(0)
        return refused

    # Both claim before either writes. Otherwise one could finish while the other is still connecting.
    [stale] = await store.claim(["counter/1"])
    [current] = await other.claim(["counter/1"])
    refused = await asyncio.gather(increment(store, stale, 20), increment(other, current, 20))
    assert [row.value for row in await store.rows("", "", 9)] == [b"40"]
    assert refused[0] > 0


async def test_rows_claimed_and_changed_in_any_order_do_not_deadlock(store: Store, other: Store) -> None:
    keys = [f"cart/{number}" for number in range(50)]

    async def work(store: Store, seed: int) -> None:
        chosen = random.Random(seed)
        for _ in range(10):
            rows = await store.claim(chosen.sample(keys, 40))
            await store.commit([Change(row.key, row.version, b"x") for row in chosen.sample(rows, 40)])

    await asyncio.gather(work(store, 1), work(other, 2))


async def test_cancelled_call_leaves_the_store_usable(store: Store) -> None:
    row = await keep(store, "cart/1")
    for turns in range(12):
        commit = asyncio.ensure_future(store.commit([Change("cart/1", row.version, b"%d" % turns)]))
        for _ in range(turns):
            await asyncio.sleep(0)
        commit.cancel()
    assert await store.commit([Change("cart/1", row.version, b"last")]) == [True]
    assert await store.rows("", "", 9) == [row._replace(value=b"last")]
