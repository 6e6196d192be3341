"""The pytest plugin's store, and the time that it skips."""

from __future__ import annotations

import asyncio
from datetime import datetime, timedelta

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import within
from zmqagents import Retry, durable_sleep, step, wait_for_job, wait_for_signal

pytestmark = pytest.mark.integration
pytest_plugins = ["zmqagents.testing"]

CLERK = AgentId("clerk", "1")
DAY_S = 86_400
SLOW_RETRY = Retry(attempts=3, backoff_s=3_600, max_backoff_s=3_600)

calls = []


def flaky():
    calls.append("try")
    if len(calls) < 3:
        raise ConnectionError
    return "done"


class Clerk(RoutedAgent):
    def __init__(self):
        super().__init__("Waits")

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        return await getattr(self, message)(ctx)

    async def approval(self, ctx):
        try:
            return await wait_for_signal("approval", timeout_s=2 * DAY_S)
        except TimeoutError:
            return "expired"

    async def naps(self, ctx):
        for day in range(3):
            await durable_sleep("nap", DAY_S)
            await step("note", calls.append, day)
        return "rested"

    async def parent(self, ctx):
        return await wait_for_job(await self.runtime.submit("approval", AgentId("clerk", "2"), job_id="child"))

    async def unsuspended_parent(self, ctx):
        return await (await self.runtime.submit("approval", AgentId("clerk", "2"), job_id="child")).result()

    async def retried_step(self, ctx):
        return await step.options(retry=SLOW_RETRY)("flaky", flaky)

    async def nested_step(self, ctx):
        return await step("outer", self.retried_step, ctx)

    async def retried_job(self, ctx):
        return flaky()

    async def report(self, ctx):
        calls.append(datetime.fromisoformat(ctx.message_id.split()[-1]))
        return ""

    async def hang(self, ctx):
        await asyncio.Event().wait()


async def started(runtime):
    await Clerk.register(runtime, "clerk", Clerk)
    await runtime.start()
    return runtime


@pytest.fixture
async def runtime(agent_runtime):
    calls.clear()
    return await started(agent_runtime)


async def test_wait_ends_only_when_its_time_is_skipped(runtime, agent_cluster):
    job = await runtime.submit("approval", CLERK)
    await agent_cluster.advance(timedelta(hours=47))
    assert (await job.status()).state == "waiting"
    await agent_cluster.advance(timedelta(hours=1))
    assert (await job.status()).state == "succeeded"
    assert await job.result() == "expired"


async def test_waits_follow_each_other_and_the_outcome_stays(runtime, agent_cluster):
    job = await runtime.submit("naps", CLERK)
    await agent_cluster.advance(2 * DAY_S)
    assert calls == [0, 1]
    await agent_cluster.advance(30 * DAY_S)
    await runtime._lifecycle.running.durable.records.sweeper._purge(int(agent_cluster.now().timestamp() * 1_000))
    assert await job.result() == "rested"


@pytest.mark.parametrize(
    ("message", "result"),
    [
        ("parent", "expired"),
        ("unsuspended_parent", "expired"),
        ("retried_step", "done"),
        ("nested_step", "done"),
        ("retried_job", "done"),
    ],
)
async def test_children_and_retries_are_skipped(runtime, agent_cluster, message, result):
    job = await runtime.submit(message, CLERK, retry=SLOW_RETRY if message == "retried_job" else None)
    await agent_cluster.advance(60)
    assert (await job.status()).state != "succeeded"
    await agent_cluster.advance(3 * DAY_S)
    assert (await job.status()).state == "succeeded"
    assert await job.result() == result


async def test_cron_reminder_occurs_each_night_on_several_hosts(runtime, agent_cluster):
    await started(agent_cluster.runtime(state=agent_cluster.store))
    await runtime.wait_for_agents("clerk", 2)
    await runtime.remind(CLERK, "report", cron="0 2 * * *", name="nightly")
    [first] = await runtime.reminders(CLERK)
    await agent_cluster.advance(timedelta(days=3))
    assert calls == [first.due + timedelta(days=days) for days in range(3)]


async def test_occurrences_missed_without_a_host_are_one_delivery_also_if_declared_again(runtime, agent_cluster):
    await runtime.remind(CLERK, "report", cron="0 2 * * *", name="nightly")
    [first] = await runtime.reminders(CLERK)
    await runtime.stop()
    await agent_cluster.advance(timedelta(days=3))
    restarted = await started(agent_cluster.runtime(state=agent_cluster.store))
    await restarted.remind(CLERK, "report", cron="0 2 * * *", name="nightly")
    await agent_cluster.advance(0)
    assert calls == [first.due]
    assert [one.due for one in await restarted.reminders(CLERK)] == [first.due + timedelta(days=3)]


async def test_handler_that_never_ends_is_named(agent_cluster):
    runtime = await started(agent_cluster.runtime(state=agent_cluster.store, drain_timeout_s=0.1))
    await runtime.submit("hang", CLERK, job_id="stuck")
    with pytest.raises(TimeoutError, match="job 'stuck'"):
        await within(agent_cluster.advance(DAY_S, timeout_s=0.1))


async def test_time_is_not_skipped_without_a_store(agent_cluster):
    await started(agent_cluster.runtime())
    with pytest.raises(RuntimeError, match="agent_runtime"):
        await agent_cluster.advance(1)
