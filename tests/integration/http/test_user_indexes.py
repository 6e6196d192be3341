"""Listings and quotas read indexes: their cost doesn't grow with the store, and their results are those of a scan."""

import asyncio
import base64
import itertools
import json
import re
from collections import Counter
from datetime import UTC, datetime, timedelta

import pytest
from autogen_core import AgentId
from typer.testing import CliRunner

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http.indexes import all_listed, backfilled, stored_bytes
from tests.integration.http.servers import ASYNC, BOB, problem, take_turn
from tests.integration.http.test_users import dump_of
from tests.support.clusters import eventually, within
from tests.support.internals import registry_of
from tests.support.replication import lost_writes
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import PeerLost
from zmqagents.cli.main import app
from zmqagents.conversations import Conversation, host
from zmqagents.conversations.hosting import taker
from zmqagents.http import quotas, user_key
from zmqagents.runtime.durable.jobs.quota_index import MIN_FINISHED
from zmqagents.runtime.durable.retention import purge
from zmqagents.runtime.durable.scheduler import watchers
from zmqagents.runtime.inspection.summaries import LATEST_STATES, SUMMARIZE_STATES
from zmqagents.runtime.inspection.summary_index import MIN_COUNTED
from zmqagents.runtime.operations.requests import Operations
from zmqagents.runtime.schema import POSITIONS, QUOTA_RECORD, job_key_of_quota_record, summary_keys_of
from zmqagents.state.reads import ListQueue
from zmqagents.state.records import Transaction, Write
from zmqagents.state.sqlite import SqliteStore

CHAT = "/conversations/support"
OVER_QUOTA = (429, "over-quota")
SMALL, LARGE = 2 * MIN_COUNTED, 20 * MIN_COUNTED


@pytest.fixture(autouse=True)
def fresh_counts(monkeypatch):
    monkeypatch.setattr(quotas, "COUNT_VALID_S", 0)
    monkeypatch.setattr(quotas, "JOB_BYTES_VALID_S", 0)


@pytest.fixture
def set_times(monkeypatch):
    """Takes the milliseconds at which the next turns finish."""

    def set_them(times_ms):
        start = datetime(2030, 1, 1, tzinfo=UTC)
        monkeypatch.setattr(taker, "time_of", lambda _: start + timedelta(milliseconds=next(times_ms)))

    return set_them


@pytest.fixture
def read(monkeypatch):
    """The rows and records of conversations that the store has returned, and their bytes."""
    counts, original = Counter(), SqliteStore._read
    monkeypatch.setattr(watchers, "MIN_VALID_S", 3_600)  # a home reads its queue again after that time

    async def counting(store, reads):
        results = await original(store, reads)
        for asked, result in zip(reads, results, strict=True):
            is_scheduler = isinstance(asked, ListQueue) and asked.after.queue.startswith("pending/")
            if not (is_scheduler and asked.limit < 1_000):  # its sweeps come at any time
                texts = [repr(one) for one in result if "support/" in repr(one) and "heartbeat/" not in repr(one)]
                counts.update(rows=len(texts), bytes=sum(map(len, texts)))
        return results

    monkeypatch.setattr(SqliteStore, "_read", counting)
    return counts


def chats(worker, numbers, user="ann"):
    return [Conversation(worker, "support", user_key(user, f"c{number:03}")) for number in numbers]


async def fill(worker, numbers, user="ann", text="Hello"):
    turns = await asyncio.gather(*(chat.submit(text) for chat in chats(worker, numbers, user)))
    await within(asyncio.gather(*(turn.result() for turn in turns)))


async def submit_unfinished(worker, user, agent_type="support"):
    return await worker.submit("Later", AgentId(agent_type, user_key(user, "c000")), in_s=3_600)


async def state_bytes(worker):
    return sum(len(row.value) for row in await registry_of(worker).store.rows(f"support/{user_key('ann', '')}", "", 99))


async def command(*arguments):
    result = await asyncio.to_thread(CliRunner().invoke, app, arguments)
    assert result.exit_code == 0, result.output
    return result.stdout


def assert_flat(small, large):
    assert small["rows"] > 0
    assert large["rows"] <= small["rows"]
    assert large["bytes"] <= 1.1 * small["bytes"]


