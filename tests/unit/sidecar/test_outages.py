"""A sidecar's jobs and events under faults, in virtual time. A Python agent stands in for the C# process."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import asynccontextmanager
from types import SimpleNamespace

import msgspec
import pytest
from autogen_core import AgentId, BaseAgent, MessageContext, RoutedAgent, event, rpc, type_subscription

from tests.support.clusters import eventually, within
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import BackpressureError, MessageTooLargeError, PeerLost, RemoteCallError, StateError, StoreError
from zmqagents.errors import StateStoreError
from zmqagents.protocol.wire.frames import Error, ErrorCode
from zmqagents.runtime.api.client import internals_of
from zmqagents.runtime.api.serialization import OpaquePayloads, content_types
from zmqagents.runtime.schema import MESSAGE
from zmqagents.runtime.serialization.content_types import JSON
from zmqagents.runtime.serialization.exceptions import THE_STORE, UNAVAILABLE, ExceptionRegistry
from zmqagents.sidecar import setup
from zmqagents.sidecar.payloads import opaque
from zmqagents.sidecar.proxy import Hosting, Proxy, Result

ACCOUNT = AgentId("account", "ann")


class Handlers(BaseAgent):
    """Counts its messages in the state, and publishes each of their words with the number of the invocation."""

    def __init__(self, faults):
        super().__init__("the C# process")
        self.faults = faults
        self.invocations = itertools.count(1)

    async def on_message_impl(self, message, ctx):
        state, _, name, _, text = msgspec.msgpack.decode(message.payload)
        number = next(self.invocations)
        if self.faults:
            raise self.faults.pop(0)
        count = int(state or 0) + 1
        words = msgspec.json.decode(text).split()
        events = [("booked", "all", (name, JSON, msgspec.json.encode(f"{word}{number}"))) for word in words]
        result = Result(b"%d" % count, (name, JSON, b'"%d"' % count), events)
        return opaque(message.type_name, content_types.OCTETS, msgspec.msgpack.encode(result))


@pytest.fixture
async def bank(wired):
    bank = SimpleNamespace(data=RecordData(), faults=[], heard=[], reads=asyncio.Event())
    bank.reads.set()

    @type_subscription("booked")
    class Ledger(RoutedAgent):
        def __init__(self):
            super().__init__("hears of bookings")

        @event
        async def on_booked(self, message: str, ctx: MessageContext) -> None:
            bank.heard.append(message)
            await bank.reads.wait()

        @rpc
        async def read(self, message: int, ctx: MessageContext) -> str:
            return " ".join(bank.heard)

    bank.ledger_class = Ledger
    bank.caller = await wired.host()
    sharp = wired.make()
    payloads = OpaquePayloads((content_types.MSGPACK,))
    internals_of(sharp).relay(payloads, is_unfinished=lambda _: False, on_cluster_changed=lambda: None)
    await sharp.register_factory("account.handlers", lambda: Handlers(bank.faults))
    await sharp.start()
    bank.start_ledger = lambda **settings: wired.host(Ledger, state=MemoryRecordStore(bank.data), **settings)
    bank.book = lambda text, **options: bank.caller.send_message(text, ACCOUNT, **options)
    bank.store = MemoryRecordStore(bank.data)
    sidecar = wired.make(state=bank.store, send_timeout_s=2)
    async with asynccontextmanager(setup)(sidecar):
        await sidecar.register_factory("account", lambda: Proxy(sidecar, Hosting()), expected_class=Proxy)
        await bank.caller.wait_for_agents("account")
        yield bank


def outage_from_csharp(name):
    detail = msgspec.json.encode({"args": ["it is away"], "attributes": {UNAVAILABLE: THE_STORE}})
    return ExceptionRegistry().decode(Error(1, ErrorCode.RAISED, name, "it is away", detail), "sharp")


@pytest.mark.parametrize("name", ["zmqagents.errors.PeerLost", "ZmqAgents.RemoteException"])
async def test_job_uses_no_attempt_when_its_calls_meet_an_outage(bank, name):
    bank.faults += [outage_from_csharp(name) for _ in range(4)]
    job = await bank.caller.submit("", ACCOUNT)
    assert await job.result(timeout_s=60) == "1"


async def test_job_fails_when_it_has_lost_three_hosts(bank):
    bank.faults += [PeerLost("it went away") for _ in range(3)]
    job = await bank.caller.submit("", ACCOUNT)
    with pytest.raises(RuntimeError, match="3 processes were lost"):
        await job.result(timeout_s=60)


async def test_call_that_met_an_outage_runs_again_under_its_id(bank):
    bank.faults.append(outage_from_csharp("ZmqAgents.RemoteException"))
    with pytest.raises(RemoteCallError) as raised:
        await bank.book("", message_id="1")
    assert raised.value.type_name == "ZmqAgents.RemoteException"
    assert await bank.book("", message_id="1") == "1"


@pytest.mark.parametrize(("is_permanent", "unavailable"), [(False, THE_STORE), (True, None)])
def test_store_error_names_its_outage_for_a_reader_that_lacks_its_class(is_permanent, unavailable):
    of_submit = StateStoreError("the job may have been stored")
    of_submit.__cause__ = StoreError("it failed", is_permanent=is_permanent)
    for error in (of_submit, of_submit.__cause__):
        frame = ExceptionRegistry().encode(1, ErrorCode.RAISED, error)
        assert msgspec.json.decode(frame.payload)["attributes"].get(UNAVAILABLE) == unavailable


# -- events --------------------------------------------------------------------------------------------------------


def has_state(transactions):
    return any(change.value for one in transactions for change in one.changes)


def fail_next_commit(store, *, is_applied):
    transact = store.transact

    async def fail(transactions):
        if not has_state(transactions):
            return await transact(transactions)
        store.transact = transact
        if is_applied:
            await transact(transactions)
        raise StoreError("the connection broke")

    store.transact = fail


@pytest.mark.parametrize("way", ["call", "job"])
@pytest.mark.parametrize(("is_applied", "heard"), [(False, ["a2", "b2"]), (True, ["a1", "b1"])])
async def test_only_the_events_of_the_stored_commit_are_published(bank, way, is_applied, heard):
    await bank.start_ledger()
    fail_next_commit(bank.store, is_applied=is_applied)
    if way == "call":
        with pytest.raises(StateError):
            await bank.book("a b", message_id="1")
        assert await bank.book("a b", message_id="1") == "1"
    else:
        assert await within((await bank.caller.submit("a b", ACCOUNT)).result()) == "1"
    await eventually(lambda: len(bank.heard) >= 2)
    assert bank.heard == heard
    await eventually(lambda: not any("ledger/all" in key for key in bank.data.records))


async def test_events_are_on_their_way_before_the_response(bank):
    await bank.start_ledger()
    bank.data.delay_s = 0.05
    await bank.book("a b")
    assert await bank.caller.send_message(0, AgentId("ledger", "all")) == "a1 b1"


async def test_handler_publishes_nothing_if_one_of_its_events_is_refused(bank):
    await bank.start_ledger(max_message_bytes=100_000)
    with pytest.raises(MessageTooLargeError):
        await bank.book("a " + "b" * 200_000, message_id="1")
    assert await bank.book("c") == "1"
    await eventually(lambda: not any("ledger/all" in key for key in bank.data.records))
    assert bank.heard == ["c2"]


@pytest.mark.slow
async def test_stuck_subscriber_holds_the_publisher_back_before_its_commit(bank):
    await bank.start_ledger()
    bank.reads.clear()
    counts = []

    async def flood():
        for _ in range(200):
            counts.append(await bank.book("a" * 1_000_000))  # noqa: PERF401 - until it raises

    with pytest.raises(BackpressureError):
        await flood()
    bank.reads.set()
    assert await bank.book("b") == str(len(counts) + 1)
    await eventually(lambda: bank.heard[-1].startswith("b"))
    assert len(bank.heard) == len(counts) + 1


async def test_committed_events_wait_in_order_for_an_absent_subscriber(bank):
    await (await bank.start_ledger()).stop()
    fail_next_commit(bank.store, is_applied=False)
    with pytest.raises(StateError):
        await bank.book("lost")
    bank.data.delay_s = 0.01
    await bank.book("a b")
    starting = asyncio.create_task(bank.start_ledger())
    for _ in range(20):
        await bank.book("a b")
    await starting
    await eventually(lambda: len(bank.heard) >= 42)
    assert bank.heard == [f"{word}{number}" for number in range(2, 23) for word in "ab"]


async def test_event_that_a_new_host_refuses_after_the_commit_reaches_all_from_the_store(bank):
    ledger = await bank.start_ledger()
    await bank.ledger_class.register(bank.caller, "auditor", bank.ledger_class)
    transact = bank.store.transact

    async def replace_ledger_first(transactions):
        if has_state(transactions):
            bank.store.transact = transact
            await bank.start_ledger(max_message_bytes=100_000)
            await ledger.stop()
        return await transact(transactions)

    bank.store.transact = replace_ledger_first
    assert await bank.book("a" * 200_000) == "1"
    await eventually(lambda: not any(key.startswith(MESSAGE.prefix) for key in bank.data.records))
    assert len(bank.heard) == 2


async def test_committed_event_without_a_subscriber_logs_no_error(bank, caplog):
    assert await bank.book("a") == "1"
    assert caplog.messages == []
