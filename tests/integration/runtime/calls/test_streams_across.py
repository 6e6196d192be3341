"""Streamed responses from another process: a slow reader, many concurrent streams, and a killed host."""

from __future__ import annotations

import asyncio
import time

import pytest
from autogen_core import AgentId

from tests.support.agents import agent
from tests.support.clusters import Cluster, endpoint_of, within
from tests.support.messages import Number, Text
from tests.support.processes import Launch, Program
from tests.support.timeouts import DEADLINE_S
from zmqagents import PeerLost, ZmqAgentRuntime

pytestmark = pytest.mark.integration

PAUSE_S = 4.0
MOST_AHEAD = 128
STREAMS = 1_000
PARTS = 100  # of each of them


async def join(cluster: Cluster, launch: Launch, hosts: int = 1) -> tuple[ZmqAgentRuntime, list[Program]]:
    """This process and so many tellers."""
    caller = await cluster.host()
    seeds = [endpoint_of(caller)]
    tellers = [await launch("teller", cluster=cluster.name, discovery="none", seeds=seeds) for _ in range(hosts)]
    await asyncio.gather(*(teller.report("started", DEADLINE_S) for teller in tellers))
    await caller.wait_for_agents("teller", hosts)
    return caller, tellers


async def test_reader_that_sleeps_keeps_the_handler_from_running_ahead(cluster: Cluster, launch: Launch) -> None:
    caller, _ = await join(cluster, launch)
    async with caller.stream(Number(1_000), agent("teller")) as parts:
        await anext(parts)
        await asyncio.sleep(PAUSE_S)
        woken_ns = time.monotonic_ns()
        early = [part.value async for part in parts if part.value < woken_ns]
    assert len(early) <= MOST_AHEAD


async def test_many_streams_are_fair_to_each_other_and_to_calls(cluster: Cluster, launch: Launch) -> None:
    caller, _ = await join(cluster, launch)
    got = [0] * STREAMS
    when_a_tenth_has_ended: list[int] = []

    async def read(number: int) -> None:
        async with caller.stream(Number(PARTS), AgentId("teller", str(number))) as parts:
            async for _ in parts:
                got[number] += 1
        if not when_a_tenth_has_ended and got.count(PARTS) >= STREAMS // 10:
            when_a_tenth_has_ended.extend(got)

    readers = asyncio.gather(*map(read, range(STREAMS)))
    calls = 0
    while not readers.done():
        await within(caller.send_message(Number(0), agent("teller")))
        calls += 1
    await readers
    assert got == [PARTS] * STREAMS
    assert min(when_a_tenth_has_ended) > PARTS // 4
    assert calls > 20


async def test_host_that_is_killed_half_way_ends_the_stream(cluster: Cluster, launch: Launch) -> None:
    caller, [teller] = await join(cluster, launch)
    async with caller.stream(Text("begin"), agent("teller")) as parts:
        await anext(parts)
        teller.kill()
        with pytest.raises(PeerLost):
            await within(anext(parts))


@pytest.mark.parametrize(("text", "is_repeated"), [("", True), ("begin", False)])
async def test_idempotent_call_is_retried_until_its_first_part(
    cluster: Cluster, launch: Launch, text: str, *, is_repeated: bool
) -> None:
    caller, tellers = await join(cluster, launch, hosts=2)
    async with caller.stream(Text(text), agent("teller")) as parts:
        reading = asyncio.create_task(anext(parts))
        first, second = [asyncio.create_task(teller.report("asked")) for teller in tellers]
        [done], [other] = await asyncio.wait([first, second], return_when=asyncio.FIRST_COMPLETED)
        if not is_repeated:
            await within(reading)
            reading = asyncio.create_task(anext(parts))
        tellers[[first, second].index(done)].kill()
        if is_repeated:
            await other
        else:
            with pytest.raises(PeerLost):
                await within(reading)
        reading.cancel()
        other.cancel()
