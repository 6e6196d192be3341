"""The jobs of one agent run in order while hosts come and go, or their store fails."""

import asyncio
import signal
from contextlib import aclosing
from unittest.mock import AsyncMock

import pytest
from autogen_core import AgentId

from tests.integration.runtime.durable.ledgers import numbers_of, start_worker
from tests.support.clusters import eventually, joined_peers, node_of, within
from tests.support.internals import limit_scheduler
from tests.support.timeouts import NEVER_S
from tests.unit.runtime.durable.workers import SERIAL, Serial, Work, done_by, gates, started
from zmqagents.errors import StoreError
from zmqagents.runtime.durable.store.storage import MessageStore

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("successors", [1, 2])
async def test_interrupted_job_is_not_overtaken_at_hosts_that_joined_during_the_crash(
    cluster, launch, tmp_path, successors
):
    url, caller = f"sqlite://{tmp_path}/jobs.db", await cluster.host()
    worker = await launch("job_worker", cluster=cluster.name, seeds=cluster.endpoints(), state=url)
    await worker.report("started")
    agents = [AgentId("serial", key) for key in "12"]
    jobs = [await caller.submit(Work(name, gate="elsewhere", parts=1), agent) for name in "abcd" for agent in agents]
    for job in jobs[:2]:
        async with aclosing(job.parts()) as parts:
            await anext(parts)
    gates["elsewhere"].set()
    worker.signal(signal.SIGSTOP)
    nodes = [node_of(await cluster.host(Serial, state=url, join_timeout_s=0.2)) for _ in range(successors)]
    await eventually(lambda: all(one.node_id in other.directory.hosts("serial") for one in nodes for other in nodes))
    worker.signal(signal.SIGKILL)
    await within(asyncio.gather(*(job.result() for job in jobs)))
    assert [await done_by(caller, agent) for agent in agents] == [list("abcd")] * 2


async def test_job_keeps_its_place_if_the_store_fails_at_its_start(cluster, tmp_path, monkeypatch):
    swap, failures = MessageStore.swap, [StoreError("it is down")]

    async def failing_swap(self, old, new):
        if old.id == "b" and failures:
            raise failures.pop()
        return await swap(self, old, new)

    monkeypatch.setattr(MessageStore, "swap", failing_swap)
    runtime = await cluster.host(Serial, state=f"sqlite://{tmp_path}/jobs.db")
    jobs = [await runtime.submit(Work(name, gate="submitted"), SERIAL, job_id=name) for name in "abc"]
    gates["submitted"].set()
    await within(asyncio.gather(*(job.result() for job in jobs)))
    assert await done_by(runtime, SERIAL) == list("abc")
    assert not failures


async def test_new_jobs_do_not_overtake_those_that_a_stopping_host_returns(cluster, launch, tmp_path):
    url, caller, keys = f"sqlite://{tmp_path}/jobs.db", await cluster.host(), "abcdefgh"
    old = await start_worker(cluster, launch, url)
    for key in keys:
        await caller.send_message(0, AgentId("ledger", key))
    await start_worker(cluster, launch, url)
    await caller.wait_for_agents("ledger", 2)
    for number in range(1, 50):
        await asyncio.gather(*(caller.submit(number, AgentId("ledger", key)) for key in keys))
        await asyncio.sleep(0.01)
        if number == 20:
            old.signal(signal.SIGTERM)
    assert [await within(numbers_of(caller, key, 50)) for key in keys] == [list(range(50))] * len(keys)


async def test_job_stored_by_a_former_home_runs_without_a_sweep(cluster, tmp_path, monkeypatch):
    limit_scheduler(monkeypatch, sweep_s=NEVER_S)
    hosts = [await cluster.host(Serial, state=f"sqlite://{tmp_path}/jobs.db") for _ in range(2)]
    caller = await cluster.host()
    await eventually(lambda: all(joined_peers(one) == 2 for one in (*hosts, caller)))
    await within((await caller.submit(Work("first"), SERIAL)).result())
    directory = node_of(caller).directory
    [former] = {node_of(host).node_id for host in hosts} - {directory.home(str(SERIAL))}
    monkeypatch.setattr(directory, "home", lambda _: former)
    assert await within((await caller.submit(Work("job"), SERIAL)).result()) == "JOB"
    await caller.remind(SERIAL, Work("misdirected reminder"))
    await eventually(lambda: "misdirected reminder" in started)


async def test_job_that_waits_for_the_store_does_not_delay_a_stop(cluster, tmp_path, monkeypatch):
    url, swap = f"sqlite://{tmp_path}/jobs.db", AsyncMock(side_effect=StoreError("it is down"))
    with monkeypatch.context() as patch:
        patch.setattr(MessageStore, "swap", swap)
        old = await cluster.host(Serial, state=url, drain_timeout_s=NEVER_S)
        await old.submit(Work("a"), SERIAL, job_id="a")
        await eventually(lambda: swap.called)
        await within(old.stop())
    new = await cluster.host(Serial, state=url)
    assert await within(new.job(SERIAL, "a").result()) == "A"
