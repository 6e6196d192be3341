"""Release 0.3.0 stores jobs without indexing them."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.messages import Text

pytestmark = [pytest.mark.integration, pytest.mark.slow]

AGENT = AgentId("counted", "1")


class Counted(RoutedAgent):
    def __init__(self):
        super().__init__("Like the agent of reporting_each")

    @rpc
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        pass


async def test_listing_has_the_jobs_that_were_stored_during_a_rollback(cluster, launch, package_0_3_0, tmp_path):
    url, submitted = f"sqlite://{tmp_path}/shop.db", []

    async def submit_and_list():
        await caller.wait_for_agents("counted", 1)
        jobs = await asyncio.gather(*(caller.submit(Text("later"), AGENT, in_s=3_600) for _ in range(120)))
        submitted.extend(job.id for job in jobs)
        assert [job.id async for job in caller.jobs(AGENT)] == submitted[::-1]

    caller = await cluster.host()
    new = await cluster.host(Counted, state=url)
    await submit_and_list()
    await new.stop()
    place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
    old = await launch("reporting_each", source=package_0_3_0, state=url, **place)
    await submit_and_list()
    await old.end()
    await cluster.host(Counted, state=url)
    await submit_and_list()
    await submit_and_list()
