"""The event loop on which the tests of ``wired`` run."""

from __future__ import annotations

import asyncio
import time

import pytest

from tests.twins.clock import VirtualLoop, block_loop, run_in_virtual_time, wall_s
from zmqagents._platform import environment
from zmqagents.state import open_store

DAY_S = 86_400

pytestmark = pytest.mark.usefixtures("wired")


async def test_sleep_moves_every_clock_alike():
    def clocks_s():
        return [asyncio.get_running_loop().time(), wall_s(), environment.current.uptime_us() / 1e6]

    expected_s = [one + DAY_S for one in clocks_s()]
    await asyncio.sleep(DAY_S)
    assert clocks_s() == pytest.approx(expected_s, abs=0.001)


async def test_timer_fires_beside_a_task_that_never_waits():
    timer = asyncio.ensure_future(asyncio.sleep(0.01))
    while not timer.done():  # noqa: ASYNC110 - what is tested
        await asyncio.sleep(0)


async def test_timer_is_overdue_after_the_loop_was_blocked():
    fired_s, loop = [], asyncio.get_running_loop()
    started_s = loop.time()
    loop.call_later(1, lambda: fired_s.append(loop.time() - started_s))
    block_loop(5)
    await asyncio.sleep(0.001)
    assert fired_s == pytest.approx([5], abs=0.001)


async def test_call_in_an_executor_takes_no_time():
    await asyncio.wait_for(asyncio.to_thread(time.sleep, 0.05), 0.01)


async def test_sqlite_store_takes_no_time_and_follows_the_clock(tmp_path):
    await asyncio.sleep(DAY_S)
    store = open_store(f"sqlite://{tmp_path}/state.db")
    try:
        await asyncio.wait_for(store.open(), 0.001)
        assert store.now_ms() / 1e3 == pytest.approx(wall_s(), abs=0.002)
    finally:
        await store.close()


@pytest.mark.real_clock
async def test_marker_selects_the_real_clock():
    assert not isinstance(asyncio.get_running_loop(), VirtualLoop)


@pytest.mark.real_clock
async def test_closed_loop_restores_the_environment():
    before = environment.current
    await asyncio.to_thread(run_in_virtual_time, asyncio.sleep(DAY_S))
    assert environment.current is before
