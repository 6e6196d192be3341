"""Which durable messages run when and where, also while hosts and the store come and go."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import AgentId

from tests.support import phases
from tests.support.clusters import eventually, node_of
from tests.support.internals import lifecycle_of, limit_scheduler
from tests.twins.records import MemoryRecordStore
from tests.twins.store import MemoryStore
from tests.unit.runtime.durable.workers import SERIAL, WORKER, Work, Worker, done_by, gates, started
from zmqagents import JobCancelledError, JobFailedError, Placement
from zmqagents.runtime.dispatch import failures
from zmqagents.runtime.durable.attempt.dispatch_order import RESEND_S
from zmqagents.runtime.durable.core import message
from zmqagents.runtime.durable.core import transitions as t
from zmqagents.runtime.durable.store import storage
from zmqagents.runtime.schema import MESSAGE
from zmqagents.runtime.telemetry.metrics import metrics_of

AGENTS = [AgentId("worker", str(number)) for number in range(16)]


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(storage, "PAGE", 16)
    limit_scheduler(monkeypatch, sweep_s=0.05, page_size=16, max_in_flight=16, max_in_flight_per_agent=4)


async def results(jobs):
    return await asyncio.gather(*(job.result() for job in jobs))


async def test_jobs_wait_for_a_host_and_start_in_order(wired, data, start_host):
    caller = await wired.host(state=MemoryRecordStore(data))
    data.delay_s = 0.0002
    names = [str(number) for number in range(50)]
    jobs = [await caller.submit(Work(name), SERIAL) for name in names]
    await start_host()
    assert await results(jobs) == started == names


async def test_backlog_of_one_agent_does_not_delay_others(host):
    jobs = [await host.submit(Work("slow", gate="g"), WORKER) for _ in range(40)]
    assert await (await host.submit(Work("other"), AGENTS[2])).result() == "OTHER"
    assert started.count("slow") == 4
    gates["g"].set()
    assert await results(jobs) == ["SLOW"] * 40


@pytest.mark.parametrize("kind", ["worker", "serial"])
async def test_parents_that_fill_every_limit_still_get_their_children(host, kind):
    submits = (host.submit(Work("p", child=f"{kind}/child"), AgentId(kind, str(number))) for number in range(40))
    assert await results(await asyncio.gather(*submits)) == ["P"] * 40


async def test_graceful_stop_costs_no_attempt_and_no_effect(host, caller, start_host):
    jobs = [await caller.submit(Work(name, gate="g"), SERIAL) for name in "ab"]
    waiting = asyncio.create_task(results(jobs))
    await eventually(lambda: started)
    await host.stop_when_idle()
    gates["g"].set()
    await start_host()
    assert await waiting == ["A", "B"]
    assert [(await job.status()).attempts for job in jobs] == [1, 1]
    assert await done_by(caller, SERIAL) == ["a", "b"]


async def test_running_jobs_are_not_repeated_when_their_home_changes(caller, start_host):
    jobs = [await caller.submit(Work("a", gate="g"), agent) for agent in AGENTS]
    await eventually(lambda: len(started) == len(AGENTS))
    await start_host()
    await caller.wait_for_agents("worker", 2)
    jobs += [await caller.submit(Work("b"), agent) for agent in AGENTS]
    gates["g"].set()
    await results(jobs)
    assert sorted(started) == sorted("ab" * len(AGENTS))


async def test_jobs_of_a_stateless_type_are_spread_over_its_hosts(start_host):
    hosts = [await start_host(Worker, placements={"worker": Placement("round_robin")}) for _ in range(2)]
    await hosts[0].wait_for_agents("worker", 2)
    await results([await hosts[0].submit(Work("a"), WORKER) for _ in range(8)])
    assert [sum(row.count for row in (await host.stats()).handled) for host in hosts] == [4, 4]


@pytest.mark.parametrize("fault", ["is_away", "lost_answers"])
async def test_job_has_one_effect_when_its_commit_fails(host, data, fault):
    job = await host.submit(Work("a", gate="g"), SERIAL)
    await eventually(lambda: started)
    setattr(data, fault, 1)
    gates["g"].set()
    asyncio.get_running_loop().call_later(0.1, setattr, data, "is_away", 0)
    assert await job.result() == "A"
    assert await done_by(host, SERIAL) == ["a"]


async def test_job_whose_state_can_never_be_saved_becomes_a_dead_letter(start_host, monkeypatch):
    class Broken(Worker):
        async def save_state(self):
            raise OSError("unsavable")

    monkeypatch.setattr(failures, "MAX_LOST_COMMITS", 2)
    job = await (await start_host(Broken)).submit(Work("a"), AgentId("broken", "1"))
    with pytest.raises(JobFailedError, match="unsavable"):
        await job.result()


async def test_backlog_is_measured_and_expired_jobs_are_purged(host, data):
    await host.submit(Work("a", gate="g"), WORKER, retention_s=0.01)
    await eventually(lambda: any(one.oldest_s for one in lifecycle_of(host).running.durable.backlogs()))
    metrics = {metric.name: metric.values for metric in metrics_of(await host.stats())}
    assert metrics["zmqagents.jobs.depth"][(("zmqagents.agent.type", "worker"),)] == 1
    gates["g"].set()
    await eventually(lambda: not [key for key in data.records if key.startswith(MESSAGE.prefix)])


async def test_handler_is_stopped_when_an_operator_cancels_its_job_in_the_store(host, data):
    job = await host.submit(Work("a", gate="g"), SERIAL)
    await eventually(lambda: started)
    records = storage.MessageStore(MemoryRecordStore(data))
    running = await records.get(message.key_of(str(SERIAL), message.Kind.JOB, job.id))
    assert await records.swap_with_notice(
        running, phases.after(running, t.CancelRequested(), now_ms=records.clock.now_ms())
    )
    with pytest.raises(JobCancelledError):
        await job.result()
    await host.send_message(Work("b"), SERIAL)
    assert await done_by(host, SERIAL) == ["b"]


async def test_reminders_in_rows_are_migrated(wired, data, start_host):
    old = await wired.host(Worker, state=MemoryStore(data))
    await old.remind(WORKER, Work("a"), in_s=60, every_s=5, name="later")
    before = await old.reminders(WORKER)
    await old.stop()
    new = await start_host()
    await eventually(lambda: not data.rows)
    assert await new.reminders(WORKER) == before


async def test_reminder_that_is_replaced_while_it_runs_has_both_effects(host):
    await host.remind(WORKER, Work("a", gate="g"), name="it")
    await eventually(lambda: started)
    await host.remind(WORKER, Work("b"), name="it", every_s=0.01)
    gates["g"].set()
    await eventually(lambda: len(started) >= 3)
    assert await host.cancel_reminder(WORKER, "it")
    assert (await done_by(host, WORKER))[:3] == ["a", "b", "b"]


async def test_new_job_does_not_overtake_stored_ones_before_the_change_of_hosts_is_reported(start_host, monkeypatch):
    """The runtime hears of the change at the end of the event loop's iteration, but homes change at once."""
    limit_scheduler(monkeypatch, sweep_s=60)
    old, new = await start_host(drain_timeout_s=0.1), await start_host()
    agents = (AgentId("serial", str(number)) for number in range(64))
    agent = next(one for one in agents if node_of(new).directory.home(str(one)) == node_of(old).node_id)
    await old.submit(Work("first", gate="go"), agent)
    await old.submit(Work("second"), agent)
    await eventually(lambda: started)
    monkeypatch.setattr(lifecycle_of(new).running.durable.stored, "hosts_changed", lambda: None)
    await old.stop()
    gates["go"].set()
    await (await new.submit(Work("third"), agent)).result()
    assert started == ["first", "first", "second", "third"]


async def test_repeated_submission_of_a_finished_job_delays_no_other(host):
    await (await host.submit(Work("done"), SERIAL, job_id="done")).result()
    running = await host.submit(Work("running", gate="go"), SERIAL)
    await host.submit(Work("done"), SERIAL, job_id="done")
    later = await host.submit(Work("later"), SERIAL)
    gates["go"].set()
    await running.result()
    await asyncio.sleep(RESEND_S / 5)
    assert (await later.status()).state == "succeeded"
