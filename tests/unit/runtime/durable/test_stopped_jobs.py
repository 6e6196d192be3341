"""What callers and operators see of a job that has stopped because its replay differs."""

from __future__ import annotations

import pytest

from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, calls, paid, script
from zmqagents import JobBlockedError, step
from zmqagents.runtime.api.current_job import settle_difference
from zmqagents.runtime.durable.jobs import server


@pytest.fixture
async def host(start_host, monkeypatch):
    calls.clear()
    monkeypatch.setattr(server, "STOPPED_GRACE_MS", 300)
    return await start_host(Actor)


async def differing(agent):
    await step("quote", paid, "quote")
    return await settle_difference("step 'quote' has other arguments")


async def test_result_raises_until_the_job_is_resumed(host, caller):
    await host.submit(script(differing), ACTOR, job_id="j")
    job = caller.job(ACTOR, "j")
    for timeout_s in (None, 0):
        with pytest.raises(JobBlockedError, match=r"'quote' has other.*changed=\"keep\""):
            await job.result(timeout_s)
    with pytest.raises(JobBlockedError):
        await anext(job.parts())
    assert "'quote'" in (await job.status()).difference
    assert await job.resume(changed="run")
    assert await job.result() == "'run'"
