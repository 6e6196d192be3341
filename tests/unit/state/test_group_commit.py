"""Many callers share one store call at a time; and the errors they get when it fails."""

from __future__ import annotations

import asyncio
import logging
import time

import pytest

from tests.twins.store import MemoryData, MemoryStore
from zmqagents.errors import StoreError
from zmqagents.state import Change, Row, open_store
from zmqagents.state.batching import MAX_BATCH, MAX_BATCH_BYTES
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import Transaction, Write


@pytest.fixture
def data() -> MemoryData:
    return MemoryData()


@pytest.fixture
def store(data: MemoryData) -> MemoryStore:
    return MemoryStore(data)


@pytest.fixture
def front(store: MemoryStore) -> GroupCommit:
    return GroupCommit(store, "shop.db", timeout_s=0.2)


def change(row: Row, value: bytes = b"new") -> Change:
    return Change(row.key, row.version, value)


def sizes(store: MemoryStore) -> list[int]:
    return [len(changes) for changes in store.commits]


async def test_requests_made_while_the_store_is_busy_are_batched(front: GroupCommit, store: MemoryStore) -> None:
    rows = await front.claim([f"cart/{number}" for number in range(100)])
    store.data.delay_s = 0.01
    first = asyncio.ensure_future(front.commit([change(rows[0])]))
    await store.busy.wait()
    assert await asyncio.gather(*(front.commit([change(row)]) for row in rows[1:])) == [[True]] * 99
    assert await first == [True]
    assert sizes(store) == [1, 99]


async def test_changes_of_one_row_are_never_in_one_call(front: GroupCommit, store: MemoryStore) -> None:
    [row, other] = await front.claim(["cart/1", "cart/2"])
    commits = [[change(row, b"1")], [change(row, b"2"), change(other)], [change(row, b"3")]]
    assert await asyncio.gather(*map(front.commit, commits)) == [[True], [True, True], [True]]
    assert sizes(store) == [1, 2, 1]
    assert store.data.rows["cart/1"].value == b"3"


async def test_keys_to_forget_may_be_a_set(front: GroupCommit, data: MemoryData) -> None:
    await front.claim(["cart/1", "cart/2"])
    await asyncio.wait_for(front.forget({"cart/1"}), 5)
    assert list(data.rows) == ["cart/2"]


