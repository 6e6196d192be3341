"""Two clusters that are live on one store."""

from __future__ import annotations

import asyncio
import logging

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TypeSubscription, rpc

from tests.integration.clusters import eventually, within
from tests.twins.records import MemoryRecordStore
from zmqagents import StateError
from zmqagents.cli.checks.cluster import ClusterSurvey, check_shared_store
from zmqagents.runtime.durable.core.message import Body, DurableMessage, Kind, encode
from zmqagents.runtime.durable.hosts import heartbeats, rivals
from zmqagents.runtime.durable.hosts.rivals import GRACE_MS, MEMORY_MS, ClusterClaim, Seniority
from zmqagents.testing import AgentCluster

# -- the decision --------------------------------------------------------------------------------------------------


def claim(one):
    return ClusterClaim(one.cluster, one.since_ms, one.deferrals)


def started(cluster, now_ms, *others, hosted=("mailer",), departed=()):
    one = Seniority(cluster)
    one.update(hosted, list(map(claim, others)), now_ms, map(claim, departed))
    return one


def ceded_at(one, now_ms, *others):
    one.update(list(one.since_ms), list(map(claim, others)), now_ms)
    return one.ceded


def test_later_cluster_cedes_only_the_types_of_the_earlier_one():
    production = started("production", 1, hosted=["mailer", "billing"])
    staging = started("a staging", 2, production, hosted=["mailer", "probe"])
    assert staging.ceded == {"mailer": "production", "billing": "production"}
    assert ceded_at(production, 3, staging) == {"probe": "a staging"}


def test_one_of_two_clusters_that_start_together_cedes():
    one, other = started("a", 1), started("b", 1)
    assert (ceded_at(one, 2, other), ceded_at(other, 2, one)) == ({}, {"mailer": "a"})


def test_rolling_restarts_of_both_clusters_change_nothing():
    production = started("production", 1)
    staging = started("staging", 2, production)
    production = started("production", 3, production, staging)
    staging = started("staging", 4, production, staging)
    assert (ceded_at(production, 5, staging), ceded_at(staging, 5, production)) == ({}, {"mailer": "production"})


def test_later_cluster_takes_over_after_the_grace_period_until_the_earlier_one_returns():
    staging = started("staging", 2, started("production", 1))
    assert ceded_at(staging, 10) == ceded_at(staging, 9 + GRACE_MS) == {"mailer": "production"}
    assert ceded_at(staging, 10 + GRACE_MS) == {}
    production = started("production", 2 * GRACE_MS, staging)
    assert (production.ceded, ceded_at(staging, 2 * GRACE_MS, production)) == ({}, {"mailer": "production"})


def test_restart_of_the_earlier_cluster_just_after_the_later_one_has_stopped_changes_nothing():
    production = started("production", 1)
    staging = started("staging", 2, production)
    production = started("production", 3, departed=[production, staging])
    assert started("staging", 4, production).ceded == {"mailer": "production"}


def test_former_name_of_a_cluster_is_forgotten():
    renamed = started("new", 2, started("old", 1))
    ceded_at(renamed, 10)
    ceded_at(renamed, 10 + MEMORY_MS)
    assert started("old", 20 + MEMORY_MS, renamed).ceded == {"mailer": "new"}


# -- runtimes ------------------------------------------------------------------------------------------------------

ran_in = []


class Mailer(RoutedAgent):
    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        ran_in.append(self.metadata["description"])
        return ran_in[-1]


@pytest.fixture
async def start(data, monkeypatch):
    monkeypatch.setattr(heartbeats, "BEAT_S", 0.1)
    monkeypatch.setattr(heartbeats, "SCAN_S", 0.1)
    monkeypatch.setattr(heartbeats, "POLL_S", 0.05)
    ran_in.clear()
    async with AgentCluster() as production, AgentCluster() as staging:

        async def start(name, agent_type="mailer"):
            cluster = production if name == "production" else staging
            runtime = cluster.runtime(state=MemoryRecordStore(data))
            await Mailer.register(runtime, agent_type, lambda: Mailer(name))
            await runtime.start()
            return runtime

        yield start


