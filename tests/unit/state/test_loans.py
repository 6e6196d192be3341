"""The sessions of a borrowed store: the real engine and the real lender, with a scripted connection between them."""

import asyncio
import sqlite3
import tracemalloc
from contextlib import closing

import pytest

from tests.support.mistakes import messages_named
from zmqagents import StoreError
from zmqagents._platform import environment
from zmqagents.state import Change, StoredRecord, Transaction, Write, borrowed, lent, loan_messages, open_store
from zmqagents.state.borrowed import BorrowedEngine, Lender
from zmqagents.state.engine import GoneError, RejectedError
from zmqagents.state.lent import LentStore
from zmqagents.state.records import ABSENT
from zmqagents.state.server import UnavailableError

INSERT = Transaction([Write("job", ABSENT, StoredRecord("job", 1, "due", 0, b"", b""))])


class Wire:
    """``Lenders`` with one lender. Each entry of ``faults`` befalls one request."""

    def __init__(self):
        self.lenders = []
        self.faults = []
        self.withheld = []
        self.is_up = True

    async def start(self, file):
        store = open_store(f"sqlite:{file}")
        loan = await store.lend()
        await store.close()
        self.lender = Lender(bytes([len(self.lenders)]), file.name, loan.identity, loan.place, str(loan.inode))
        self.lenders.append(LentStore(loan.connect(may_block=True)))

    async def deliver(self, request):
        return loan_messages.decode_response(await self.lenders[-1].submit(request))

    def choose(self, identity, place, excluded):
        return self.lender if self.is_up and self.lender.node_id not in excluded else None

    async def ask(self, lender, request):
        fault = self.faults.pop(0) if self.faults else None
        if fault == "sleeps":
            self.withheld.append(request)
            self.is_up = False
            raise UnavailableError("lost")
        response = await self.lenders[-1].submit(request)
        if fault is not None:
            await fault()
            raise UnavailableError("lost")
        return response

    def is_transferring(self):
        return False

    def why_none(self, identity):
        return "nobody lends it"


@pytest.fixture
async def wire(tmp_path, monkeypatch):
    monkeypatch.setattr(borrowed, "RECONNECT_S", 0.2)
    made = Wire()
    await made.start(tmp_path / "lab.db")
    yield made
    for lender in made.lenders:
        await lender.close()


def copy(source, target):
    with closing(sqlite3.connect(source)) as db, closing(sqlite3.connect(target)) as backup:
        db.backup(backup)


async def test_write_whose_response_is_lost_is_applied_once_by_another_lender(wire, tmp_path):
    wire.faults = [lambda: wire.start(tmp_path / "lab.db")]
    engine = BorrowedEngine(wire)
    assert await engine.transact([INSERT]) == [True]
    assert len(wire.lenders) == 2
    assert await engine.transact([INSERT]) == [False]


async def test_repeated_deletion_spares_a_row_that_was_created_since(wire):
    engine, other = BorrowedEngine(wire), BorrowedEngine(wire)
    wire.faults = [lambda: other.claim(["cart/1"])]
    await engine.forget(["cart/1"])
    assert [row.key for row in await engine.rows("", "", 9)] == ["cart/1"]


async def test_write_is_in_doubt_after_an_outage_and_void_once_a_later_one_is_applied(wire):
    engine = BorrowedEngine(wire)
    wire.faults = ["sleeps"]
    with pytest.raises(StoreError, match="nobody lends it") as first:
        await engine.transact([INSERT])
    with pytest.raises(StoreError, match="nobody lends it") as second:
        await engine.transact([INSERT])
    assert (first.value.committed, second.value.committed) == (None, False)
    wire.is_up = True
    await engine.claim(["cart/1"])
    assert (await wire.deliver(*wire.withheld)).status is loan_messages.Status.FAILED
    assert await engine.get_records(["job"]) == [None]


