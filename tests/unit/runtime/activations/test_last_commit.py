"""What a stopping process logs if its last write of states fails."""

import pytest

from tests.support.agents import agent
from tests.support.clusters import instance_of
from tests.support.internals import registry_of
from tests.support.messages import Number
from tests.unit.runtime.durable.test_state_pages import Album
from zmqagents.errors import StoreError

pytestmark = pytest.mark.real_clock


@pytest.mark.parametrize(
    ("total", "committed", "level", "text"),
    [
        (1, None, "WARNING", "the states of 1 agents are committed, but may still be in chunks"),
        (2, None, "ERROR", "the last changes of 1 agents may not have been written"),
        (2, False, "ERROR", "the last changes of 1 agents were not written"),
    ],
)
async def test_log_says_whether_changes_are_lost(wired, tmp_path, caplog, *, total, committed, level, text):
    host = await wired.host(Album, state=f"sqlite:{tmp_path}/albums.db")
    await host.send_message(Number(1), agent("album"))
    instance_of(host, "album/default").total = total
    store = registry_of(host).catalog.states.store
    submit = store.submit

    def failing_for_states(transactions, **options):
        if any(transaction.changes for transaction in transactions):
            raise StoreError("no response in time", committed=committed)
        return submit(transactions, **options)

    store.submit = failing_for_states
    await host.stop()
    [record] = [record for record in caplog.records if " of 1 agents " in record.message]
    assert record.levelname == level
    assert record.message.startswith(text)
