from __future__ import annotations

import pytest

from tests.unit.runtime.durable.steps.scripts import Actor, Soloist, calls
from zmqagents.runtime.durable.steps import runner


@pytest.fixture(autouse=True)
def _suspend_quickly(monkeypatch):
    calls.clear()
    monkeypatch.setattr(runner, "SUSPEND_AFTER_S", 0.02)
    monkeypatch.setattr(runner, "IDLE_AFTER_S", 0.04)


@pytest.fixture
async def host(start_host):
    return await start_host(Actor, Soloist)
