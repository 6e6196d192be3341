"""What the monitor derives from two polls of the same processes."""

from __future__ import annotations

import math
from typing import Any

import pytest

from tests.unit.cli.builders import a_peer, a_runtime
from zmqagents.admin.monitor import ClusterMonitor, ClusterSummary
from zmqagents.errors import CallTimeoutError
from zmqagents.runtime.telemetry.stats import Backlog, Queue, Run, Runs, Stats, StatsRow, Waiting


def stats_of(now_s: float, answered: int, failed: int = 0, *, process: str = "field-1", **more: Any) -> Stats:
    """A process that has handled so many calls of type browser, each in 2 ms."""
    rows = [
        StatsRow("browser", "Fetch", "call", "planner", count=answered, histogram_us={2_000: answered}),
        StatsRow("browser", "Fetch", "call", "planner", "TimeoutError", count=failed, histogram_us={2_000: failed}),
    ]
    return Stats(process, process, now_ms=int(now_s * 1_000), handled=rows, agents={"browser": 2}, **more)


class Cluster:
    """Processes that tell what a test wants."""

    def __init__(self, *names: str) -> None:
        self.runtime = a_runtime()
        self.runtime.peers.return_value = [
            a_peer(node_id=name, instance_id=name, agent_types=("browser",), guest=name == "guest") for name in names
        ]
        self.monitor = ClusterMonitor(self.runtime)

    async def poll(self, *reported: Stats | Exception) -> ClusterSummary:
        self.runtime.stats.side_effect = reported
        return await self.monitor.poll()


async def test_rates_are_computed_between_two_polls() -> None:
    cluster = Cluster("field-1")
    await cluster.poll(stats_of(10.0, answered=1_000, failed=100))
    summary = await cluster.poll(stats_of(12.0, answered=1_080, failed=120))
    [browser] = summary.types
    assert (browser.traffic.per_s, browser.traffic.failed_per_s) == (50.0, 10.0)
    assert (browser.traffic.handled, browser.traffic.failed) == (1_200, 120)
    assert 0.002 <= browser.traffic.median_s <= 0.005


async def test_type_is_the_sum_of_its_processes() -> None:
    cluster = Cluster("field-1", "field-2")
    waiting = [Waiting("browser", "room", 7)]
    summary = await cluster.poll(stats_of(1.0, 5), stats_of(1.0, 6, process="field-2", waiting=waiting))
    [browser] = summary.types
    assert (browser.agents, browser.processes, browser.traffic.handled, browser.traffic.waiting) == (4, 2, 11, 7)


async def test_unresponsive_process_is_shown_as_blocked_without_activity() -> None:
    cluster = Cluster("field-1")
    await cluster.poll(stats_of(1.0, 5))
    await cluster.poll(stats_of(2.0, 9))
    summary = await cluster.poll(CallTimeoutError("late"))
    assert [(one.state, one.traffic.handled, one.traffic.per_s) for one in summary.processes] == [("blocked", 9, 0.0)]


async def test_guests_are_left_out() -> None:
    summary = await Cluster("guest").poll()
    assert summary.processes == []


async def test_slow_and_failed_calls_are_remembered_for_a_minute() -> None:
    cluster = Cluster("field-1")
    ended = [
        Run("browser/1", "Fetch", "call", began_ms=1_000, taken_s=3.0, number=1),
        Run("browser/2", "Fetch", "call", began_ms=1_000, taken_s=0.001, error="KeyError: 'a'", number=2),
        Run("browser/3", "Fetch", "call", began_ms=1_000, taken_s=0.001, number=3),
    ]
    first = await cluster.poll(stats_of(5.0, 5, runs=Runs(3, ended, [], 0)))
    assert [call.run.agent for call in first.calls] == ["browser/2", "browser/1"]
    assert cluster.runtime.stats.call_args.kwargs["runs_behind"] == 0
    later = await cluster.poll(stats_of(70.0, 5, runs=Runs(3, [], [], 0)))
    assert later.calls == []
    assert cluster.runtime.stats.call_args.kwargs["runs_behind"] == 3


