"""A stopped job is replayed when a worker's code may match, and costs nothing until then."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import AgentId

from tests.support.clusters import eventually, joined_peers, within
from tests.unit.runtime.durable.steps.scripts import ACTOR, SOLOIST, Actor, Soloist, calls, paid, reach, script
from zmqagents import placement, step, wait_for_signal
from zmqagents.runtime.durable import housekeeping
from zmqagents.runtime.durable.core.message import Kind
from zmqagents.runtime.durable.scheduler import reader, stopped
from zmqagents.runtime.durable.store.storage import message_of
from zmqagents.runtime.schema import key_of

Shop = placement("least_loaded")(type("Shop", (Actor,), {}))
SHOP = AgentId("shop", "1")

prices = {}
"""The price in the code of a runtime, or under None in that of all others. The default is 10."""


@pytest.fixture(autouse=True)
def _scan_often(monkeypatch):
    prices.clear()
    monkeypatch.setattr(housekeeping, "UPKEEP_S", 0.02)
    monkeypatch.setattr(housekeeping, "SETTLE_S", 0.01)
    monkeypatch.setattr(reader, "RESCAN_S", 0.05)
    monkeypatch.setattr(stopped, "RESCAN_S", 0.05)
    monkeypatch.setattr(stopped, "PAUSE_S", 0.01)


@script
async def priced_order(agent):
    await step("quote", str, prices.get(agent.runtime, prices.get(None, 10)))
    await wait_for_signal("go")
    return await step("pay", paid, "pay", "paid")


@script
async def other_work(agent):
    return "done"


async def until_stopped(job):
    while (await job.status()).difference is None:  # noqa: ASYNC110 - as a user would
        await asyncio.sleep(0.005)


async def stopped_on(hosts, agents):
    """A job for each agent, which has begun with the price 10, and has stopped since all these hosts have 11."""
    await eventually(lambda: all(joined_peers(host) == len(hosts) - 1 for host in hosts))
    await scans(10)  # the follow-up scans of the hosts' start
    jobs = [await hosts[0].submit(priced_order, agent) for agent in agents]
    for job in jobs:
        await reach(job, "waiting")
    prices.update(dict.fromkeys(hosts, 11))
    for job in jobs:
        await job.signal("go")
        await within(until_stopped(job))
    return jobs


async def scans(count):
    """Let the hosts' upkeep run about so often."""
    await asyncio.sleep(count * housekeeping.UPKEEP_S)


def stored(data, job):
    return message_of(data.records[key_of(str(job.agent), Kind.JOB, job.id)])


@pytest.mark.parametrize("agent", [ACTOR, SHOP])
async def test_restart_with_matching_code_continues_it(start_host, agent):
    host = await start_host(Actor, Shop)
    [job] = await stopped_on([host], [agent])
    await host.stop()

    host = await start_host(Actor, Shop)
    assert await within(host.job(agent, job.id).result()) == "'paid'"


async def test_restart_with_the_same_code_replays_it_once_and_keeps_the_time_of_its_stop(start_host, data):
    host = await start_host(Actor)
    [job] = await stopped_on([host], [ACTOR])
    before = stored(data, job)
    prices[None] = 11
    await host.stop()

    await start_host(Actor)
    await eventually(lambda: stored(data, job).starts > before.starts and stored(data, job).is_stopped)
    await scans(10)
    assert (stored(data, job).starts, stored(data, job).difference) == (before.starts + 1, before.difference)


async def test_one_matching_host_among_others_continues_the_jobs_of_stateless_agents(start_host):
    hosts = [await start_host(Shop) for _ in range(3)]
    jobs = await stopped_on(hosts, [AgentId("shop", str(key)) for key in range(8)])

    await start_host(Shop)
    assert await within(asyncio.gather(*(job.result() for job in jobs))) == ["'paid'"] * 8
    assert calls["pay"] == 8


async def test_resume_replays_it_on_a_host_that_has_refused_it(start_host):
    hosts = [await start_host(Shop) for _ in range(2)]
    [job] = await stopped_on(hosts, [SHOP])
    await eventually(lambda: calls[priced_order] == 3)
    await within(until_stopped(job))
    prices.clear()

    assert await job.resume()
    assert await within(job.result()) == "'paid'"


@pytest.mark.parametrize("agent", [ACTOR, SHOP])
async def test_it_is_left_alone_while_its_types_hosts_stay_the_same(start_host, data, agent):
    host = await start_host(Actor, Shop, event_retention_s=0.01)
    [job] = await stopped_on([host], [agent])
    before = stored(data, job)

    newcomer = await start_host(Soloist)
    await (await newcomer.submit(other_work, agent)).result()
    await newcomer.stop()
    await scans(10)
    assert stored(data, job) == before


async def test_many_of_them_delay_no_job_after_a_restart(start_host, monkeypatch):
    host = await start_host(Soloist)
    await stopped_on([host], [SOLOIST] * 6)
    prices[None] = 11
    await host.stop()
    calls.clear()
    monkeypatch.setattr(stopped, "BATCH", 2)
    monkeypatch.setattr(stopped, "PAUSE_S", 3_600)

    host = await start_host(Soloist)
    await eventually(lambda: calls[priced_order] == 2)
    assert await within((await host.submit(other_work, SOLOIST)).result()) == "'done'"
    assert calls[priced_order] == 2
