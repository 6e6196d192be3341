"""A timeout counts the store's silence, and not this process's own delays."""

from __future__ import annotations

import asyncio
from contextlib import contextmanager

import pytest

from tests.twins.clock import block_loop, run_in_virtual_time
from tests.twins.store import MemoryData, MemoryStore
from zmqagents.errors import StoreError
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.server import UnavailableError, within


@contextmanager
def starved(iteration_s):
    """Make each iteration of the loop take this long."""

    async def hog():
        while True:
            block_loop(iteration_s)
            await asyncio.sleep(0)

    task = asyncio.ensure_future(hog())
    try:
        yield
    finally:
        task.cancel()


async def round_trips(count):
    for _ in range(count):
        await asyncio.sleep(0.001)
    return "response"


class Distant(MemoryStore):
    async def open(self):
        await round_trips(20)
        return await super().open()


class Silent(MemoryStore):
    async def open(self):
        await asyncio.Event().wait()


def test_starved_loop_gets_its_response():
    async def main():
        with starved(3):
            assert await within(2, round_trips(20)) == "response"
            assert await GroupCommit(Distant(MemoryData()), "shop").claim(["cart/1"])

    run_in_virtual_time(main())


def test_starved_loop_still_notices_silence():
    async def main():
        with starved(3):
            with pytest.raises(UnavailableError, match="no response within 2 s"):
                await within(2, asyncio.Event().wait())
            with pytest.raises(StoreError, match="no response within 10 s"):
                await GroupCommit(Silent(MemoryData()), "shop").claim(["cart/1"])

    run_in_virtual_time(main())


def test_idle_loop_waits_for_just_the_timeout():
    async def main():
        assert await within(2, asyncio.sleep(1.99, "response")) == "response"
        with pytest.raises(UnavailableError):
            await within(2, asyncio.sleep(2.01))

    run_in_virtual_time(main())
