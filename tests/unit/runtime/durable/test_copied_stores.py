"""Hosts on two copies of a store notice that, and hosts on one store never take it for two."""

import asyncio
import shutil
from contextlib import contextmanager
from unittest import mock

import pytest

from tests.support.accounts import Account, deposit, doctor_on_stores
from tests.support.agents import Echo
from tests.support.clusters import eventually, node_of
from tests.support.internals import lifecycle_of
from tests.support.mistakes import COPIED_STORE, messages_named
from tests.twins.records import MemoryRecordStore, RecordData
from tests.unit.runtime.wired import introduce
from zmqagents.cli.checks.findings import Severity
from zmqagents.errors import ConfigError, StoreError
from zmqagents.protocol.wire.records import has_yielded
from zmqagents.runtime.durable.hosts import heartbeats
from zmqagents.state.engine import FullError, needs_space
from zmqagents.state.records import Transaction, Write

pytestmark = pytest.mark.slow

NOTICED_S = 15
RUNNING_COPY_S = 25  # as the manual says
SLOW = {"zmtp_heartbeat_s": 1, "heartbeat_s": 1}


@pytest.fixture
def host(wired, tmp_path):
    def start(folder, cls=Account, **settings):
        (tmp_path / folder).mkdir(exist_ok=True)
        return wired.host(cls, state=f"sqlite://{tmp_path}/{folder}/bank.db", **SLOW, **settings)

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


@pytest.mark.parametrize("cls", [Account, Echo])
async def test_process_on_a_copy_is_refused(wired, original, tmp_path, cls):
    clone = wired.make(state=f"sqlite://{tmp_path}/copy/bank.db", **SLOW)
    await cls.register(clone, cls.__name__.lower(), cls)
    with pytest.raises(ConfigError, match=r"copy/bank.db is a copy of the store of .*state=\"cluster\""):
        await clone.start()
    assert set(await deposit(original, 10)) == {110}


async def test_copy_that_is_met_later_yields_until_the_original_stops(wired, host, original):
    caller = await wired.host(**SLOW)
    await asyncio.sleep(1)
    clone = await host("copy", seeds=[])
    await deposit(clone, 1)
    await introduce(original, clone)
    await asyncio.sleep(NOTICED_S)
    assert (await doctor_on_stores(caller)).status is Severity.FAIL
    for sender, euros in zip((original, clone, caller), (110, 120, 130), strict=True):
        assert set(await deposit(sender, 10)) == {euros}

    successor = await host("original")
    await original.stop()
    assert set(await deposit(caller, 0)) == {130}
    await asyncio.sleep(NOTICED_S)
    assert has_yielded(node_of(clone).record)

    await successor.stop()
    await asyncio.sleep(1)
    assert set(await deposit(caller, 0)) == {101}
    assert (await doctor_on_stores(caller)).status is Severity.OK


async def test_fresh_copy_of_a_running_host_yields(host, tmp_path):
    running = await host("original")
    await deposit(running, 100)
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    await asyncio.sleep(1)
    clone = await host("copy")
    await asyncio.sleep(RUNNING_COPY_S)
    assert has_yielded(node_of(clone).record)
    assert set(await deposit(clone, 10)) == {110}
    await clone.stop()
    assert set(await deposit(running, 0)) == {110}


async def test_older_copy_of_a_running_host_is_refused(wired, host, tmp_path):
    await host("original")
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    await asyncio.sleep(NOTICED_S)
    with pytest.raises(ConfigError, match="is a copy"):
        await wired.make(state=f"sqlite://{tmp_path}/copy/bank.db", **SLOW).start()


async def test_copy_of_a_custom_store_is_refused(wired):
    await wired.host(Account, state=MemoryRecordStore(RecordData()), **SLOW)
    with pytest.raises(ConfigError, match="is a copy"):
        await wired.make(state=MemoryRecordStore(RecordData()), **SLOW).start()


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
    healthy = await host("one")
    await asyncio.sleep(1)
    other = await host("one")
    with mock.patch.object(lifecycle_of(healthy).running.durable.liveness, "_write"):
        await store_of(healthy).transact(without_heartbeat_of(healthy))
        await eventually(lambda: has_yielded(node_of(other).record), NOTICED_S)
    await asyncio.sleep(NOTICED_S)
    assert "uses the same store as this process again" in caplog.text
    assert not has_yielded(node_of(other).record)
    assert set(await deposit(other, 10)) == {10}
    assert (await doctor_on_stores(other)).status is Severity.OK