async def test_live_agents_are_fenced_after_a_restore(wire, tmp_path, caplog):
    engine = BorrowedEngine(wire)
    engine.hold("cart/1")
    [row] = await engine.claim(["cart/1"])
    await engine.commit([Change("cart/1", row.version, b"tea")])
    copy(tmp_path / "lab.db", tmp_path / "backup.db")
    await engine.commit([Change("cart/1", row.version, b"tea, milk")])
    copy(tmp_path / "backup.db", tmp_path / "lab.db")
    with pytest.raises(StoreError, match="restored from a backup"):
        await engine.get_records(["job"])
    assert messages_named(caplog, "store-restored")
    assert await engine.commit([Change("cart/1", row.version, b"tea, milk, bread")]) == [False]
    [row] = await engine.claim(["cart/1"])
    assert row.value == b"tea"
    assert await engine.commit([Change("cart/1", row.version, b"tea, jam")]) == [True]


@pytest.mark.parametrize("kind", ["complete copy", "older clone of the disk"])
async def test_copy_in_another_place_is_never_used(wire, tmp_path, kind):
    engine = BorrowedEngine(wire)
    original = wire.lender
    copy(tmp_path / "lab.db", tmp_path / "copy.db")
    await engine.transact([INSERT])
    if kind == "complete copy":
        copy(tmp_path / "lab.db", tmp_path / "copy.db")
    await wire.start(tmp_path / "copy.db")
    if kind != "complete copy":
        wire.lender = wire.lender._replace(inode=original.inode)
    with pytest.raises(GoneError, match=r"copy\.db is a copy"):
        await engine.get_records(["job"])
    await wire.start(tmp_path / "lab.db")
    assert await engine.get_records(["job"]) == [INSERT.writes[0].record]


async def test_same_file_is_used_under_another_name_as_in_a_new_container(wire, tmp_path, monkeypatch):
    engine = BorrowedEngine(wire)
    await engine.transact([INSERT])
    monkeypatch.setattr(environment.current, "host_name", lambda: "successor")
    await wire.start(tmp_path / "lab.db")
    assert await engine.transact([INSERT]) == [False]


async def test_rejected_write_fails_no_other_borrower_in_its_transaction(wire):
    too_large = Transaction([Write("bad", None, StoredRecord("bad", 1 << 63, "due", 0, b""))])
    writes = [BorrowedEngine(wire).transact([one]) for one in (INSERT, too_large)]
    good, bad = await asyncio.gather(*writes, return_exceptions=True)
    assert (good, type(bad), bad.committed) == ([True], RejectedError, False)


async def test_malformed_request_is_rejected(wire):
    assert (await wire.deliver(b"\x93\x01")).status is loan_messages.Status.REJECTED


def test_lender_decodes_a_request_without_copying_its_bodies():
    writes = [Write(str(key), None, StoredRecord(str(key), 1, "", 0, b"", bytes(8_000))) for key in range(100)]
    request = loan_messages.encode(loan_messages.Request(1, 1, 0, loan_messages.Transact([Transaction(writes)])))

    tracemalloc.start()
    try:
        loan_messages.decode_request(request)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < len(request) / 4


async def test_read_only_borrower_writes_nothing(wire):
    engine = BorrowedEngine(wire)
    engine.is_read_only = True
    with pytest.raises(StoreError, match="only for reading"):
        await engine.claim(["cart/1"])
    assert await engine.rows("", "", 9) == []


async def test_new_session_deletes_expired_ones_and_listings_show_none(wire, monkeypatch):
    with monkeypatch.context() as patched:
        patched.setattr(lent, "SESSION_RETENTION_S", -1)
        await BorrowedEngine(wire).claim(["cart/1"])
    await BorrowedEngine(wire).claim(["cart/1"])
    engine = BorrowedEngine(wire)
    await engine.claim(["cart/1"])
    assert len(await engine.queued_records("@sessions", (-1, ""), 9)) == 2
    assert await engine.list_records("", "", 9) == []
