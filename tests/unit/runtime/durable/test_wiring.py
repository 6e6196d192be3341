"""The operations that a process serves, given its store."""

from __future__ import annotations

import pytest

from tests.support.internals import lifecycle_of
from tests.twins.records import MemoryRecordStore
from tests.twins.store import MemoryStore
from zmqagents.protocol.wire.frames import Operation

NEED_RECORDS = {Operation.STORE_EVENT, Operation.ABSENT_SUBSCRIBERS, Operation.STORE_TIME, Operation.IS_ANNOUNCED}


@pytest.mark.parametrize(
    ("create_store", "unserved"),
    [(MemoryRecordStore, set()), (MemoryStore, NEED_RECORDS), (None, {*NEED_RECORDS, Operation.CHECK_STORE})],
    ids=["records", "rows", "none"],
)
async def test_every_operation_gets_a_response_unless_peers_know_not_to_ask(wired, data, create_store, unserved):
    host = await wired.host(state=create_store and create_store(data))
    served = set(lifecycle_of(host).running.operations.services)
    # An agent's arrival bypasses the operations, and only a store on a server has sessions.
    assert set(Operation) - served == {Operation.ADOPT, Operation.CHECK_SESSION, *unserved}
