"""The parts of jobs travel between the previous release and this code, in both directions."""

import asyncio

import pytest

from tests.support.clusters import within
from tests.unit.runtime.durable.speakers import Speaker, Speech, shown, submit

pytestmark = [pytest.mark.integration, pytest.mark.slow]

TOKENS, STREAMS = 8, 3
EXPECTED = [list(range(TOKENS))] * STREAMS


async def test_reader_of_the_previous_release_follows_our_jobs(start_runtime, start_member, previous, tmp_path):
    await start_runtime(Speaker, state=f"sqlite:///{tmp_path}/state.db")
    reader = await start_member("speaker", previous)
    assert await reader.ask("read", tokens=TOKENS, streams=STREAMS) == EXPECTED


async def test_our_reader_follows_jobs_of_the_previous_release(start_runtime, start_member, previous, tmp_path):
    reader = await start_runtime()
    await start_member("speaker", previous, state=f"sqlite:///{tmp_path}/state.db")
    await within(reader.wait_for_agents("speaker"))
    jobs = await submit(reader, Speech(TOKENS), STREAMS)
    assert await within(asyncio.gather(*(shown(job.parts()) for job in jobs))) == EXPECTED
