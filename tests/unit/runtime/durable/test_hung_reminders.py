"""A periodic reminder that holds up its schedule is logged."""

import asyncio

import pytest

from tests.support.mistakes import HUNG_REMINDER, messages_named
from tests.unit.runtime.durable.workers import WORKER, Work, gates, started


@pytest.mark.parametrize("schedule", [{"every_s": 1}, {"every_s": 60}, {"cron": "* * * * *"}], ids=str)
async def test_hung_occurrence_gets_one_warning(host, caplog, schedule):
    await host.remind(WORKER, Work("poll", gate="never"), name="prices", **schedule)
    await asyncio.sleep(130)
    [warning] = caplog.messages
    assert "prices" in warning
    assert messages_named(caplog, HUNG_REMINDER) == [warning]
    assert "skips its occurrences until it ends: `zmqagents inspect worker/1`" in warning


@pytest.mark.parametrize(("every_s", "duration_s"), [(10, 25), (60, 50), (None, 50)])
async def test_occurrence_that_is_short_or_skips_nothing_gets_none(host, caplog, every_s, duration_s):
    await host.remind(WORKER, Work("poll", gate="site"), every_s=every_s)
    await asyncio.sleep(duration_s)
    assert started == ["poll"]
    gates["site"].set()
    await asyncio.sleep(20)
    assert caplog.messages == []
