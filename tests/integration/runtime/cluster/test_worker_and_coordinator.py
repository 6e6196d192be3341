"""A worker and a coordinator as in AutoGen's documentation, which find each other by mDNS."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.clusters import new_name
from tests.support.processes import DEADLINE_S, Launch

pytestmark = pytest.mark.integration


async def test_two_processes_that_start_at_once_find_each_other(launch: Launch) -> None:
    cluster = new_name()
    worker, coordinator = await asyncio.gather(
        launch("worker", cluster=cluster), launch("coordinator", cluster=cluster, discovery_timeout_s=DEADLINE_S)
    )
    assert (await coordinator.report("answered"))["text"] == "HELLO"
    assert await coordinator.exit_code() == 0
    await worker.stop()
