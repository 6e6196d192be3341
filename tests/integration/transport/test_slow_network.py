"""A large message over a slow network arrives eventually, and small ones overtake it."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.agents import Echo, agent
from tests.support.clusters import Cluster, within
from tests.support.lines import new_line
from tests.support.messages import Text
from tests.support.ports import free_port

pytestmark = pytest.mark.integration

BYTES_PER_S = 2_000_000
SIZE = 6_000_000  # three seconds on the line: far longer than the timeout of ZMTP heartbeats


async def test_slow_transfer_completes_and_lets_small_messages_pass(cluster: Cluster) -> None:
    async with new_line(BYTES_PER_S) as line:
        line.target = free_port()
        await cluster.host(Echo, port=line.target, advertise=f"127.0.0.1:{line.port}")
        caller = await cluster.host()
        large = asyncio.ensure_future(caller.send_message(Text("x" * SIZE), agent("echo")))
        passed = 0
        while not large.done():
            await within(caller.send_message(Text("small"), agent("echo")))
            passed += 1
        answer = await within(large)
    assert len(answer.content) == SIZE
    assert passed >= 10
