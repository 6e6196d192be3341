import pytest

from tests.twins.records import MemoryRecordStore, RecordData

pytest.register_assert_rewrite("tests.integration.functions.stories")


@pytest.fixture
async def runtime(cluster):
    return await cluster.host(state=MemoryRecordStore(RecordData()), drain_timeout_s=0.1)
