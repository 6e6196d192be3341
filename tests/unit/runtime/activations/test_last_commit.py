"""What a stopping process writes of its states, and what it logs if that fails."""

from unittest import mock

import pytest

from tests.support.agents import agent
from tests.support.clusters import instance_of
from tests.support.internals import registry_of
from tests.support.messages import Number
from tests.unit.runtime.durable.test_state_pages import Album
from zmqagents.errors import StoreError

pytestmark = pytest.mark.real_clock


async def test_stop_does_not_write_a_large_state_that_is_unchanged(wired, tmp_path):
    host = await wired.host(Album, state=f"sqlite:{tmp_path}/albums.db")
    await host.send_message(Number(1), agent("album"))
    store = registry_of(host).catalog.states.store
    with mock.patch.object(store, "submit", wraps=store.submit) as submit:
        await host.stop()
    assert [change for call in submit.call_args_list for one in call.args[0] for change in one.changes] == []


@pytest.mark.parametrize(
    ("committed", "text"),
    [
        (None, "the last changes of 1 agents may not have been written"),
        (False, "the last changes of 1 agents were not written"),
    ],
)
async def test_log_says_whether_changes_are_lost(wired, tmp_path, caplog, committed, text):
    host = await wired.host(Album, state=f"sqlite:{tmp_path}/albums.db")
    await host.send_message(Number(1), agent("album"))
    instance_of(host, "album/default").total = 2
    store = registry_of(host).catalog.states.store
    submit = store.submit

    def failing_for_states(transactions, **options):
        if any(transaction.changes for transaction in transactions):
            raise StoreError("no response in time", committed=committed)
        return submit(transactions, **options)

    store.submit = failing_for_states
    await host.stop()
    [record] = [record for record in caplog.records if " of 1 agents " in record.message]
    assert record.levelname == "ERROR"
    assert record.message.startswith(text)
