"""Each call to a store counts as long as the quickest recent one of its kind."""

import asyncio

from tests.twins.clock import run_in_virtual_time
from tests.twins.store import MemoryData, MemoryStore
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.latency import PERIOD_US

PERIOD_MS = PERIOD_US // 1_000


def counted_ms(*calls):
    """Make calls, given as a function and a duration, and return the latency of each."""

    async def measure():
        data = MemoryData()
        store = GroupCommit(MemoryStore(data), "memory")
        await store.open()
        latencies_ms = []
        for call, duration_ms in calls:
            data.delay_s = duration_ms / 1_000
            before_us = store.latency.total_us
            await call(store)
            latencies_ms.append(round((store.latency.total_us - before_us) / 1_000))
        await store.close()
        return latencies_ms

    return run_in_virtual_time(measure())


def read(store):
    return store.outcomes([("cart/1", "message")])


def write(store):
    return store.claim(["cart/1"])


def idle(_store):
    return asyncio.sleep(600)


def test_slow_call_counts_as_the_quickest_of_its_kind():
    assert counted_ms((write, 30), (read, 10), (write, 90), (read, 90), (write, 20)) == [30, 10, 30, 10, 20]


def test_one_quick_call_is_remembered_for_more_than_a_period_but_not_for_good():
    latencies_ms = counted_ms((write, 1), *[(write, PERIOD_MS // 20)] * 48)
    assert latencies_ms[:32] == [1] * 32
    assert latencies_ms[-1] == PERIOD_MS // 20


def test_calls_that_are_all_slower_than_any_distance_are_not_taken_for_latency():
    assert counted_ms(*[(write, 2_000)] * 8) == [0] * 8


def test_slow_call_after_an_idle_time_is_not_taken_for_latency():
    assert counted_ms((write, 1), (idle, 0), (write, 90)) == [1, 0, 1]


def test_call_that_does_not_reach_the_store_is_ignored():
    assert counted_ms((read, 30), (GroupCommit.open, 30), (read, 30)) == [30, 0, 30]
