"""The housekeeper, and the records that its chores renew."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from tests.support.clusters import eventually
from tests.twins.records import MemoryRecordStore
from zmqagents.errors import StoreError
from zmqagents.runtime.durable.hosts.absent_types import RENEWALS, RenewedRecords
from zmqagents.runtime.durable.housekeeping import Chore, Housekeeper
from zmqagents.runtime.schema import SUBSCRIPTIONS, purged_queues
from zmqagents.runtime.tasks import Tasks

NEVER_S = 3_600


@pytest.fixture
def warnings():
    return []


@pytest.fixture
async def housekeeper(warnings):
    tasks = Tasks(lambda: None)
    yield Housekeeper(tasks, warnings.append)
    await tasks.cancel_all()


class Work:
    def __init__(self, *, is_stuck=False, error=None):
        self.runs = 0
        self.error = error
        self.gate = asyncio.Event()
        if not is_stuck:
            self.gate.set()

    async def __call__(self):
        self.runs += 1
        await self.gate.wait()
        if self.error is not None:
            raise self.error


async def let_chores_run(housekeeper):
    """Returns once a chore that was added now has run several times."""
    other = Work()
    housekeeper.add(Chore(f"other {id(other)}", 0.001, other))
    await eventually(lambda: other.runs > 5)


async def test_chore_is_repeated_after_the_store_has_failed(housekeeper, warnings):
    work = Work(error=StoreError("down"))
    housekeeper.add(Chore("purge", 0.001, work))
    await eventually(lambda: work.runs > 2)
    assert set(warnings) == {work.error}


async def test_chore_runs_only_while_the_process_is_responsible(housekeeper):
    work, duty = Work(), asyncio.Event()
    housekeeper.add(Chore("purge", 0.001, work, duty.is_set))
    await let_chores_run(housekeeper)
    assert work.runs == 0
    duty.set()
    await eventually(lambda: work.runs)


async def test_chore_that_is_woken_while_it_runs_runs_again_and_delays_no_other(housekeeper):
    work = Work(is_stuck=True)
    for _ in range(2):
        housekeeper.add(Chore("upkeep", NEVER_S, work))
    await let_chores_run(housekeeper)
    housekeeper.wake("upkeep")
    assert work.runs == 1
    work.gate.set()
    await eventually(lambda: work.runs == 2)


async def test_work_of_one_name_runs_one_at_a_time(housekeeper):
    work = Work(is_stuck=True)
    for _ in range(2):
        housekeeper.run_once("count", work)
    work.gate.set()
    await let_chores_run(housekeeper)
    assert work.runs == 1
    housekeeper.run_once("count", work)
    await eventually(lambda: work.runs == 2)


def test_each_queue_is_purged_by_the_chore_that_does_so_in_the_previous_release():
    by_sweep = {queue.name for queue in purged_queues(by_sweep=True)}
    assert by_sweep == {"finished", "dead", "owned", "notices", "positions"}
    assert {queue.name for queue in purged_queues(by_sweep=False)} == {"receipts", "announced", "decided", "archives"}


async def test_record_is_rewritten_only_when_it_changes_or_its_period_ends(data):
    store, clock = MemoryRecordStore(data), SimpleNamespace(now_ms=lambda: 1_000)
    records = RenewedRecords(SUBSCRIPTIONS, str.encode, clock, retention_ms=RENEWALS * 100)

    async def save(value, **options):
        records.begin_period_if_due()
        await records.write(store, {"book": value}, **options)
        return data.records["subscriptions/book"]

    first = await save("a")
    assert first.due_ms == 1_000 + 100 + RENEWALS * 100
    clock.now_ms = lambda: 1_099
    assert await save("a") == first
    assert (await save("b")).header == b"b"
    assert (await save("c", only_if_absent=True)).header == b"b"
    clock.now_ms = lambda: 1_100
    renewed = await save("a")
    assert (renewed.due_ms, renewed.version == first.version) == (first.due_ms + 100, False)
