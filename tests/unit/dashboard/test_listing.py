"""Listings of a whole store: that their pages add up to it, and what a page costs."""

import random
from bisect import bisect_right
from collections import defaultdict

import pytest
from msgspec.structs import replace

from tests.support import phases
from tests.support.sampling import reduced
from zmqagents import User
from zmqagents.http import user_key
from zmqagents.runtime.context import add_user
from zmqagents.runtime.durable.core import transitions as t
from zmqagents.runtime.durable.core.message import DAY_MS, Body, DurableMessage, JobReference, Kind, Wait, encode
from zmqagents.runtime.durable.store.storage import record_of, versioned
from zmqagents.runtime.inspection import listing, queue_order
from zmqagents.runtime.inspection.reports import ListRequest
from zmqagents.runtime.schema import backlog_of, markers_of
from zmqagents.state import open_store
from zmqagents.state.records import MAX_NUMBER, StoredRecord, Transaction, Write

NOW_MS = 1_800_000_000_000


class CountingStore:
    """Records in memory, without rows."""

    has_records = True

    def __init__(self, records):
        self.queries = self.returned = 0
        self._by_key = sorted(records)
        self._queues = defaultdict(list)
        for record in sorted(records, key=lambda one: (one.due_ms, one.key)):
            self._queues[record.queue].append(record)

    def now_ms(self):
        return NOW_MS

    async def rows(self, prefix, after, limit):
        return []

    async def list_records(self, prefix, after, limit):
        start = bisect_right(self._by_key, max(prefix, after), key=lambda one: one.key)
        return self._counted([one for one in self._by_key[start : start + limit] if one.key.startswith(prefix)])

    async def queued_records(self, queue, after, limit):
        start = bisect_right(self._queues[queue], after, key=lambda one: (one.due_ms, one.key))
        return self._counted(self._queues[queue][start : start + limit])

    async def get_records(self, keys):
        return [self._by_key[bisect_right(self._by_key, key, key=lambda one: one.key) - 1] for key in keys]

    def _counted(self, records):
        self.queries += 1
        self.returned += len(records)
        return records


def job(job_id, agent="shop/1", at_ms=NOW_MS, **more):
    return DurableMessage(Kind.JOB, agent, job_id, "Order", 1_000 * at_ms, at_ms, **more)


def failed(job_id, agent="shop/1", at_ms=NOW_MS):
    return replace(phases.succeeded(job(job_id, agent, at_ms), at_ms), state="failed", error="KeyError: 1")


def records_of(messages):
    return [record_of(versioned(message)) for message in messages]


async def pages(store, request):
    found = [await listing.list_page(store, request)]
    while found[-1].next is not None:
        found.append(await listing.list_page(store, replace(request, after=found[-1].next)))
    return found


async def ids(store, subject="runs", **more):
    return [one.id for page in await pages(store, ListRequest(subject, **more)) for one in page.messages]


@pytest.mark.parametrize("seed", range(30))
async def test_queue_is_read_backwards_whatever_its_gaps_and_ties(seed, monkeypatch):
    monkeypatch.setattr(queue_order, "PAGE", 4)
    draw = random.Random(seed)
    times = []
    for _ in range(draw.randrange(8)):
        start_ms, spread_ms = draw.choice([0, NOW_MS, draw.randrange(NOW_MS)]), draw.choice([1, 3, 1_000, DAY_MS])
        times += (start_ms + draw.randrange(spread_ms) for _ in range(draw.randrange(30)))
    records = [StoredRecord(f"k{number}", 1, "q", due_ms, b"") for number, due_ms in enumerate(times)]
    store = CountingStore(records)
    expected = sorted(records, key=lambda one: (-one.due_ms, one.key))
    assert [one async for one in queue_order.backwards(store, "q", (MAX_NUMBER, ""))] == expected
    for index, last in list(enumerate(expected))[::7]:
        assert [one async for one in queue_order.backwards(store, "q", (last.due_ms, last.key))] == expected[
            index + 1 :
        ]


def finished_with(retentions_ms, seed):
    """A job per retention, latest first. Each has finished at some time within its retention."""
    draw = random.Random(seed)
    times = [(NOW_MS - draw.randrange(retention_ms), retention_ms) for retention_ms in retentions_ms]
    jobs = [phases.succeeded(job(str(number), retention_ms=ms), at_ms) for number, (at_ms, ms) in enumerate(times)]
    return sorted(jobs, key=lambda one: (-one.changed_ms, one.key))


