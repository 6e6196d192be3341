"""``per_cluster=1`` holds among real processes of this code, also beside one of the previous release."""

import asyncio

import pytest
from autogen_core import AgentId

from tests.support.clusters import eventually, node_of, within
from tests.support.processes import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def hosts_of_pages(caller, count):
    """Print at all hosts at once, and return their process ids."""
    await eventually(lambda: len(node_of(caller).directory.hosts("printer")) == count)
    calls = (caller.send_message(page, AgentId("printer", str(page))) for page in range(80))
    return set(await within(asyncio.gather(*calls)))


async def test_one_handler_runs_at_a_time_through_an_upgrade_and_a_crash(
    start_runtime, start_member, previous, tmp_path
):
    caller = await start_runtime()
    old = await start_member("printer", previous, device=str(tmp_path / "old"))  # it keeps a slot of its own
    new = [await start_member("printer", ROOT, device=str(tmp_path / "new")) for _ in range(3)]
    assert await hosts_of_pages(caller, 4) == {host.pid for host in (old, *new)}
    await old.tell("stop")
    assert await hosts_of_pages(caller, 3) == {host.pid for host in new}
    new[0].kill()  # the lessor
    assert await hosts_of_pages(caller, 2) == {host.pid for host in new[1:]}
