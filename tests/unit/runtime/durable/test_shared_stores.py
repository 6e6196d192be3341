"""Two clusters that are live on one store. Those of ``zmqagents.testing`` claim nothing by themselves."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TypeSubscription, rpc

from tests.support.clusters import eventually, within
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.steps.scripts import reach
from zmqagents import ConfigError, StateError, concurrency, step, wait_for_signal
from zmqagents.cli.checks.cluster import ClusterSurvey, check_shared_store
from zmqagents.runtime.durable.core.message import Body, DurableMessage, Kind, encode
from zmqagents.runtime.durable.hosts import heartbeats
from zmqagents.runtime.durable.hosts.ownership import set_owner
from zmqagents.testing import AgentCluster

ran_in = []


class Mailer(RoutedAgent):
    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        if message == "when signalled":
            await wait_for_signal("go")
        ran_in.append(self.metadata["description"])
        return ran_in[-1]


@concurrency(per_agent=1)
class Shop(RoutedAgent):
    def __init__(self, name, may_go):
        super().__init__(name)
        self.may_go = may_go

    async def charge(self):
        ran_in.append(self.metadata["description"])

    @rpc
    async def on_order(self, message: int, ctx: MessageContext) -> str:
        await step("charge", self.charge)
        await self.may_go.wait()
        await self.runtime.remind(self.id, 0, in_s=3_600, name="review")
        return self.metadata["description"]


@pytest.fixture
def clusters():
    return {"production": AgentCluster(), "staging": AgentCluster()}


@pytest.fixture
def claim(data, clusters):
    return lambda name: set_owner(MemoryRecordStore(data), name and clusters[name].name)


@pytest.fixture
async def start(data, clusters, monkeypatch):
    monkeypatch.setattr(heartbeats, "BEAT_S", 0.1)
    monkeypatch.setattr(heartbeats, "SCAN_S", 0.1)
    monkeypatch.setattr(heartbeats, "POLL_S", 0.05)
    ran_in.clear()
    async with clusters["production"], clusters["staging"]:

        async def start(name, agent_type="mailer"):
            runtime = clusters[name].runtime(state=MemoryRecordStore(data))
            await Mailer.register(runtime, agent_type, lambda: Mailer(name))
            await runtime.start()
            return runtime

        yield start


def mailer(number=0):
    return AgentId("mailer", str(number))


async def until_ceded(runtime):
    await eventually(lambda: runtime._lifecycle.running.durable.view.is_store_foreign)


async def test_other_cluster_refuses_to_start_also_while_the_owner_is_down(start, claim, clusters):
    await claim("production")
    await (await start("production")).stop()
    advice = f"claimed by cluster '{clusters['production'].name}'.*a store of its own"
    with pytest.raises(ConfigError, match=advice):
        await start("staging")
    await claim(None)
    assert await within((await (await start("staging")).submit("test", mailer())).result()) == "staging"


async def test_running_cluster_leaves_stored_work_alone_also_while_the_owner_is_down(start, claim, caplog):
    production, staging = await start("production"), await start("staging")
    await claim("production")
    await until_ceded(staging)
    jobs = [await production.submit("invoice", mailer(number), in_s=0.5) for number in range(10)]
    await production.remind(mailer(), "invoice", in_s=0.5)
    await production.stop()
    staging._lifecycle.running.durable.records.scheduler.rescan("mailer")
    await asyncio.sleep(1)
    production = await start("production")
    await eventually(lambda: len(ran_in) == len(jobs) + 1)
    assert set(ran_in) == {"production"}
    assert "has stopped running jobs, reminders and stored events" in caplog.text
    stats = await staging.stats()
    assert list(stats.yields_to) == ["mailer"]
    assert check_shared_store(ClusterSurvey((), (), (stats,))).status.value == "fail"
    assert check_shared_store(ClusterSurvey((), (), (await production.stats(),))).status.value == "ok"


async def test_moved_claim_moves_the_stored_work(start, claim):
    blue, green = await start("production"), await start("staging")
    await claim("production")
    await until_ceded(green)
    await reach(await blue.submit("when signalled", mailer(), job_id="before"), "waiting")
    await claim("staging")
    await green.submit("invoice", mailer(1), job_id="after")
    await until_ceded(blue)
    await green.job(mailer(), "before").signal("go")
    results = [await within(green.job(*job).result()) for job in ((mailer(), "before"), (mailer(1), "after"))]
    assert results == ["staging", "staging"]


async def test_owner_continues_the_jobs_that_were_running_and_in_line_when_it_claimed(data, start, claim, clusters):
    async def start_shop(name):
        runtime = clusters[name].runtime(state=MemoryRecordStore(data))
        await Shop.register(runtime, "shop", lambda: Shop(name, may_go))
        await runtime.start()
        return runtime

    may_go, shop = asyncio.Event(), AgentId("shop", "a")
    blue = await start_shop("staging")
    jobs = [await blue.submit(number, shop) for number in range(3)]
    await eventually(lambda: ran_in)
    await claim("production")
    await until_ceded(blue)
    may_go.set()
    await reach(jobs[0], "queued")
    green = await start_shop("production")
    assert [await within(green.job(shop, job.id).result()) for job in jobs] == ["production"] * 3
    assert ran_in == ["staging", "production", "production"]


async def test_running_cluster_refuses_to_change_stored_work(start, claim):
    production = await start("production")
    job = await production.submit("invoice", mailer(), in_s=3_600, job_id="job")
    await production.remind(mailer(), "invoice", in_s=3_600, name="it")
    staging = await start("staging")
    await claim("production")
    await until_ceded(staging)
    for change in (
        lambda: staging.submit("test", mailer()),
        lambda: staging.remind(mailer(), "test", name="it"),
        lambda: staging.cancel_reminder(mailer(), "it"),
        lambda: staging.job(mailer(), "job").cancel(),
        lambda: staging.job(mailer(), "job").signal("go"),
        lambda: staging.forget(mailer()),
    ):
        with pytest.raises(StateError, match="a store of its own"):
            await within(change())
    assert ((await job.status()).state, len(await production.reminders(mailer()))) == ("queued", 1)
    assert await within(staging.send_message("call", mailer(1))) == "staging"


async def test_housekeeping_of_another_cluster_gives_up_no_stored_event(start, claim, data):
    production = await start("production")
    await production.add_subscription(TypeSubscription("news", "mailer"))
    await eventually(lambda: "subscriptions/mailer" in data.records)
    other = await start("staging", "printer")
    await claim("production")
    await until_ceded(other)
    old_event = DurableMessage(Kind.EVENT, "mailer/0", "old", "str", 0, 0, body=encode(Body(("str", "", b""))))
    production._lifecycle.running.durable.stored.close()  # it is behind with its work
    records = other._lifecycle.running.durable.records
    await records.scheduler.storage.put(old_event)
    await records.upkeep._expire()
    assert (await records.scheduler.storage.get(old_event.key)).is_pending