@pytest.mark.parametrize("lost_operation", [LATEST_STATES, SUMMARIZE_STATES])
async def test_listing_is_repeated_when_its_host_is_lost(serve, worker, monkeypatch, lost_operation):
    client = await serve()
    await fill(worker, range(2))
    ask, losses = Operations.ask, [PeerLost("the worker was lost")]

    async def ask_lossily(self, node_id, spec, *arguments, **options):
        if spec is lost_operation and losses:
            raise losses.pop()
        return None if spec is LATEST_STATES else await ask(self, node_id, spec, *arguments, **options)

    monkeypatch.setattr(Operations, "ask", ask_lossily)
    assert (len((await client.get(CHAT)).json()["conversations"]), losses) == (2, [])


@pytest.mark.parametrize("user", ["ann", None])
async def test_each_page_reads_as_much_with_ten_times_the_conversations(serve, worker, read, set_times, user):
    client = await serve(no_login=not user)
    await backfilled(worker)
    set_times(itertools.count())
    costs = []
    for numbers in (range(SMALL), range(SMALL, LARGE)):
        await fill(worker, numbers, user)
        read.clear()
        first = (await client.get(CHAT, params={"limit": 3})).json()
        second = (await client.get(CHAT, params={"limit": 3, "after": first["next"]})).json()
        assert len({one["id"] for page in (first, second) for one in page["conversations"]}) == 6
        costs.append(read.copy())
    assert_flat(*costs)


@pytest.mark.parametrize("limit", [{"max_turns_per_user": 5}, {"max_bytes_per_user": 1 << 30}], ids=str)
async def test_turn_reads_as_much_with_ten_times_the_turns_and_conversations(serve, worker, read, limit):
    await backfilled(worker)
    client = await serve(**limit)
    costs = []
    for numbers in (range(SMALL), range(SMALL, LARGE)):
        await fill(worker, numbers)
        await asyncio.gather(*(submit_unfinished(worker, f"user-{number}") for number in numbers))
        await take_turn(client, "m1", f"first-{len(costs)}", text="It adds what Python has stored to the totals")
        new_server = await serve(**limit)
        read.clear()
        await take_turn(new_server, "m1", f"second-{len(costs)}", text="Hello")
        costs.append(read.copy())
    assert_flat(*costs)