async def test_calls_are_bounded_in_number_and_size(front: GroupCommit, store: MemoryStore) -> None:
    rows = await front.claim([f"cart/{number}" for number in range(MAX_BATCH + 5)])
    await asyncio.gather(*(front.commit([change(row)]) for row in rows))
    assert sizes(store) == [MAX_BATCH, 5]
    large = bytes(MAX_BATCH_BYTES // 2)
    await asyncio.gather(*(front.commit([change(row, large)]) for row in rows[:5]))
    assert sizes(store)[2:] == [2, 2, 1]


async def test_cancelled_caller_that_still_waits_changes_nothing(front: GroupCommit, store: MemoryStore) -> None:
    rows = await front.claim(["cart/1", "cart/2"])
    commits = [asyncio.ensure_future(front.commit([change(row)])) for row in rows]
    await asyncio.sleep(0)
    commits[0].cancel()
    assert await commits[1] == [True]
    assert sizes(store) == [1]


async def test_failure_names_the_store_and_the_next_call_works(front: GroupCommit, store: MemoryStore) -> None:
    store.data.is_away = True
    with pytest.raises(StoreError, match=r"^shop\.db: it is away$"):
        await front.claim(["cart/1"])
    store.data.is_away = False
    assert len(await front.claim(["cart/1"])) == 1


async def test_commit_of_a_row_fails_with_the_one_before(front: GroupCommit, store: MemoryStore) -> None:
    rows = await front.claim(["cart/1", "cart/2"])
    store.data.lost_answers = 1
    changes = [change(rows[0], b"1"), change(rows[0], b"2"), change(rows[1])]
    ended = await asyncio.gather(*(front.commit([one]) for one in changes), return_exceptions=True)
    assert list(map(type, ended)) == [StoreError] * 3
    assert sizes(store) == [2]


async def test_process_stalled_beyond_the_timeout_still_gets_the_result(front: GroupCommit, store: MemoryStore) -> None:
    await front.open()
    store.data.delay_s = 0.01
    claim = asyncio.ensure_future(front.claim(["cart/1"]))
    await store.busy.wait()
    time.sleep(0.3)  # noqa: ASYNC251 - as SIGSTOP does, or a handler that computes
    assert len(await claim) == 1


async def test_store_that_hangs_fails_its_callers_in_time(front: GroupCommit, store: MemoryStore) -> None:
    [row] = await front.claim(["cart/1"])
    store.data.delay_s = 60
    with pytest.raises(StoreError, match=r"no response within 0\.2 s"):
        await front.commit([change(row)])
    store.data.delay_s = 0
    assert len(await front.claim(["cart/1"])) == 1


async def test_store_with_a_changed_identity_is_refused(front: GroupCommit, store: MemoryStore) -> None:
    await front.claim(["cart/1"])
    store.data.is_away = True
    with pytest.raises(StoreError):
        await front.claim(["cart/1"])
    store.data = MemoryData("another")
    for _ in range(2):
        with pytest.raises(StoreError, match=r"id another, not memory.*restart all processes"):
            await front.claim(["cart/1"])


async def test_exception_of_a_custom_store_is_a_store_error(front: GroupCommit, store: MemoryStore) -> None:
    store.data.rows = None  # type: ignore[assignment]
    with pytest.raises(StoreError, match=r"^shop\.db: AttributeError: 'NoneType'"):
        await front.claim(["cart/1"])


async def test_text_that_no_store_can_write_fails_its_caller_alone(front: GroupCommit) -> None:
    [row] = await front.claim(["cart/1"])
    calls = [front.claim(["cart/\ud800"]), front.outcomes([("cart/1", "\ud800")]), front.claim(["cart/2"])]
    calls.append(front.commit([Change("cart/1", row.version, b"", {"\ud800": b""})]))
    ended = await asyncio.gather(*calls, return_exceptions=True)
    assert [isinstance(one, StoreError) for one in ended] == [True, True, False, True]


async def test_close_finishes_pending_work(front: GroupCommit, store: MemoryStore) -> None:
    rows = await front.claim(["cart/1", "cart/2"])
    commits = [asyncio.ensure_future(front.commit([change(row)])) for row in rows]
    await asyncio.sleep(0)
    await front.close()
    assert await asyncio.gather(*commits) == [[True], [True]]


def test_nobody_waits_forever_if_all_other_tasks_are_cancelled(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        store = MemoryStore()
        store.data.delay_s = 60
        claim = asyncio.ensure_future(GroupCommit(store, "shop.db").claim(["cart/1"]))
        await store.busy.wait()
        for task in asyncio.all_tasks() - {claim, asyncio.current_task()}:
            task.cancel()
        with pytest.raises(StoreError, match="the event loop is shutting down"):
            await claim

    with caplog.at_level(logging.WARNING):
        asyncio.run(main())
    assert caplog.records == []


async def test_waiting_requests_share_one_failed_attempt_to_open(front, store):
    async def hang():
        attempts.append(await asyncio.sleep(0))
        await asyncio.Event().wait()

    attempts, store.open = [], hang
    ended = await asyncio.gather(*(front.rows("", "", 1) for _ in range(5)), return_exceptions=True)
    assert ([error.committed for error in ended], len(attempts)) == ([False] * 5, 1)


@pytest.mark.parametrize(("waiting", "expected"), [(2, [1, 3]), (42, [1, 42, 1])])
async def test_batch_waits_for_a_sequel_only_if_it_has_few_items(tmp_path, waiting, expected):
    def deletions(name, count):
        return [Transaction([Write(f"{name}/{number}", None, None)]) for number in range(count)]

    async def transact(transactions):
        if not batches:
            front.submit(deletions("state", waiting))
        batches.append(len(transactions))
        return await commit(transactions)

    front = open_store(f"sqlite:{tmp_path}/shop.db")
    batches, commit, front.engine.transact = [], front.engine.transact, transact
    await front.submit(deletions("step", 1), has_sequel=True)
    await front.submit(deletions("sequel", 1))
    await front.close()
    assert batches == expected
