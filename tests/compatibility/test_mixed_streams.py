"""The parts of jobs travel between a release and this tree, in both directions."""

import asyncio

import pytest

from tests.compatibility.releases import each_release
from tests.support.clusters import within
from tests.unit.runtime.durable.speakers import Speaker, Speech, shown, submit

pytestmark = [pytest.mark.integration, pytest.mark.slow]

TOKENS, STREAMS = 8, 3
EXPECTED = [list(range(TOKENS))] * STREAMS


@pytest.fixture(params=each_release("0.3.0", always_first=False))
def start_old(request, package_of, cluster, launch):
    async def start(**settings):
        place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
        member = await launch("speaker", source=package_of(request.param), **place, **settings)
        await member.report("started")
        return member

    return start


async def test_reader_of_a_release_follows_jobs_of_this_tree(cluster, start_old, tmp_path):
    await cluster.host(Speaker, state=f"sqlite:///{tmp_path}/state.db")
    reader = await start_old()
    assert await reader.ask("read", tokens=TOKENS, streams=STREAMS) == EXPECTED


async def test_reader_of_this_tree_follows_jobs_of_a_release(cluster, start_old, tmp_path):
    reader = await cluster.host()
    await start_old(state=f"sqlite:///{tmp_path}/state.db")
    await within(reader.wait_for_agents("speaker"))
    jobs = await submit(reader, Speech(TOKENS), STREAMS)
    assert await within(asyncio.gather(*(shown(job.parts()) for job in jobs))) == EXPECTED
