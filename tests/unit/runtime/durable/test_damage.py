"""One damaged byte in a store harms only the work that its record belongs to, and repeats no step."""

import asyncio
import json
import logging
import random
import shutil
import sqlite3
from contextlib import closing, suppress

import pytest
from autogen_core import AgentId
from typer.testing import CliRunner

from tests.support.mistakes import messages_named
from tests.support.sampling import reduced
from tests.twins.clock import VirtualLoop
from tests.unit.runtime.durable.books import NOTES, Book, Note
from tests.unit.runtime.durable.steps.scripts import Actor, calls, paid, reach, script
from tests.unit.runtime.wired import wired_cluster
from zmqagents import User, step, wait_for_signal
from zmqagents.cli.backup import load_export
from zmqagents.cli.main import app
from zmqagents.cli.store import StoreTarget
from zmqagents.errors import ZmqAgentsError
from zmqagents.http import user_key
from zmqagents.runtime.administration.backup import export_documents, pending_reminders
from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.hosts.ownership import CLAIM_KEY
from zmqagents.runtime.durable.store.approvals import read_all
from zmqagents.runtime.durable.store.journal_records import entry_write
from zmqagents.runtime.durable.store.storage import MessageStore, message_of, record_of
from zmqagents.runtime.durable.store.upgrades import upgraded_entry
from zmqagents.runtime.inspection.stored import details_of
from zmqagents.runtime.schema import APPROVALS, MESSAGE
from zmqagents.state import damage
from zmqagents.state.damage import decode_stored
from zmqagents.state.reads import CountQueues, QueueCursor
from zmqagents.state.sqlite_tables import SqliteTables

SETTINGS = {"cluster": "damage", "heartbeat_s": 1, "zmtp_heartbeat_s": 0.75, "event_retention_s": 3_600}
SETTINGS["concurrency"] = {"actor": {"per_minute": 6_000}}
AGENTS = VICTIM, BYSTANDER = [AgentId("actor", user_key(name, "1")) for name in ("ann", "bob")]
BOSS = User("boss", groups={"managers"})
UPDATES = {
    "key": "UPDATE records SET key = CAST(? AS TEXT)",
    "queue": "UPDATE records SET queue = CAST(? AS TEXT)",
    "header": "UPDATE records SET header = ?",
    "body": "UPDATE bodies SET body = ?",
}


@pytest.fixture(autouse=True)
def _forget_earlier_damage():
    damage.logger.forget("record-unreadable")
    calls.clear()


def each_damage_of(record):
    for position, old in enumerate(record.header):
        for new in {old ^ 1, old ^ 0x20, 0x00, 0xC1, 0xE8, 0xFF} - {old}:
            yield record._replace(header=record.header[:position] + bytes([new]) + record.header[position + 1 :])


def test_damaged_header_is_never_read_as_another_job():
    job = DurableMessage(Kind.JOB, "shop/ann", "j", "Order", 1 << 50, 1 << 40, entries=2, has_steps=True, version=7)
    assert {message_of(record) for record in each_damage_of(record_of(job))} <= {None, job}


def test_damaged_entry_is_never_read_as_another_step():
    entry = Entry("step", (("pay", 0),), 1 << 40, outcome="done", index=3)
    for record in each_damage_of(entry_write("journal/", entry, b"").record):
        assert decode_stored(record.key, upgraded_entry, record) in (None, entry)


def test_damaged_record_is_reported_once(caplog):
    assert [decode_stored("some/key", bytes.decode, b"\xe8") for _ in range(3)] == [None] * 3
    assert ["'some/key'" in text for text in messages_named(caplog, "record-unreadable")] == [True]


@script
async def checkout(agent):
    await step("pay", paid, f"pay {agent.id}")
    await wait_for_signal("early")
    await wait_for_signal("go", approvers="managers")


@script
async def later(agent):
    calls[f"later {agent.id}"] += 1


@script
async def tick(agent):
    calls[f"tick {agent.id}"] += 1


async def fill(url):
    """Leave a waiting job, a queued one, a finished one and a reminder for each agent, and a stored event."""
    async with wired_cluster() as cluster:
        host = await cluster.host(Actor, Book, state=url, **SETTINGS)
        await host.publish_message(Note(1), NOTES, durable=True)
        for agent in AGENTS:
            await (await host.submit(tick, agent, job_id="done")).result()
            job = await host.submit(checkout, agent, job_id="checkout")
            await job.signal("early")
            await asyncio.sleep(1)
            await reach(job, "waiting")
            await host.submit(later, agent, job_id="later", in_s=20)
            await host.remind(agent, tick, name="tick", in_s=20)
        await host.stop()
        publisher = await cluster.host(state=url, **SETTINGS)
        await publisher.publish_message(Note(2), NOTES, durable=True)


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    file = tmp_path_factory.mktemp("damage") / "shop.db"
    asyncio.run(fill(f"sqlite://{file}"), loop_factory=VirtualLoop)
    return file


