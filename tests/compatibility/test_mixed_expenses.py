"""Journals, cron reminders, approvals and users move between processes of the previous release and of this code."""

import asyncio
from functools import partial

import pytest

from tests.compatibility.expenses import STORIES
from tests.support.processes import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.slow]

WITHOUT_A_CRASH = [name for name in STORIES if name != "clean-up"]


@pytest.mark.parametrize("direction", ["upgrade", "rollback"])
async def test_stories_continue_on_a_host_of_the_other_version(
    start_runtime, start_member, previous, tmp_path, direction
):
    """In each half, the client has the version that the host doesn't."""
    sources = (previous, ROOT) if direction == "upgrade" else (ROOT, previous)
    await start_runtime()  # the seed
    start = partial(start_member, "accountant", log=str(tmp_path / "log"))

    for half, (of_host, of_client) in {"begin": sources, "finish": sources[::-1]}.items():
        host, client = await asyncio.gather(start(of_host, state=f"sqlite://{tmp_path}/state.db"), start(of_client))
        for name in WITHOUT_A_CRASH:
            await client.ask(half, story=name)
        await host.stop()