async def test_failed_calls_are_not_hidden_behind_slow_ones() -> None:
    ended = [Run(f"browser/{number}", "Fetch", "call", 1_000, taken_s=3.0, number=number) for number in range(1, 900)]
    ended.insert(0, Run("browser/x", "Fetch", "call", 1_000, taken_s=0.001, error="KeyError: 'a'", number=900))
    summary = await Cluster("field-1").poll(stats_of(5.0, 5, runs=Runs(900, ended, [], 0)))
    assert "browser/x" in [call.run.agent for call in summary.calls[:2]]


def called(error: str, count: int, to: str = "browser") -> StatsRow:
    return StatsRow(to, "Fetch", "call", "planner", error, count=count)


async def test_undeliverable_calls_are_failures_of_their_type() -> None:
    cluster = Cluster("field-1")
    waiting = [Waiting("nobody", "host", 7)]
    await cluster.poll(stats_of(1.0, 5))
    summary = await cluster.poll(stats_of(2.0, 5, called=[called("AgentNotFound", 3, "nobody")], waiting=waiting))
    [nobody] = [one for one in summary.types if one.type == "nobody"]
    assert (nobody.agents, nobody.traffic.waiting, nobody.traffic.failed) == (0, 7, 3)
    assert (nobody.traffic.per_s, nobody.traffic.failed_per_s) == (3.0, 3.0)


async def test_call_that_timed_out_is_one_failure_with_its_handler() -> None:
    reported = stats_of(1.0, 5, called=[called("CallTimeoutError", 4)])
    reported.handled += [called("CallTimeoutError", 3), called("CancelledError", 2)]
    [browser] = (await Cluster("field-1").poll(reported)).types
    assert (browser.traffic.handled, browser.traffic.failed, browser.traffic.cancelled) == (11, 4, 2)


@pytest.mark.parametrize("seconds", [0.0, 1.0])
async def test_first_poll_has_no_rates(seconds: float) -> None:
    summary = await Cluster("field-1").poll(stats_of(seconds, 5))
    assert [one.traffic.per_s for one in summary.processes] == [0.0]
    assert not any(math.isnan(one.cpu) for one in summary.processes)


async def test_concurrency_queues_are_added_up_and_the_shared_job_queue_is_not():
    queue = Queue("browser", depth=10, running=4, limit=4, oldest_s=7.0, histogram_us={3_000_000: 9, 6_000_000: 1})
    stats = stats_of(1.0, 5, queues=[queue], backlogs=[Backlog("browser", 30, 12.0)])
    summary = await Cluster("field-1", "field-2").poll(stats, stats)
    [shown] = summary.queues
    assert (shown.depth, shown.limit, shown.oldest_s, shown.median_wait_s, shown.p99_wait_s) == (20, 8, 7, 3, 6)
    assert (shown.jobs, shown.oldest_job_s, summary.types[0].traffic.waiting) == (30, 12, 20)


async def test_percentiles_and_failure_ratio_cover_half_a_minute():
    cluster = Cluster("field-1")
    summaries = [
        await cluster.poll(stats_of(now_s, count, count)) for now_s, count in [(0, 0), (1, 5), (20, 5), (40, 5)]
    ]
    assert [summary.types[0].traffic.p99_s for summary in summaries] == [0, 0.002, 0.002, 0]
    assert [summary.types[0].failure_ratio for summary in summaries] == [0, 0.5, 0.5, 0]


async def test_call_that_took_minutes_is_listed_after_its_end():
    run = Run("browser/1", "Fetch", "call", began_ms=0, taken_s=120.0, number=1)
    summary = await Cluster("field-1").poll(stats_of(121.0, 1, runs=Runs(1, [run], [], 0)))
    assert [call.run for call in summary.calls] == [run]


async def test_hosts_of_a_type_count_also_without_an_active_agent():
    summary = await Cluster("field-1", "field-2", "field-3").poll(stats_of(1.0, 5), *[Stats("idle", "2")] * 2)
    assert [(one.type, one.processes) for one in summary.types] == [("browser", 3)]