def damage_one_byte(file, kind, part, rng):
    """Change a byte in a record of this kind that isn't the bystander's."""
    with closing(sqlite3.connect(file)) as db, db:
        query = f"SELECT id, key, CAST({part} AS BLOB) AS part FROM records LEFT JOIN bodies USING (id) ORDER BY id"
        rows = [row for row in db.execute(query) if kind in row[1] and row[2] and row[1] != CLAIM_KEY]
        row_id, key, value = rng.choice([row for row in rows if BYSTANDER.key not in repr(row)])
        value = bytearray(value)
        letters = [position for position, byte in enumerate(value) if chr(byte).isalpha() and byte < 128]
        position = rng.choice(letters if letters and rng.random() < 0.7 else range(len(value)))
        value[position] ^= rng.choice([1, 0x80, 0x80, rng.randrange(1, 256)])
        db.execute(f"{UPDATES[part]} WHERE id = ?", (bytes(value), row_id))
    logging.getLogger(__name__).warning("damaged byte %d of the %s of %r: %r", position, part, key, value)


async def list_and_move(url, folder):
    """Read the store as the commands do, and return the URL of a copy that an export and an import have made."""
    async with StoreTarget(url, None).opened() as (store, _):
        records = MessageStore(store)
        for listed in [message async for page in records.with_prefix(MESSAGE.prefix) for message in page]:
            await details_of(store, await records.get(listed.key) or listed)
        requests = await read_all(records, [kind.prefix for kind in APPROVALS])
        assert str(BYSTANDER) in [request.approval.guard.agent for request in requests]
        assert str(BYSTANDER) in [reminder.agent for reminder in await pending_reminders(store, "", print)]
        lines = [json.dumps(document) async for document in export_documents(store, "", [])]
    (folder / "export").write_text("\n".join(lines))
    copy = f"sqlite://{folder}/copy.db"
    await load_export(StoreTarget(copy, None), str(folder / "export"), partial=False, max_line_chars=1 << 20)
    return copy


HEADERS = ["\x1fjob\x1fcheckout", "\x1fjob\x1flater", "\x1fjob\x1fdone", "\x1freminder", "\x1fevent", "/mailbox"]
HEADERS += ["journal/", "approval/"]
BOOKKEEPING = ["heartbeat/", "subscriptions/", "tally/", "backfill/", "rate/"]
DAMAGES = [*((kind, "body") for kind in HEADERS), *((kind, "header") for kind in HEADERS + BOOKKEEPING)]
DAMAGES += [("\x1fjob\x1flater", "key"), ("position/", "key"), ("\x1fjob\x1flater", "queue"), ("journal/", "queue")]


COMMANDS = ["jobs list", "dead-letters list", "state list --reminders", "approvals list", "state export --user ann"]
COMMANDS += [f"jobs {action} {VICTIM} checkout" for action in ("show", "resume", "cancel", "retry")]
COMMANDS += [f"state forget {VICTIM}"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(reduced(3, to=1)))
@pytest.mark.parametrize(("kind", "part"), DAMAGES)
def test_other_work_finishes_and_no_step_repeats(original, tmp_path, caplog, kind, part, seed):
    file = shutil.copy(original, tmp_path / "shop.db")
    damage_one_byte(file, kind, part, random.Random(f"{kind} {part} {seed}"))
    calls.clear()
    asyncio.run(list_and_move(f"sqlite://{file}", tmp_path))

    async def continue_work():
        async with wired_cluster() as cluster:
            host = await cluster.host(Actor, Book, state=f"sqlite://{file}", **SETTINGS)
            with suppress(ZmqAgentsError):
                await host.job(VICTIM, "checkout").signal("go", user=BOSS)
            await host.job(BYSTANDER, "checkout").signal("go", user=BOSS)
            await asyncio.sleep(70)
            return (await host.job(BYSTANDER, "checkout").status()).state

    assert asyncio.run(continue_work(), loop_factory=VirtualLoop) == "succeeded"
    assert (calls[f"later {BYSTANDER}"], calls[f"tick {BYSTANDER}"], calls[f"pay {VICTIM}"]) == (1, 1, 0)
    for command in COMMANDS:
        done = CliRunner().invoke(app, [*command.split(), "--state", f"sqlite://{file}"])
        assert isinstance(done.exception, SystemExit | None), command
        assert done.exit_code in (0, 1), done.stderr
    crashes = [record.message for record in caplog.records if record.exc_info and record.levelno >= logging.ERROR]
    assert [text for text in crashes if str(VICTIM) not in text] == []


def test_queue_is_counted_although_its_page_ends_with_a_damaged_key(original, tmp_path):
    file = shutil.copy(original, tmp_path / "shop.db")
    with closing(sqlite3.connect(file)) as db, db:
        query = "SELECT id, key, queue FROM records WHERE key LIKE '%later' ORDER BY due_ms, key"
        row_id, key, queue = db.execute(query).fetchone()
        db.execute(f"{UPDATES['key']} WHERE id = ?", (key.encode()[:-1] + b"\xe8", row_id))
        [(length,)] = db.execute("SELECT count(*) FROM records WHERE queue = ?", (queue,))
        for limit in range(1, length + 1):
            [[count]] = SqliteTables(db, 0).read([CountQueues([QueueCursor(queue)], 1 << 60, limit)])
            assert count.length == limit
