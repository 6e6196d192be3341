"""Release 0.13.0 serves a job that has recorded calls or has stopped, but leaves its replay to this code."""

import asyncio
from functools import partial

import pytest

from tests.compatibility import transfers
from tests.compatibility.claims import until_waiting
from tests.support.clusters import eventually, within
from tests.support.effort import soak
from tests.support.processes import ROOT
from zmqagents.runtime.durable.core.bars import AWAITS_UPGRADE, SUFFIX

pytestmark = [pytest.mark.integration, pytest.mark.slow]

EFFECTS = {
    "signalled": ["withdraw", "pay"],
    "cancelled": ["withdraw", "refund"],
    "resumed": ["withdraw", "check", "decline", "pay"],
    "retried": ["withdraw", "check", "decline", "pay"],
    "parent": ["withdraw", "pay"],
    "stopped": ["pay"],
}


@pytest.fixture
def log(tmp_path):
    (tmp_path / "log").touch()
    return tmp_path / "log"


@pytest.fixture
def start_host(start_member, log, tmp_path):
    return partial(start_member, "transfer_host", log=str(log), state=f"sqlite://{tmp_path}/state.db")


async def until(job, is_reached):
    while not is_reached(await job.status()):  # noqa: ASYNC110 - as a user would
        await asyncio.sleep(0.02)


def is_refused(status):
    """Whether 0.13.0 has blocked the job, or has failed to store its start."""
    return any(text in (status.last_error or "") for text in (SUFFIX, AWAITS_UPGRADE, "OverflowError"))


@pytest.mark.parametrize("agent_type", ["teller", "catch-all", *soak("stateless")])
async def test_jobs_wait_out_a_rollback(start_runtime, start_host, previous, log, agent_type):
    client = await start_runtime()
    host = await start_host(ROOT)
    jobs = {name: await transfers.submit(client, f"{agent_type}+{name}") for name in EFFECTS}
    child = transfers.job_of(client, f"{agent_type}+parent+child")
    for job in jobs.values():
        await within(until(job, lambda status: status.state in ("waiting", "failed")))
    await host.stop()
    host = await start_host(ROOT, price=11)
    await jobs["stopped"].signal("go")
    await within(until(jobs["stopped"], lambda status: status.difference))
    await host.stop()
    effects = log.read_text()

    # A job that 0.13.0 blocks with a deadline would be a dead letter at once.
    host = await start_host(previous, price=11, event_retention_s=0.001)
    await host.ask("signal", job_id=jobs["signalled"].id, arguments=["go"])
    await host.ask("signal", job_id=jobs["stopped"].id, arguments=["note"])
    await host.ask("signal", job_id=child.id, arguments=["go", "yes"])
    assert await host.ask("cancel", job_id=jobs["cancelled"].id)
    assert await host.ask("resume", job_id=jobs["resumed"].id)
    assert await host.ask("retry", job_id=jobs["retried"].id)
    assert await within(child.result()) == "yes"
    for name, job in jobs.items():
        if (name, agent_type) not in (("stopped", "teller"), ("stopped", "stateless")):  # it isn't even unblocked
            await within(until(job, is_refused))
        assert await host.ask("status", job_id=job.id) == ("cancelled" if name == "cancelled" else "queued")
    await host.stop()
    assert log.read_text() == effects

    await start_host(ROOT)
    await eventually(lambda: {name: transfers.logged(log, job.id) for name, job in jobs.items()} == EFFECTS)
    for name in EFFECTS.keys() - {"cancelled"}:
        assert await within(jobs[name].result()) == "pay"


@pytest.mark.parametrize("agent_type", transfers.TYPES)
async def test_jobs_continue_in_a_rolling_deploy(start_runtime, start_host, previous, log, agent_type):
    client = await start_runtime()
    first = await start_host(ROOT)
    jobs = [await transfers.submit(client, f"{agent_type}+signalled+{number}") for number in range(16)]
    for job in jobs:
        await within(until_waiting(job, "go"))
    # Agents in memory would stay on their host. After its restart, they are spread over both releases.
    await first.stop()
    old, _ = await asyncio.gather(start_host(previous), start_host(ROOT, instance_id="new"))
    await within(client.wait_for_agents(agent_type, count=2))
    await old.ask("hosts", job_id=jobs[0].id, count=2)  # or it would take all the jobs for itself

    for job in jobs:
        await old.ask("signal", job_id=job.id, arguments=["go"])
    for job in jobs:
        await within(until(job, lambda status: status.state == "succeeded" or is_refused(status)))
    assert "succeeded" in [(await job.status()).state for job in jobs]
    await old.stop()

    for job in jobs:
        assert await within(job.result()) == "pay"
        assert ((await job.status()).host, transfers.logged(log, job.id)) == ("new", ["withdraw", "pay"])


async def test_previous_release_reads_a_finished_job(start_runtime, start_host, previous):
    client = await start_runtime()
    host = await start_host(ROOT)
    job = await transfers.submit(client, "teller+streamed")
    await within(job.result())
    await host.stop()

    host = await start_host(previous)
    assert await host.ask("result", job_id=job.id) == "pay"
    assert await host.ask("parts", job_id=job.id) == []  # they were in the memory of its worker
