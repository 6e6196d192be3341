"""How the suspects of a crash are restarted."""

import asyncio
import math

import pytest

from zmqagents.runtime.dispatch import ordering
from zmqagents.runtime.dispatch.ordering import Quarantine


async def rounds_of(count, crashes, max_group=math.inf):
    """The sizes of the groups in which so many suspects run."""
    suspects, sizes = Quarantine(), []
    waiting = {asyncio.ensure_future(suspects.enter(crashes, max_group=max_group, pauses=False)) for _ in range(count)}
    while waiting:
        admitted, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        sizes.append(len(admitted))
        assert {one.result().group_size for one in admitted} == {len(admitted) if crashes > 1 else 0}
        for one in admitted:
            one.result().leave()
    return sizes


async def test_suspects_of_one_crash_restart_in_groups_that_double():
    assert await rounds_of(100, crashes=1) == [1, 2, 4, 8, 16, 32, 37]


async def test_suspects_of_two_crashes_run_alone():
    assert await rounds_of(5, crashes=2) == [1] * 5


@pytest.mark.parametrize(("max_group", "sizes"), [(math.inf, [1, 9]), (4, [1, 4, 4, 1]), (1, [1] * 10)])
async def test_suspects_run_in_groups_when_running_alone_takes_too_long(monkeypatch, max_group, sizes):
    monkeypatch.setattr(ordering, "ONE_BY_ONE_S", 0)
    assert await rounds_of(10, crashes=2, max_group=max_group) == sizes


async def test_cancelled_suspect_holds_up_nobody():
    suspects = Quarantine()
    first = await suspects.enter(2, pauses=False)
    cancelled, last = (asyncio.ensure_future(suspects.enter(2, pauses=False)) for _ in range(2))
    await asyncio.wait([cancelled], timeout=0.01)
    first.leave()
    cancelled.cancel()
    assert (await last).group_size == 1