@pytest.mark.slow
@pytest.mark.parametrize(
    "retentions_ms",
    [
        pytest.param([60_000 * minutes for minutes in range(1, 900)], id="few jobs, each with its own"),
        pytest.param([DAY_MS] * 5_000 + [365 * DAY_MS], id="one lasts longer"),
        pytest.param([DAY_MS] * 5_000 + [3_600_000] * 30, id="some expire sooner"),
        pytest.param([60_000, 3_600_000, DAY_MS, 7 * DAY_MS, 30 * DAY_MS] * 1_500, id="five are common"),
    ],
)
@pytest.mark.parametrize("limit", [50, 500])
async def test_finished_runs_are_listed_by_time_whatever_their_retention(retentions_ms, limit):
    jobs = finished_with(retentions_ms, seed=limit)
    assert await ids(CountingStore(records_of(jobs)), state="succeeded", limit=limit) == [one.id for one in jobs]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(reduced(5, to=2)))
async def test_each_run_is_listed_once_when_a_long_queue_has_more_retentions_than_lanes(seed):
    draw = random.Random(seed)
    jobs = finished_with([draw.choice([DAY_MS, draw.randrange(1, 30 * DAY_MS)]) for _ in range(3_000)], seed)
    listed = await ids(CountingStore(records_of(jobs)), state="succeeded", limit=draw.choice([37, 500]))
    assert sorted(listed) == sorted(one.id for one in jobs)


async def test_pages_add_up_to_each_list(engine_url, monkeypatch):
    store = open_store(engine_url)
    await store.open()
    past_ms, later_ms = store.now_ms() - 60_000, store.now_ms() + DAY_MS
    parent = JobReference("message/parent", 1)
    messages = [
        phases.started(job("running", at_ms=past_ms), 0),
        job("queued", "shop-eu/1", past_ms),
        job("delayed", at_ms=later_ms),
        phases.suspended(job("waiting", at_ms=past_ms), Wait("signal", "go", past_ms), past_ms),
        phases.after(job("blocked", at_ms=past_ms), t.NoCapableHost(None, later_ms), now_ms=past_ms),
        phases.succeeded(job("done", retention_ms=90 * DAY_MS), past_ms + 1),
        phases.succeeded(job("child", "other/1", parent=parent), past_ms + 2),
        phases.after(job("dead"), t.GivenUp("its payload can't be read"), now_ms=past_ms + 3),
        failed("failed", "shop/2", past_ms + 4),
        phases.after(job("cancelled"), t.CancelRequested(), now_ms=past_ms + 5),
        phases.after(job("cleaning", has_steps=True), t.CancelRequested(), now_ms=past_ms + 6),
        replace(job("hourly", at_ms=later_ms), kind=Kind.REMINDER, every_ms=3_600_000),
        phases.after(replace(job("lost"), kind=Kind.EVENT), t.GivenUp("no handler"), now_ms=past_ms + 7),
    ]
    records = records_of(messages)
    for key in "ab":
        records += (
            one._replace(queue=backlog_of(f"shop/{key}")) for one in records_of([job(key, f"shop/{key}", past_ms)])
        )
        records.append(StoredRecord(backlog_of(f"shop/{key}"), 1, markers_of("shop"), past_ms, b""))
    try:
        await store.transact([Transaction([Write(one.key, None, one)]) for one in records])
        for limit in (1, 50):
            finished = ["cancelled", "failed", "dead", "child", "done"]
            assert await ids(store, state="finished", limit=limit) == [*finished, "cleaning"]
            assert sorted(await ids(store, state="queued", limit=limit)) == ["a", "b", "blocked", "delayed", "queued"]
            assert len(set(await ids(store, limit=limit))) == len(await ids(store, limit=limit)) == 13
            assert await ids(store, "dead", limit=limit) == ["lost", "dead"]
            assert sorted(await ids(store, state="failed", agent="shop/", limit=limit)) == ["dead", "failed"]
        assert [await ids(store, state=state) for state in ("running", "waiting")] == [["running"], ["waiting"]]
        assert await ids(store, text="keyerror") == ["failed"]
        assert await ids(store, "schedules") == ["hourly"]
        summary = await listing.summarize(store)
        assert (summary.failed.count, summary.dead.count, sorted(summary.due_since)) == (1, 2, ["shop", "shop-eu"])

        monkeypatch.setattr(listing, "BUDGET", 3)
        monkeypatch.setattr(listing, "QUERY_COST", 1)
        assert sorted(await ids(store, state="queued", agent="shop/1")) == ["blocked", "delayed"]
        assert await ids(store, state="failed", agent="shop/") == ["failed", "dead"]
        assert len(await ids(store)) == 13
    finally:
        await store.close()


