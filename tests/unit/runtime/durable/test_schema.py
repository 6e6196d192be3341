"""The schema of stored records, and what reads it: forgetting, expiry and export."""

from __future__ import annotations

import pytest
from autogen_core import AgentId, TopicId, type_subscription
from hypothesis import given
from hypothesis import strategies as st

from tests.support.clusters import eventually, within
from tests.support.internals import lifecycle_of, limit_scheduler, registry_of
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.books import Book, Note
from tests.unit.runtime.durable.workers import WORKER, Work, started
from tests.unit.runtime.wired import is_in_schema, wired_cluster
from zmqagents import JobNotFoundError, persistent
from zmqagents.runtime import schema
from zmqagents.runtime.administration import messages as admin
from zmqagents.runtime.administration.backup import export_records
from zmqagents.runtime.durable.core.message import Kind
from zmqagents.runtime.durable.retention import owns_anything
from zmqagents.runtime.durable.store.reminder_rows import ReminderRow, encode
from zmqagents.runtime.durable.store.storage import MessageStore, by_due_time, by_prefix
from zmqagents.runtime.schema import KINDS, AgentInKey, Owner, kind_of, owned_by_agents
from zmqagents.state import Change, open_store
from zmqagents.state.records import StoredRecord, Transaction, Write

ANN, ANNA = AgentId("book", "ann"), AgentId("book", "anna")
agent_keys = st.text("a0/1\x1e\x1f", max_size=4).map("t/".__add__)


@type_subscription("notes")
@persistent(expire_s=3_600)
class ExpiringBook(Book):
    pass


async def fill(host, agent):
    """Give the agent a record of each kind that an agent owns. Returns its numbers."""
    await within(host.publish_message(Note(1), TopicId("notes", agent.key), message_id="one", durable=True))
    job = await within(host.submit(Note(2), agent, in_s=3_600))
    await within(job.signal("go", 1))
    await within(host.remind(agent, Note(3), in_s=3_600))
    for kind in schema.APPROVALS:
        request = StoredRecord(kind.of(str(agent)) + "1", 1, schema.inbox_of("managers"), 0, b"")
        await registry_of(host).store.transact([Transaction([Write(request.key, None, request)])])
    await eventually(lambda: not lifecycle_of(host).running.node.unfinished_events)
    return (await within(host.agent_save_state(agent)))["numbers"]


def owned_keys(data, agent):
    return [
        key for key in data.records if kind_of(key).owner is Owner.AGENT and kind_of(key).agent_in(key) == str(agent)
    ]


@pytest.fixture
async def books(wired, data):
    host = wired.make(state=MemoryRecordStore(data))
    await ExpiringBook.register(host, "book", ExpiringBook)
    await host.start()
    kinds = set(owned_by_agents()) - {schema.POSITION, schema.QUOTA_RECORD}  # only the built-in stores index jobs
    for agent in (ANN, ANNA):
        assert await fill(host, agent) == [1]
        await eventually(lambda: {kind_of(key) for key in owned_keys(data, agent)} == kinds)  # noqa: B023
    await eventually(lambda: not [key for key in data.records if "\x1fevent\x1f" in key])
    return host


async def forget_by_command(data, agent):
    store = MemoryRecordStore(data)
    await admin.forget(store, MessageStore(store), str(agent))


def test_keys_are_those_that_stores_hold():
    agent = "t/a\x1fb"
    assert [kind.of(agent) for kind in owned_by_agents()] == [
        "position/t/a\x1e1b\x1f",
        "tally/t/a\x1e1b\x1f",
        "message/t/a\x1e1b\x1f",
        "journal/t/a\x1e1b\x1f",
        "receipt/5/t/a\x1fb/",
        "@expire/t/a\x1fb",
        "approval/turn/t/a\x1e1b\x1f",
        "approval/wait/t/a\x1e1b\x1f",
    ]
    assert schema.key_of(agent, Kind.JOB, "7") == "message/t/a\x1e1b\x1fjob\x1f7"


def test_every_kind_is_listed_and_has_a_prefix_of_its_own():
    assert {one for one in vars(schema).values() if isinstance(one, schema.RecordKind)} == set(KINDS)
    assert all(kind_of(kind.prefix) is kind for kind in KINDS)
    assert all((kind.owner is Owner.AGENT) == (kind.agent_in_key is not None) for kind in KINDS)


