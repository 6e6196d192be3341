from __future__ import annotations

import pytest

from tests.support.internals import registry_of
from tests.twins.records import RecordData
from tests.unit.runtime.durable.steps.scripts import Actor, Soloist, calls
from zmqagents.runtime.durable.replay import control


@pytest.fixture(autouse=True)
def _suspend_quickly(monkeypatch):
    calls.clear()
    monkeypatch.setattr(control, "SUSPEND_AFTER_S", 0.02)
    monkeypatch.setattr(control, "IDLE_AFTER_S", 0.04)


@pytest.fixture
async def host(start_host):
    return await start_host(Actor, Soloist)


@pytest.fixture
async def kill(wired):
    """Ends a runtime as SIGKILL does, for the store too. Its handlers still run, without effect."""
    stores = []

    def kill(runtime):
        store = registry_of(runtime).store._store
        store.data = RecordData()
        store.data.is_away = True
        stores.append(store)
        wired.kill(runtime)

    yield kill
    for store in stores:  # so that it can stop
        store.data.is_away = False
