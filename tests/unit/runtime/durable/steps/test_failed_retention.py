"""``failed_retention_s`` keeps a failed job, with all that it needs to be resumed."""

from __future__ import annotations

import asyncio

import pytest

from tests.twins.clock import block_loop
from tests.unit.runtime.durable.steps.scripts import (
    ACTOR,
    SOLOIST,
    Actor,
    Soloist,
    calls,
    flaky,
    paid,
    script,
    signalled,
    warnings_of,
)
from zmqagents import ConfigError, JobNotFoundError, RuntimeConfig, step, wait_for_job, wait_for_signal
from zmqagents.runtime.durable.core.life_cycle import apply
from zmqagents.runtime.durable.core.message import DAY_MS, DurableMessage, Kind
from zmqagents.runtime.durable.core.transitions import CancelRequested, GivenUp, Succeeded

DAY_S = 86_400


async def child(agent):
    return "packed"


async def order(agent):
    await step("charge", paid, "charge")
    packing = await agent.runtime.submit(script(child), SOLOIST)
    await wait_for_signal("go")
    await step("ship", flaky, "ship")
    return await wait_for_job(packing)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting_s", "options", "is_kept"),
    [
        (7 * DAY_S, {}, True),
        (7 * DAY_S, {"retention_s": None}, True),
        (2 * DAY_S, {}, False),
        (None, {}, False),
        (7 * DAY_S, {"retention_s": 86_400.0}, False),
    ],
)
async def test_retained_failure_can_be_resumed_three_days_later(wired, start_host, setting_s, options, is_kept):
    host, client = await start_host(Actor, Soloist, failed_retention_s=setting_s), await wired.host()
    job = await signalled(client, order, **options)
    await warnings_of(job)
    await client.stop()
    await host.stop()
    block_loop(3 * DAY_S)
    job = (await start_host(Actor, Soloist)).job(ACTOR, job.id)
    await asyncio.sleep(60)  # of virtual time, in which expired records are purged
    if is_kept:
        await job.resume()
        assert "packed" in await job.result()
        assert calls["charge"] == calls["child"] == 1
    else:
        with pytest.raises(JobNotFoundError):
            await job.resume()


@pytest.mark.parametrize(
    ("event", "setting", "days"),
    [(GivenUp(""), 7, 30), (GivenUp(""), 90, 90), (Succeeded(), 7, 1), (CancelRequested(), 7, 1)],
)
def test_setting_only_ever_extends_the_retention_of_a_failure(event, setting, days):
    job = DurableMessage(Kind.JOB, str(ACTOR), "1", "str", 0, 0, state="running")
    assert apply(job, event, now_ms=0, failed_retention_ms=setting * DAY_MS).message.due_ms == days * DAY_MS


@pytest.mark.parametrize("value", [0, -1, "a week", float("inf")])
def test_invalid_setting_is_refused(value):
    with pytest.raises(ConfigError, match="failed_retention_s"):
        RuntimeConfig(failed_retention_s=value)
