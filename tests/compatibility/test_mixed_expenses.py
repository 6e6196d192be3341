"""Journals, cron reminders, approvals and users move between processes of a release and of this tree."""

import asyncio

import pytest

from tests.compatibility.expenses import STORIES
from tests.compatibility.releases import each_release
from tests.support.processes import ROOT
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow]

WITHOUT_A_CRASH = [name for name in STORIES if name != "clean-up"]


@pytest.mark.parametrize("direction", ["upgrade", "rollback"])
@pytest.mark.parametrize("release", each_release("0.4.0", always_first=False))
async def test_stories_continue_on_a_host_of_the_other_version(
    cluster, launch, package_of, tmp_path, *, release, direction
):
    """In each half, the client has the version that the host doesn't."""
    versions = (release, __version__) if direction == "upgrade" else (__version__, release)
    await cluster.host()  # the seed

    async def start(version, **settings):
        place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
        source = ROOT if version == __version__ else package_of(version)
        member = await launch("accountant", source=source, log=str(tmp_path / "log"), **place, **settings)
        assert (await member.report("started"))["version"] == version
        return member

    for half, (of_host, of_client) in {"begin": versions, "finish": versions[::-1]}.items():
        host, client = await asyncio.gather(start(of_host, state=f"sqlite://{tmp_path}/state.db"), start(of_client))
        for name in WITHOUT_A_CRASH:
            await client.ask(half, story=name)
        await host.stop()
