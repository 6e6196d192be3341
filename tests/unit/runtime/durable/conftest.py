from __future__ import annotations

import pytest

from tests.twins.records import MemoryRecordStore, RecordData
from tests.unit.runtime.durable import workers


@pytest.fixture(autouse=True)
def _reset_workers():
    workers.started.clear()
    workers.gates.clear()


@pytest.fixture
def data():
    return RecordData()


@pytest.fixture
def start_host(wired, data):
    def start(*classes, **settings):
        return wired.host(*(classes or (workers.Worker, workers.Serial)), state=MemoryRecordStore(data), **settings)

    return start


@pytest.fixture
async def host(start_host):
    return await start_host(drain_timeout_s=0.1)


@pytest.fixture
async def caller(wired, host):
    """Has no store."""
    return await wired.host()