class TestEachStore:
    @pytest.fixture
    def store(self, engine_url):
        return engine_url

    async def test_pages_have_the_order_of_a_scan(self, serve, worker, set_times):
        client, anonymous = await serve(max_bytes_per_user=1 << 30), await serve(no_login=True)
        await backfilled(worker)
        set_times(number // 7 for number in itertools.count())
        for chat in chats(worker, [(7 * number) % 20 for number in range(20)]):
            await chat.send(chat.id[-4:])
        for number in range(6):  # no request can name these
            await Conversation(worker, "support", user_key("ann", f"a/{number}")).send("Hidden")
        await Conversation(worker, "support", user_key("bob", "b")).send("Bob's")
        await take_turn(client, "m1", "failed", text="crash")  # it moves the older summaries to their other queue
        await client.delete(f"{CHAT}/failed")
        await chats(worker, [0])[0].send("Again")

        by_time = sorted(((number // 7, f"c{(7 * number) % 20:03}") for number in range(1, 20)), reverse=True)
        expected = [(name, name) for name in ("c000", *(name for _, name in by_time))]
        for limit in (1, 3, 20, 21):
            assert await all_listed(client, limit=limit) == expected
        assert await all_listed(client, headers=BOB) == [("b", "Bob's")]
        assert await all_listed(anonymous, limit=4) == []
        for cursor, count in [(b"3", 20), (b"2", 0), (b"\xff", 20), (b"2030-01-01T00:00:00.001+00:00", 6)]:
            page = await client.get(CHAT, params={"limit": 50, "after": base64.b16encode(cursor).decode()})
            assert len(page.json()["conversations"]) == count, cursor

    async def test_deleted_conversation_leaves_neither_its_id_nor_its_title(self, client, worker, store):
        await backfilled(worker)
        for name in ("by-route", "by-forget", "by-command", "stays"):
            await take_turn(client, "m1", name, text=f"title-{name} " + "large " * 10_000)
        await client.delete(f"{CHAT}/by-route")
        await worker.forget(AgentId("support", user_key("ann", "by-forget")))
        await command("state", "forget", f"support/{user_key('ann', 'by-command')}", "--state", store)
        assert [name for name, _ in await all_listed(client)] == ["stays"]
        assert not [line for line in dump_of(store) if re.search("by-(route|forget|command)", line)]


async def test_backfill_keeps_what_turns_commit_meanwhile(client, worker, monkeypatch):
    await fill(worker, range(3), text="Old")
    store = registry_of(worker).store
    keys = [key for chat in chats(worker, range(3)) for key in summary_keys_of(f"support/{chat.id}").values()]
    await store.transact([Transaction([Write(key, None, None) for key in keys])])
    rows, [_, changed, deleted] = store.rows, chats(worker, range(3))
    changes = {changed.id: lambda: changed.send("Again"), deleted.id: deleted.delete}

    async def overtaken(prefix, *arguments):
        found = await rows(prefix, *arguments)
        if change := changes.pop(prefix.removeprefix("support/"), None):
            await change()
        return found

    monkeypatch.setattr(store, "rows", overtaken)
    await backfilled(worker)
    assert not changes
    assert await all_listed(client) == [("c001", "Old"), ("c000", "Old")]
    assert await stored_bytes(worker, "support", "states") == await state_bytes(worker)


class TestFailover:
    @pytest.fixture
    def store(self, redis_server):
        return redis_server.fresh_url()

    async def test_state_that_is_rewritten_without_its_transaction_gets_its_summary(
        self, client, worker, store, monkeypatch, caplog
    ):
        monkeypatch.setattr("zmqagents.state.journal.MAX_BYTES", 0)
        await backfilled(worker)
        with lost_writes(store):
            await chats(worker, [0])[0].send("Hello")
        assert await all_listed(client) == [("c000", "Hello")]
        assert "can't be repaired in full" in caplog.text
        await backfilled(worker)
        assert await all_listed(client) == [("c000", "Hello")]


class TestCustomStore:
    @pytest.fixture
    def store(self):
        return MemoryRecordStore(RecordData())

    async def test_listing_and_quotas_scan_it(self, serve, worker):
        client = await serve(max_turns_per_user=1, max_bytes_per_user=10_000)
        await take_turn(client, "m1", text="Hello")
        assert await all_listed(client) == [("c", "Hello")]
        assert problem(await client.put(f"{CHAT}/c/turns/m2", json={"text": "x" * 9_900})) == OVER_QUOTA
        await submit_unfinished(worker, "ann")
        assert problem(await client.put(f"{CHAT}/c/turns/m2", json={"text": "Hello"})) == OVER_QUOTA


async def test_expired_conversation_leaves_no_summary(worker, stored):
    await host(worker, PlainAgent(name="brief"), adapter=KeepingAdapter, expire_s=0.3)
    await Conversation(worker, "brief", user_key("ann", "c")).send("secret")
    assert stored("summary/user")
    await eventually(lambda: not stored("summary/"))


async def test_import_updates_listings_and_quotas_of_running_hosts(serve, worker, store, tmp_path):
    async def import_lines(lines):
        (tmp_path / "export").write_text(lines)
        await command("state", "import", str(tmp_path / "export"), "--partial", "--state", store)

    client = await serve(max_turns_per_user=1)
    await backfilled(worker)
    for name in ("changed", "deleted"):
        await take_turn(client, "m1", name, text=name)
    await submit_unfinished(worker, "ann")
    exported = await command("state", "export", "--state", store)
    assert not any(kind in exported for kind in ("summary/", "tally/", "backfill/"))
    before = await all_listed(client)
    await chats(worker, [0])[0].delete()
    await client.delete(f"{CHAT}/deleted")
    await take_turn(client, "m2", "changed", text="Another title", replaces="m1")

    await import_lines(exported)
    assert await all_listed(client) == before
    assert await stored_bytes(worker, "support", "states") == await state_bytes(worker)
    assert problem(await client.put(f"{CHAT}/new/turns/m1", json={"text": "Hello"})) == OVER_QUOTA
    emptied = {"agent": f"support/{user_key('ann', 'changed')}", "state": {"agent": []}}
    await import_lines(json.dumps(emptied))
    assert await all_listed(client) == [("deleted", "deleted")]


@pytest.mark.parametrize("way", ["retry", "resume", "command"])
async def test_retried_turn_counts_again_after_its_tally_was_deleted(serve, worker, store, stored, way):
    may_finish = asyncio.Event()

    async def respond(turn):
        if not may_finish.is_set() and attempts.pop():
            raise ValueError
        await may_finish.wait()
        return "Done."

    attempts = [False, True]
    await host(worker, PlainAgent(respond, "flaky"), adapter=KeepingAdapter)
    client = await serve(worker, conversations=["flaky"], max_turns_per_user=1)
    await backfilled(worker, "flaky")
    chat = Conversation(worker, "flaky", user_key("ann", "failed"))
    failed = await (await chat.submit("Hello", turn_id="m1")).job()
    with pytest.raises(ValueError):  # noqa: PT011
        await failed.result()
    for _ in range(MIN_FINISHED):
        await (await submit_unfinished(worker, "ann", "flaky")).cancel()
    await stored_bytes(worker, "flaky", "jobs")
    assert not stored("tally/")

    if way == "command":
        await command("jobs", "retry", str(failed.agent), "m1", "--state", store)
    else:
        await getattr(failed, way)()
    assert problem(await client.put("/conversations/flaky/new/turns/m1", json={"text": "Hello"})) == OVER_QUOTA
    may_finish.set()


async def test_bound_of_the_bytes_covers_every_change_and_a_recount_is_exact(worker):
    await backfilled(worker)

    async def check():
        prefix = AgentId("support", user_key("ann", ""))
        jobs = [job._listed_bytes async for job in worker.jobs(prefix, prefix=True)]
        actual = {"states": await state_bytes(worker), "jobs": sum(jobs)}
        for of, size_bytes in actual.items():
            assert await stored_bytes(worker, "support", of, is_exact=False) >= size_bytes
            for is_exact in (True, False):
                assert await stored_bytes(worker, "support", of, is_exact=is_exact) == size_bytes, (of, is_exact)

    await fill(worker, range(3), "bob")
    for numbers in (range(3), range(20), range(2), range(10, 40), range(1)):
        await fill(worker, numbers, text="x" * 1_000)
        await stored_bytes(worker, "support", "states", is_exact=False)  # it may move summaries to the total
        await stored_bytes(worker, "support", "jobs", is_exact=False)
        await check()
    await asyncio.gather(*(chat.delete() for chat in chats(worker, range(5, 35))))
    await check()


async def test_deleted_bytes_are_free_at_once_and_growth_by_python_counts(serve, worker):
    client = await serve(max_bytes_per_user=100_000)
    await backfilled(worker)
    await fill(worker, range(20), text="x" * 1_000)
    assert (await take_turn(client, "m1", text="Hello"))["state"] == "succeeded"
    await chats(worker, [0])[0].send("x" * 30_000)
    assert problem(await client.put(f"{CHAT}/c/turns/m2", json={"text": "Hello"})) == OVER_QUOTA
    await asyncio.gather(*(chat.delete() for chat in chats(worker, range(20))))
    assert (await client.put(f"{CHAT}/c/turns/m2", json={"text": "x" * 90_000})).status_code == 202


async def test_tally_is_purged_with_its_job_and_no_earlier(worker, stored):
    await fill(worker, [0])
    store = registry_of(worker).store
    [tally] = await store.list_records(QUOTA_RECORD.prefix, "", 10)
    await purge(store, POSITIONS, tally.due_ms)
    assert stored("tally/"), "its bytes still count"
    await store.transact([Transaction([Write(job_key_of_quota_record(tally.key), None, None)])])
    await purge(store, POSITIONS, 2 * tally.due_ms)
    assert not stored("tally/")


async def test_job_that_waits_for_approvers_counts_and_a_turn_that_has_asked_them_does_not(serve, worker):
    client = await serve(max_turns_per_user=1)
    await backfilled(worker)
    for name in ("a", "b"):
        [request] = (await take_turn(client, "m1", name, text="claim"))["response"]["requests"]
        assert request["approvers"] == "managers"
    await client.post("/agents/shop/k/calls/Refund", json={"order": 9}, headers={**ASYNC, "idempotency-key": "j"})
    while (await client.get("/agents/shop/k/jobs/j")).json()["state"] != "waiting":  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    assert problem(await client.put(f"{CHAT}/c/turns/m1", json={"text": "Hello"})) == OVER_QUOTA
