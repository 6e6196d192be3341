"""A host whose handlers keep failing rests, and then passes its work on."""

import asyncio
import random
from collections import Counter

import pytest
from autogen_core import AgentId

from tests.unit.runtime.limits.lab import MODEL, both_methods, now_s, queue, run
from zmqagents import Concurrency, Retry
from zmqagents.runtime.limits.health import BROKEN_AFTER, MAX_BROKEN_AFTER, Health


def warnings_in(caplog):
    return [text for text in caplog.messages if "passes their work on" in text]


async def hosts(lab, names, takes_s=0.1):
    """Start a host for each name, and return a caller."""
    for name in names:
        await lab.host(name, takes_s)
    return await lab.caller(len(names))


async def eight_at_a_time(caller, count, method="call"):
    """Return the results or errors of that many messages."""
    slots = asyncio.Semaphore(8)

    async def send(number):
        async with slots:
            return await run(caller, str(number), method)

    return await asyncio.gather(*map(send, range(count)), return_exceptions=True)


# -- the rule ------------------------------------------------------------------------------------------------------


@pytest.fixture
def rested():
    return asyncio.Event()


@pytest.fixture
async def health(wired, rested):
    return Health("model", rested.set)


def fail(health, times):
    for _ in range(times):
        health.count(OSError("no GPU"))


async def rest_s(health, rested):
    began_s = now_s()
    if health.is_resting:
        rested.clear()
        await rested.wait()
    return now_s() - began_s


async def test_each_failure_after_a_rest_begins_a_longer_one(health, rested):
    rests_s = []
    for _ in range(8):
        fail(health, 1)
        rests_s.append(await rest_s(health, rested))
    assert rests_s == pytest.approx([0, 0, 0.1, 0.5, 2, 8, 30, 30], abs=0.02)


async def test_handlers_that_fail_together_begin_one_rest(health, rested):
    fail(health, 50)
    assert await rest_s(health, rested) == pytest.approx(0.1, abs=0.02)
    assert not health.seems_broken  # so the next message is a probe


async def test_success_ends_the_rest_and_the_series(health):
    fail(health, 20)
    health.count(None)
    fail(health, 2)
    assert not health.is_resting


@pytest.mark.parametrize(("series", "threshold"), [([], BROKEN_AFTER), ([3, 1], 20), ([100], MAX_BROKEN_AFTER)])
async def test_failures_that_a_success_has_ended_raise_the_threshold(health, series, threshold):
    for length in series:
        fail(health, length)
        health.count(None)
    fail(health, threshold - 1)
    assert not health.seems_broken
    fail(health, 1)
    assert health.seems_broken


async def test_each_series_warns_once(health, caplog):
    for _ in range(2):
        fail(health, MAX_BROKEN_AFTER)
        health.warn_of_passing_on()
        health.warn_of_passing_on()
        health.count(None)
    assert len(warnings_in(caplog)) == 2


# -- a broken host -------------------------------------------------------------------------------------------------


@pytest.mark.slow
@both_methods
async def test_one_broken_host_of_four_fails_few_messages_and_warns_once(lab, method, caplog):
    lab.broken.add("d")
    results = await eight_at_a_time(await hosts(lab, "abcd"), 200, method)
    assert sum(isinstance(result, Exception) for result in results) == len(lab.ran_at("d")) <= 12
    assert sorted(int(message) for _, message in lab.runs) == list(range(200))
    [warning] = warnings_in(caplog)
    assert "'model'" in warning
    assert warning.endswith("OSError: no GPU")


async def test_retries_of_jobs_leave_a_broken_host(lab):
    lab.broken.add("b")
    caller = await hosts(lab, "ab")
    jobs = [await caller.submit(str(number), MODEL, retry=Retry(attempts=6)) for number in range(40)]
    assert [await job.result() for job in jobs] == ["a"] * 40
    assert len(lab.ran_at("b")) <= 14


async def test_broken_host_passes_on_its_own_calls(lab):
    lab.broken.add("b")
    await lab.host("a", 0.1)
    broken = await lab.host("b", 0.1)
    await broken.wait_for_agents("model", 2)
    assert (await eight_at_a_time(broken, 60)).count("a") >= 48


async def test_repaired_host_takes_its_share_again(lab):
    lab.broken.add("b")
    caller = await hosts(lab, "ab")
    await eight_at_a_time(caller, 200)
    lab.broken.clear()
    await asyncio.sleep(30)
    assert 18 <= (await eight_at_a_time(caller, 40)).count("b") <= 22


@pytest.mark.parametrize("names", ["a", "abc"])
async def test_each_call_runs_once_if_every_host_is_broken(lab, names, caplog):
    lab.broken.update(names)
    results = await eight_at_a_time(await hosts(lab, names), 100)
    assert set(map(str, results)) == {"no GPU"}
    assert sorted(int(message) for _, message in lab.runs) == list(range(100))
    assert len(warnings_in(caplog)) == (len(names) if names != "a" else 0)


async def test_broken_host_with_max_queued_keeps_its_calls(lab, caplog):
    lab.limits = Concurrency(per_process=1, max_queued=8)
    lab.broken.add("b")
    await eight_at_a_time(await hosts(lab, "ab"), 60)
    assert len(lab.ran_at("b")) > 20
    assert not warnings_in(caplog)


# -- healthy hosts -------------------------------------------------------------------------------------------------


async def test_three_invalid_messages_do_not_idle_a_host(lab):
    caller, _ = await lab.stuck()
    results = await queue(caller, ["invalid"] * 3 + ["valid"] * 20)
    await lab.host("fast", 0.1)
    assert (await results)[3:] == ["fast"] * 20


async def test_jobs_that_sleep_are_no_failures(lab, caplog):
    await (await queue(await hosts(lab, "ab"), [f"nap{number}" for number in range(40)], "job"))
    assert not warnings_in(caplog)


@pytest.mark.parametrize("seed", range(3))
async def test_handlers_that_often_raise_keep_throughput_and_fairness(lab, seed):
    caller = await hosts(lab, "abc")
    began_s = now_s()
    messages = random.Random(seed).sample(["valid", "invalid"] * 150, 300)
    batch, overtaken = await queue(caller, messages), []
    for _ in range(10):
        before = len(lab.runs)
        await run(caller, "valid", "call", AgentId("model", "small tenant"))
        overtaken.append(len(lab.runs) - before)
    await batch
    # Routing is random, so these bounds leave a margin.
    assert now_s() - began_s < 1.25 * 160 * 0.1 / 3
    assert max(Counter(host for host, message in lab.runs if message == "valid").values()) <= 66
    assert max(overtaken) <= 45


async def test_queue_of_a_broken_host_does_not_overtake_other_tenants(lab):
    lab.broken.add("b")
    caller = await hosts(lab, "ab")
    await queue(caller, "x" * 200)
    await asyncio.sleep(1)
    began_s = now_s()
    await (await queue(caller, "y", "call", AgentId("model", "small tenant")))
    assert "y" in lab.ran_at("a")
    assert now_s() - began_s < 0.6
