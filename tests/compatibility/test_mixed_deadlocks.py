"""Deadlocks end when their waits go through processes of the previous release and of this code."""

import asyncio

import pytest

from tests.support.clusters import within
from tests.support.knots import Barrier, Knot, follow
from zmqagents.runtime.limits.limiter import DeadlockDetector

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ROUTES = {
    "lock of the new": (["call new/1", "call old/1", "job new/1"], "deadlock"),
    "lock of the old": (["call old/1", "call new/1", "job old/1"], "deadlock"),
    "slot of the new": (["call new/1", "call old/1", "job new/2"], "arrived"),
    "slot of the old": (["call old/1", "call new/1", "job old/2"], "arrived"),
}


@pytest.fixture
async def new(start_runtime, start_member, previous, tmp_path):
    state = f"sqlite:///{tmp_path}/state.db"
    runtime = await start_runtime(state=state)
    await Knot.register(runtime, "new", Knot)
    await start_member("knot", previous, state=state)
    await within(runtime.wait_for_agents("old"))
    return runtime


async def test_deadlocks_through_both_releases_end(new, monkeypatch):
    for name, (stops, outcome) in ROUTES.items():
        assert await within(follow(new, stops)) == outcome, name

    # Each process now holds the slot that the other needs. The old one has to see that in the new one's report.
    monkeypatch.setattr(DeadlockDetector, "_resolve", lambda *_: None)
    routes = ["call new/1", "call barrier/1", "call old/2"], ["call old/1", "call barrier/1", "call new/2"]
    await Barrier.register(new, "barrier", Barrier)
    assert await within(asyncio.gather(*(follow(new, stops) for stops in routes))) == ["arrived"] * 2
