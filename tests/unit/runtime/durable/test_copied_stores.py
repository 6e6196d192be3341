"""Hosts on two copies of a store notice that, and hosts on one store never take it for two."""

import asyncio
import shutil
from contextlib import contextmanager
from itertools import product
from unittest import mock

import pytest
from autogen_core import AgentId

from tests.support.accounts import ACCOUNTS, Account, deposit, doctor_on_stores
from tests.support.agents import Echo
from tests.support.clusters import eventually, node_of
from tests.support.internals import lifecycle_of
from tests.support.mistakes import COPIED_STORE, messages_named
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents.cli.checks.findings import Severity
from zmqagents.errors import PolicyConflictError, StoreError
from zmqagents.runtime.durable.hosts import heartbeats
from zmqagents.state.engine import FullError, needs_space
from zmqagents.state.records import Transaction, Write

pytestmark = pytest.mark.slow

NOTICED_S = 15  # as the manual says
SLOW = {"zmtp_heartbeat_s": 1, "heartbeat_s": 1}


@pytest.fixture
def host(wired, tmp_path):
    def start(folder, cls=Account):
        (tmp_path / folder).mkdir(exist_ok=True)
        return wired.host(cls, state=f"sqlite://{tmp_path}/{folder}/bank.db", **SLOW)

    return start


@pytest.fixture
async def original(host, tmp_path):
    """A host whose folder was copied to ``copy`` before it started."""
    earlier = await host("original")
    await deposit(earlier, 100)
    await earlier.stop()
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    return await host("original")


def store_of(runtime):
    return lifecycle_of(runtime).running.durable.liveness._store


def without_heartbeat_of(runtime):
    """Returns the transactions that remove it, as a restore, a failover or a purge does."""
    return [Transaction([Write(f"heartbeat/{node_of(runtime).node_id.hex()}", None, None)])]


async def hang(*_):
    await asyncio.sleep(5 * NOTICED_S)


@contextmanager
def refusing_writes(runtime, error):
    engine = store_of(runtime).engine
    transact = engine._transact

    async def refusing(transactions):
        if any(map(needs_space, transactions)):
            raise error
        return await transact(transactions)

    with mock.patch.object(engine, "_transact", refusing):
        yield


async def test_copies_of_a_file_refuse_calls_until_one_side_stops(wired, host, original, caplog):
    clone = await host("copy")
    caller = await wired.host(**SLOW)
    await asyncio.sleep(NOTICED_S)
    assert len(messages_named(caplog, COPIED_STORE)) == 2
    assert (await doctor_on_stores(caller)).status is Severity.FAIL
    for sender in (original, clone, caller):
        with pytest.raises(PolicyConflictError):
            await sender.send_message(10, ACCOUNTS[0])

    await clone.stop()
    await asyncio.sleep(1)
    assert set(await deposit(caller, 10)) == {110}
    assert (await doctor_on_stores(caller)).status is Severity.OK


async def test_senders_that_know_where_the_agents_are_stop_too(wired, host, original):
    clone = await host("copy")
    senders = original, clone, await wired.host(**SLOW)
    for sender in senders:
        await sender.wait_for_agents("account", 2)
        assert set(await deposit(sender, 0)) == {100}
    await asyncio.sleep(NOTICED_S)
    for sender, account in product(senders, ACCOUNTS):
        with pytest.raises(PolicyConflictError):
            await sender.send_message(10, account)


async def test_copy_of_a_running_host_is_noticed(host, tmp_path):
    running = await host("original")
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    clone = await host("copy")
    await asyncio.sleep(NOTICED_S)
    for sender in (running, clone):
        with pytest.raises(PolicyConflictError):
            await sender.send_message(10, ACCOUNTS[0])


async def test_hosts_of_different_types_may_use_copies(host, original, caplog):
    await host("copy", Echo)
    await asyncio.sleep(2 * NOTICED_S)
    assert set(await deposit(original, 10)) == {110}
    assert not messages_named(caplog, COPIED_STORE)


async def test_copies_of_a_custom_store_are_only_reported(wired, caplog):
    hosts = [await wired.host(Account, state=MemoryRecordStore(RecordData()), **SLOW) for _ in range(2)]
    await asyncio.sleep(NOTICED_S)
    assert len(messages_named(caplog, COPIED_STORE)) == 2
    assert (await doctor_on_stores(hosts[0])).status is Severity.FAIL
    assert await hosts[0].send_message(10, AgentId("account", "ann")) == 10


@pytest.mark.parametrize("error", [FullError("full"), StoreError("down")], ids=["full", "down"])
async def test_member_that_cannot_replace_its_heartbeat_is_no_copy(host, caplog, error):
    healthy, troubled = await host("one"), await host("one")
    with refusing_writes(troubled, error):
        await store_of(healthy).transact(without_heartbeat_of(troubled))
        await asyncio.sleep(2 * NOTICED_S)
    await asyncio.sleep(NOTICED_S)
    assert not messages_named(caplog, COPIED_STORE)
    assert set(await deposit(healthy, 10)) == {10}


async def test_blocked_member_without_a_heartbeat_is_no_copy(host, caplog):
    healthy, blocked = await host("one"), await host("one")
    with (
        mock.patch.object(store_of(blocked), "transact", hang),
        mock.patch.object(store_of(blocked), "check_writable", hang),
    ):
        await store_of(healthy).transact(without_heartbeat_of(blocked))
        await asyncio.sleep(2 * NOTICED_S)
    assert not messages_named(caplog, COPIED_STORE)


async def test_member_whose_heartbeat_is_lost_again_and_again_is_no_copy(host, caplog):
    healthy, other = await host("one"), await host("one")
    for _ in range(8):
        await store_of(healthy).transact(without_heartbeat_of(other))
        await asyncio.sleep(heartbeats.SCAN_S)
    assert not messages_named(caplog, COPIED_STORE)


async def test_false_alarm_ends_when_the_heartbeat_appears(host, caplog):
    healthy, other = await host("one"), await host("one")
    with mock.patch.object(lifecycle_of(other).running.durable.liveness, "_write"):
        await store_of(healthy).transact(without_heartbeat_of(other))
        await eventually(lambda: messages_named(caplog, COPIED_STORE), NOTICED_S)
    await asyncio.sleep(NOTICED_S)
    assert "uses the same store as this process again" in caplog.text
    assert set(await deposit(other, 10)) == {10}
    assert (await doctor_on_stores(other)).status is Severity.OK