@pytest.fixture(scope="module")
def large_store():
    """100,000 finished jobs within a day, of which only the oldest has failed, and a job that waits behind 10,000."""
    messages = [
        phases.succeeded(job(str(number), f"shop/{number % 1_000}"), NOW_MS - 800 * number) for number in range(100_000)
    ]
    messages += (job(f"q{number}", f"shop/{number}", NOW_MS - 1) for number in range(10_000))
    messages += [
        failed("old", "shop/ann", NOW_MS - DAY_MS),
        phases.suspended(job("w"), Wait("signal", "go", 0), NOW_MS),
    ]
    return CountingStore(records_of(messages))


@pytest.mark.parametrize("state", ["", "failed", "waiting", "running", "finished"])
@pytest.mark.parametrize("agent", ["", "shop/"])
async def test_page_of_a_large_store_has_a_bounded_cost(large_store, state, agent):
    large_store.queries = large_store.returned = 0
    page = await listing.list_page(large_store, ListRequest("runs", state, agent))
    assert page.next is not None
    assert large_store.returned < 4 * listing.BUDGET
    assert large_store.queries < 150


async def test_first_page_of_a_large_store_has_what_is_latest_waiting_or_of_one_agent(large_store):
    async def first(**more):
        return [one.id for one in (await listing.list_page(large_store, ListRequest("runs", **more))).messages]

    assert await first(state="finished", limit=3) == ["0", "1", "2"]
    assert await first(state="waiting") == ["w"]
    assert await first(state="failed", agent="shop/ann") == ["old"]


@pytest.mark.slow
async def test_rare_match_is_reached_through_empty_pages(large_store):
    *empty, last = await pages(large_store, ListRequest("runs", "failed"))
    assert {page.count for page in empty} == {0}
    assert sum(page.scanned for page in empty) + last.scanned == 100_001
    assert [one.id for one in last.messages] == ["old"]


def job_for(user, job_id, agent, at_ms=NOW_MS):
    body = encode(Body(("Order", "application/json", b"{}"), trace=add_user(None, User(user))))
    return replace(failed(job_id, agent, at_ms), body=body)


async def test_user_is_found_on_the_first_page_behind_the_runs_of_others():
    others = [job_for(str(number), "m", f"support/{user_key(str(number), 'c')}") for number in range(3_000)]
    own = job_for("ann", "old", f"support/{user_key('ann', 'c')}", NOW_MS - 60_000)
    page = await listing.list_page(CountingStore(records_of([*others, own])), ListRequest("runs", "failed", user="ann"))
    assert [(one.id, one.user) for one in page.messages] == [("old", "ann")]


@pytest.mark.parametrize("budget", [12, 2_000], ids=["too many to sort", "few"])
@pytest.mark.parametrize("agent", ["", "shop/"])
async def test_pages_of_a_user_have_each_of_her_runs_once(budget, agent, monkeypatch):
    monkeypatch.setattr(listing, "BUDGET", budget)
    jobs = {
        user: [
            job_for(user, f"{user} {name} {number}", f"{name}/{key}", NOW_MS - number)
            for name in ("shop", "support")
            for number, key in enumerate([*(user_key(user, key) for key in "1234567"), "shared", "shared"])
        ]
        for user in ("ann", "anna")
    }
    store = CountingStore(records_of([*jobs["ann"], *jobs["anna"], failed("nobody's", "shop/shared")]))
    expected = [one.id for one in jobs["ann"] if one.agent.startswith(agent)]
    assert sorted(await ids(store, user="ann", agent=agent, limit=1)) == expected