def mailer(number=0):
    return AgentId("mailer", str(number))


async def test_later_cluster_leaves_stored_work_alone_and_says_so(start, caplog):
    production = await start("production")
    jobs = [await production.submit("invoice", mailer(number), in_s=0.5) for number in range(10)]
    await production.remind(mailer(), "invoice", in_s=0.5)
    await production.stop()
    production = await start("production")
    with caplog.at_level(logging.WARNING):
        staging = await start("staging")
    await eventually(lambda: len(ran_in) == len(jobs) + 1)
    assert set(ran_in) == {"production"}
    assert "has hosted 'mailer' first" in caplog.text
    stats = await staging.stats()
    assert list(stats.yields_to) == ["mailer"]
    assert check_shared_store(ClusterSurvey((), (), (stats,))).status.value == "fail"
    assert not (await production.stats()).yields_to


async def test_later_cluster_refuses_to_change_stored_work(start):
    production = await start("production")
    job = await production.submit("invoice", mailer(), in_s=3_600, job_id="job")
    await production.remind(mailer(), "invoice", in_s=3_600, name="it")
    staging = await start("staging")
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


async def test_restart_of_the_earlier_cluster_gives_the_later_one_nothing(start):
    production = await start("production")
    staging = await start("staging")
    await production.submit("invoice", mailer(), in_s=0.3, job_id="job")
    await production.stop()
    submission = asyncio.ensure_future(staging.submit("test", mailer()))
    seniority = staging._lifecycle.running.durable.liveness._seniority
    await eventually(lambda: seniority.is_in_grace("mailer"))
    production = await start("production")
    assert await within(production.job(mailer(), "job").result()) == "production"
    with pytest.raises(StateError, match="a store of its own"):
        await within(submission)


async def test_cluster_that_starts_while_the_earlier_one_restarts_gives_the_work_back(start, data):
    await (await start("production")).stop()
    staging = await start("staging")
    assert await within((await staging.submit("as after a renaming", mailer())).result()) == "staging"
    await eventually(lambda: any(b"deferrals" in one.header for one in data.heartbeats.values()))
    production = await start("production")
    await eventually(lambda: staging._lifecycle.running.durable.liveness.yields_to)
    assert await within((await production.submit("invoice", mailer(1))).result()) == "production"


async def test_renamed_cluster_takes_over_when_the_old_one_has_stopped(start, monkeypatch):
    monkeypatch.setattr(rivals, "GRACE_MS", 300)
    old = await start("production")
    new = await start("renamed")
    await old.submit("invoice", mailer(), in_s=0.5, job_id="job")
    await old.stop()
    later = await within(new.submit("invoice", mailer()))
    assert await within(later.result()) == await within(new.job(mailer(), "job").result()) == "renamed"


async def test_clusters_with_different_types_share_a_store(start):
    production = await start("production")
    other = await start("other", "printer")
    jobs = [await production.submit("a", mailer()), await other.submit("b", AgentId("printer", "0"))]
    assert [await within(job.result()) for job in jobs] == ["production", "other"]
    assert not (await other.stats()).yields_to


async def test_housekeeping_of_another_cluster_gives_up_no_stored_event(start, data):
    production = await start("production")
    await production.add_subscription(TypeSubscription("news", "mailer"))
    await eventually(lambda: "subscriptions/mailer" in data.records)
    other = await start("other", "printer")
    old_event = DurableMessage(Kind.EVENT, "mailer/0", "old", "str", 0, 0, body=encode(Body(("str", "", b""))))
    production._lifecycle.running.durable.stored.close()  # it is behind with its work
    records = other._lifecycle.running.durable.records
    await records.scheduler.storage.put(old_event)
    await records.upkeep._expire()
    assert (await records.scheduler.storage.get(old_event.key)).is_pending