@given(agent_keys, agent_keys, st.sampled_from(owned_by_agents()))
def test_key_names_its_agent_and_no_other(agent, other, kind):
    is_whole = kind.agent_in_key is AgentInKey.ALONE
    key = kind.of(agent) + ("" if is_whole else "rest/\x1f")
    assert kind.agent_in(key) == agent
    assert is_whole or key.startswith(kind.of(other)) == (other == agent)
    assert key.startswith(kind.of_agents(other)) or not agent.startswith(other)


@pytest.mark.parametrize(("key", "queue"), [("ledger/1", "finished"), ("message/t/a\x1fjob\x1f1", "ledger")])
async def test_record_that_the_schema_lacks_fails_the_test_that_writes_it(data, key, queue):
    async def write():
        async with wired_cluster() as cluster:
            host = await cluster.host(state=MemoryRecordStore(data))
            await registry_of(host).store.transact(
                [Transaction([Write(key, None, StoredRecord(key, 1, queue, 0, b""))])]
            )

    assert not is_in_schema(key, queue)
    with pytest.raises(AssertionError, match="add this kind of record"):
        await write()


@pytest.mark.parametrize("by", ["runtime", "command"])
async def test_forget_deletes_all_that_the_agent_owns_and_nothing_else(books, data, by):
    others = owned_keys(data, ANNA)
    await within(books.forget(ANN) if by == "runtime" else forget_by_command(data, ANN))
    assert (owned_keys(data, ANN), owned_keys(data, ANNA)) == ([], others)
    assert (str(ANN) in data.rows, str(ANNA) in data.rows) == (False, True)


@pytest.mark.parametrize("by", ["runtime", "command"])
async def test_forgotten_subscriber_handles_its_events_again(books, start_host, data, by):
    if by == "runtime":
        await within(books.forget(ANN))
    await books.stop()
    if by == "command":
        await forget_by_command(data, ANN)
    assert await fill(await start_host(Book), ANN) == [1]


async def test_command_cancels_the_running_job_of_a_forgotten_agent(start_host, data, monkeypatch):
    limit_scheduler(monkeypatch, sweep_s=0.02)
    monkeypatch.setattr("zmqagents.runtime.administration.messages.NOTICE_WAIT_S", 1.0)
    host = await start_host()
    job = await within(host.submit(Work("slow", gate="never"), WORKER))
    await eventually(lambda: started)
    await forget_by_command(data, WORKER)
    with pytest.raises(JobNotFoundError):
        await within(job.result())
    await eventually(lambda: not lifecycle_of(host).running.durable.executor)


async def test_forget_deletes_damaged_rows_and_spares_those_of_a_similar_agent(data):
    store, similar = MemoryRecordStore(data), "t/a\x1fb"
    values = {
        schema.reminder_row_of("t/a", "own"): encode(ReminderRow("t/a", "own", 0, 0, "", "", b"", 0)),
        schema.reminder_row_of("t/a", "damaged"): b"\xc1",
        schema.reminder_row_of(similar, "own"): encode(ReminderRow(similar, "own", 0, 0, "", "", b"", 0)),
    }
    await store.commit([Change(row.key, row.version, values[row.key]) for row in await store.claim(list(values))])
    await forget_by_command(data, "t/a")
    assert list(data.rows) == [schema.reminder_row_of(similar, "own")]


async def test_agent_that_has_only_receipts_is_known_to_the_command(data):
    store, key = open_store(MemoryRecordStore(data)), schema.RECEIPT.of("t/a") + "token"
    await store.transact([Transaction([Write(key, None, StoredRecord(key, 1, "receipts", 0, b""))])])
    assert (await owns_anything(store, "t/a"), await owns_anything(store, "t/")) == (True, False)
    await store.close()


async def test_export_of_a_prefix_has_all_that_its_agents_own_but_reminders(books, data):
    exported = [one["key"] async for one in export_records(MemoryRecordStore(data), str(ANNA))]
    assert sorted(exported) == sorted(key for key in owned_keys(data, ANNA) if "\x1freminder\x1f" not in key)


async def test_iterators_reach_every_record_while_the_caller_deletes(data):
    store = MemoryRecordStore(data)
    records = [StoredRecord(f"k/{number}", 1, "q", number // 4, b"") for number in range(10)]
    await store.transact([Transaction([Write(one.key, None, one)]) for one in records])
    assert [len(page) async for page in by_prefix(store.list_records, "k/", 4)] == [4, 4, 2]
    async for page in by_due_time(store, "q", 1, 3):
        await store.transact([Transaction([Write(one.key, None, None)]) for one in page])
    assert list(data.records) == ["k/8", "k/9"]
