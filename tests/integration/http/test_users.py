"""A user's list of conversations, and the deletion of a user."""

import asyncio
import contextlib
import json
import re
import sqlite3
from collections import Counter
from dataclasses import dataclass
from functools import partial
from unittest.mock import AsyncMock, Mock

import psycopg
import pytest
import redis
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, event, rpc, type_subscription
from typer.testing import CliRunner

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http.indexes import backfilled
from tests.integration.http.servers import ASYNC, BOB, problem, take_turn
from tests.support.clusters import eventually, within
from tests.support.internals import limit_scheduler, registry_of
from zmqagents import User, persistent, step, wait_for_signal
from zmqagents.cli.main import app
from zmqagents.conversations import Conversation, File, TurnEnded, ask, host
from zmqagents.errors import ConfigError, StoreError
from zmqagents.http import create_app, user_key
from zmqagents.runtime.administration import messages as administration
from zmqagents.runtime.dispatch import failures
from zmqagents.runtime.durable import housekeeping, user_data
from zmqagents.runtime.durable.core.message import RetryPolicy
from zmqagents.runtime.durable.hosts import backfill
from zmqagents.runtime.durable.hosts.backfill import has_all_links
from zmqagents.runtime.schema import backlog_of, markers_of
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.reads import INTERNAL
from zmqagents.state.records import StoredRecord, Transaction, Write

LIST = "/conversations/support"


async def listed(client, **options):
    response = await client.get(LIST, **options)
    return [(one["id"], one["title"]) for one in response.raise_for_status().json()["conversations"]]


async def test_conversations_are_listed_newest_first_with_their_first_text(client):
    assert await listed(client) == []
    await take_turn(client, "m1", "a", text="Hello,\n  world")
    await take_turn(client, "m1", "b", text="Long " * 20_000)
    await take_turn(client, "m1", "failed", text="crash")
    assert await listed(client) == [("failed", "crash"), ("b", "Long " * 16), ("a", "Hello, world")]
    await client.delete(f"{LIST}/failed")
    await take_turn(client, "m2", "a", text="odd")
    first = (await client.get(LIST, params={"limit": 1})).json()
    last_turn = (await client.get(f"{LIST}/a")).json()["history"][-1]
    assert [(one["id"], one["updated"][:19]) for one in first["conversations"]] == [("a", last_turn["finished"][:19])]
    second = (await client.get(LIST, params={"limit": 1, "after": first["next"]})).json()
    assert ([one["id"] for one in second["conversations"]], second["next"]) == (["b"], None)
    await take_turn(client, "m2", "b", text="Short", replaces="m1")
    await client.delete(f"{LIST}/a")
    assert await listed(client) == [("b", "Short")]
    for name, value in [("limit", "0"), ("limit", "x"), ("after", "x")]:
        assert (await client.get(LIST, params={name: value})).json()["field"] == name
    assert problem(await client.get("/conversations/private")) == (404, "not-found")


async def test_listing_reads_no_state_and_activates_nothing(client, worker, monkeypatch):
    await backfilled(worker)
    for user, count in [("ann", 70), ("bob", 5)]:
        chats = [Conversation(worker, "support", user_key(user, f"c{number}")) for number in range(count)]
        await asyncio.gather(*(chat.send("Hello") for chat in chats))
    store, catalog = registry_of(worker).store, registry_of(worker).catalog
    for key in list(catalog.instances):
        catalog.remove(key)
    read, raw_rows = [], store.raw_rows

    async def recording(*arguments):
        read.extend(rows := await raw_rows(*arguments))
        return rows

    monkeypatch.setattr(store, "raw_rows", recording)
    assert len(await listed(client, headers=BOB)) == 5
    assert len(await listed(client, params={"limit": 100})) == 70
    assert not read
    assert not catalog.instances


async def test_users_delete_themselves_only_if_the_operator_allows_it(client, worker):
    await take_turn(client, "m1", text="Hello")
    assert problem(await client.delete("/me")) == (403, "forbidden")
    assert await listed(client) == [("c", "Hello")]
    with pytest.raises(ConfigError, match="needs authentication"):
        create_app(worker, agents=["shop"], no_login=True, allow_delete_me=True)


@dataclass
class Note:
    text: str


class Archive(RoutedAgent):
    """Is shared by all users, and has no state."""

    def __init__(self):
        super().__init__("Archive")

    @rpc
    async def on_job(self, message: str, ctx: MessageContext) -> str:
        await step("copy", lambda: message)
        if message.startswith("fail"):
            raise ValueError(message)
        if message.startswith("delegate"):
            await self.runtime.submit(f"wait {message}", AgentId("archive", "other"))
        if message.startswith("relay"):  # only the parent shows whose data this child is
            await self.runtime.submit(f"echo {message}", AgentId("archive", "other"), user="system")
        if message.startswith("wait"):
            await self.runtime.publish_message(Note("pinned"), TopicId("notes", "all"), durable=True)
            await wait_for_signal("never", approvers="managers", text=message)
        return message


@type_subscription("notes")
class Reader(RoutedAgent):
    """Its host has stopped, so its events stay in the store."""

    def __init__(self):
        super().__init__("Reader")

    @event
    async def on_note(self, message: Note, ctx: MessageContext) -> None:
        pass


@type_subscription("ends")
class Auditor(RoutedAgent):
    """Makes a dead letter of every end."""

    def __init__(self):
        super().__init__("Auditor")

    @event
    async def on_end(self, message: TurnEnded, ctx: MessageContext) -> None:
        raise ValueError(message)


@persistent()
class Relay(RoutedAgent):
    """Publishes through its outbox."""

    def __init__(self):
        super().__init__("Relay")

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> None:
        await self.publish_message(Note(message), TopicId("notes", "all"))

    async def save_state(self):
        return {}

    async def load_state(self, state):
        pass


def notify(ended):
    """Leaves the notification of a request waiting for a retry, and makes a dead letter of any other."""
    raise ConnectionError(ended) if ended.requests else ValueError(ended)


def invoke(*arguments):
    return asyncio.to_thread(CliRunner().invoke, app, arguments)


async def until(condition):
    async def poll():
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    await within(poll())


def dump_of(url):
    """Every key and value of the store."""
    if url.startswith("sqlite"):
        with contextlib.closing(sqlite3.connect(url.removeprefix("sqlite://"))) as database:
            tables = [name for [name] in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'")]
            return [repr(row) for name in tables for row in database.execute(f"SELECT * FROM {name}")]
    if url.startswith("postgresql"):
        with psycopg.connect(url) as database:
            tables = database.execute("SELECT tablename FROM pg_tables WHERE schemaname = current_schema").fetchall()
            return [repr(row) for [name] in tables for row in database.execute(f"SELECT * FROM {name}")]
    with redis.Redis.from_url(url) as client:
        readers = {b"hash": lambda key: client.hgetall(key).items(), b"zset": lambda key: client.zrange(key, 0, -1)}
        return [repr((key, item)) for key in client.scan_iter() for item in readers[client.type(key)](key)]


only_sqlite = pytest.mark.parametrize("engine_url", ["sqlite"], indirect=True)
# The messages that ``fill`` leaves for one user, by agent type and state.
SETTLED = {
    ("archive", "succeeded"): 4,
    ("archive", "failed"): 1,
    ("archive", "waiting"): 1,
    ("relay", "succeeded"): 1,
    ("reader", "queued"): 3,
    ("auditor", "failed"): 7,
    ("notes.outcome-reporter", "failed"): 6,
    ("notes.outcome-reporter", "retrying"): 1,
}


def traces_in(store, user):
    pattern = re.compile(rf"(\b|\\xa3){user}\b|{user_key(user, '')[:-1]}")  # 0xa3 starts it in MessagePack
    return list(filter(pattern.search, dump_of(store)))


async def as_if_stored_by_0_7_0(store):
    """Delete all links, and record a start as that release does."""
    links = await store.list_records("tally/@", "", 10_000)
    start = StoredRecord(f"{INTERNAL}start/old", 1, "@starts", store.now_ms(), b"")
    await store.transact(
        [Transaction([Write(start.key, None, start), *(Write(link.key, None, None) for link in links)])]
    )
    assert not await has_all_links(store)


class TestDeletion:
    @pytest.fixture
    def store(self, engine_url, monkeypatch):
        limit_scheduler(monkeypatch, sweep_s=0.2)
        monkeypatch.setattr(administration, "NOTICE_WAIT_S", 1.0)
        slow = RetryPolicy(2, ("builtins.ConnectionError",), 3_600_000, 3_600_000)
        monkeypatch.setattr("zmqagents.runtime.durable.core.message.REMINDER_RETRY", slow)
        monkeypatch.setattr(housekeeping, "LINK_CHECK_S", 0.1)
        monkeypatch.setattr(failures, "EVENT_PAUSES_MS", ())
        return engine_url

    @pytest.fixture
    async def running(self, cluster, store, worker):
        """The texts of the turns that are running."""
        texts = set()

        async def respond(turn):
            text = turn.input.text
            await turn.step("tool", lambda: asyncio.sleep(0, text))
            if text.startswith("spread"):
                for command in ("echo", "fail", "delegate", "relay"):
                    await worker.submit(f"{command} {text}", AgentId("archive", "shared"))
                await worker.publish_message(Note(text), TopicId("notes", text[-3:]), durable=True)
                await worker.submit(text, AgentId("relay", "shared"))
            if text.startswith("crash"):
                raise ValueError(text)
            if text.startswith("approve"):
                await ask(text, kind="approval", approvers="managers")
            if text.startswith("hang"):
                texts.add(text)
                try:
                    await asyncio.Event().wait()
                finally:
                    texts.remove(text)
            return text

        reader = await cluster.host(Reader, state=store)
        await worker.wait_for_agents("reader")
        await within(reader.stop())
        await Archive.register(worker, "archive", Archive)
        await Auditor.register(worker, "auditor", Auditor)
        await Relay.register(worker, "relay", Relay)
        options = {"keep_failed": True, "max_replaceable": 5, "publish_to": "ends", "on_turn_ended": notify}
        await host(worker, PlainAgent(respond, "notes"), adapter=KeepingAdapter, expire_s=3_600, **options)
        await until(lambda: has_all_links(registry_of(worker).store))
        return texts

    async def fill_and_settle(self, client, worker, running, *users):
        for user in users:
            await self.fill(client, worker, user)

        async def has_settled():
            found = Counter()
            async for message in administration.messages_of(registry_of(worker).store, ""):
                state = "retrying" if message.is_idle and message.failures else message.status
                found[message.agent.partition("/")[0], state] += 1
            return len(running) == len(users) and all(
                found[key] == count * len(users) for key, count in SETTLED.items()
            )

        await until(has_settled)

    async def fill(self, client, worker, user):
        marker = f"secret-of-{user}"
        client.headers["authorization"] = f"Bearer {user}"
        turns = {"spread": f"spread {marker}", "asks": f"approve {marker}", "large": f"{marker} " * 5_000}
        for name, text in turns.items():
            await client.put(f"/conversations/notes/{name}/turns/m1", json={"text": text})
            await within(Conversation(worker, "notes", user_key(user, name)).turn("m1").result())
        chat = Conversation(worker, "notes", user_key(user, "large"))
        await chat.send(marker, files=[File("text/plain", marker.encode(), name=marker)])
        await chat.send(marker, notice=True)
        with pytest.raises(Exception, match=marker):
            await within((await chat.submit(f"crash {marker}")).result())
        await chat.send(marker)
        await chat.update(title=marker, metadata={marker: marker})
        for turn in ("running", "queued"):
            await client.put(f"/conversations/notes/spread/turns/{turn}", json={"text": f"hang {marker}"})
        await client.post("/agents/shop/k/calls/Refund", json={"order": 7}, headers={**ASYNC, "idempotency-key": "j"})
        (await client.post("/agents/shop/k/jobs/j/signals/other", json=marker)).raise_for_status()
        await worker.remind(AgentId("shop", user_key(user, "k")), marker, in_s=3_600)
        key = backlog_of(f"shop/{user_key(user, 'k')}")  # a real one takes hundreds of jobs
        record = StoredRecord(key, 1, markers_of("none"), 0, b"", b"")
        await registry_of(worker).store.transact([Transaction([Write(key, None, record)])])

    @pytest.mark.parametrize(
        ("way", "index"),
        [
            ("route", "written"),
            pytest.param("command", "missing", marks=pytest.mark.soak),
            pytest.param("command", "backfilled", marks=pytest.mark.soak),
            pytest.param("route", "missing", marks=pytest.mark.soak),
        ],
    )
    async def test_nothing_of_a_deleted_user_is_left_in_the_store(
        self, *, serve, worker, store, running, way, index, monkeypatch
    ):
        client = await serve(conversations=["notes"], allow_delete_me=True)
        await self.fill_and_settle(client, worker, running, "bob", "ann")
        traces = partial(traces_in, store)
        assert any("pin/" in line for line in traces("ann"))
        assert sum("managers" in line and "approval/" in line for line in traces("ann")) >= 2
        if index != "written":
            monkeypatch.setattr(backfill.Backfiller, "_backfill", AsyncMock())
            await as_if_stored_by_0_7_0(registry_of(worker).store)
        if index == "backfilled":
            monkeypatch.undo()
            await until(lambda: has_all_links(registry_of(worker).store))
        bobs = [line for line in traces("bob") if "secret-of-bob" in line]
        if way == "route":
            assert (await client.delete("/me")).status_code == 204
        else:
            command = ["state", "forget", "--user", "ann", "--state", store]
            assert (await invoke(*command)).exit_code == 0
            assert "has no data" in (await invoke(*command)).output
        await eventually(lambda: running == {"hang secret-of-bob"})
        assert traces("ann") == []
        assert len([line for line in traces("bob") if "secret-of-bob" in line]) == len(bobs)
        assert len((await client.get("/conversations/notes", headers=BOB)).json()["conversations"]) == 3
        await client.put("/conversations/notes/large/turns/m2", json={"text": "Back again"})
        await within(Conversation(worker, "notes", user_key("ann", "large")).turn("m2").result())
        await within(worker.stop())  # which writes what is in its memory
        assert [line for line in traces("ann") if "secret" in line or ".spread" in line or ".asks" in line] == []

    @only_sqlite
    async def test_commands_on_one_user_read_and_show_only_that_users_data(
        self, serve, worker, store, running, monkeypatch
    ):
        await self.fill_and_settle(await serve(conversations=["notes"]), worker, running, "bob", "ann")
        await within(worker.stop())
        read, get_records, list_records = [], GroupCommit.get_records, GroupCommit.list_records

        async def getting(self, keys):
            read.extend(records := await get_records(self, keys))
            return records

        async def listing(self, prefix, after, limit):
            records = await list_records(self, prefix, after, limit)
            read.extend(records if limit > 1 else ())  # a single one shows the next agent type
            return records

        monkeypatch.setattr(GroupCommit, "get_records", getting)
        monkeypatch.setattr(GroupCommit, "list_records", listing)
        ann = ("--user", "ann", "--state", store)
        copy = (await invoke("state", "export", *ann)).stdout
        jobs = json.loads((await invoke("jobs", "list", "--json", *ann)).stdout)["jobs"]
        assert (await invoke("state", "forget", *ann)).exit_code == 0
        for word in ("secret-of-bob", user_key("bob", "")):
            assert word not in repr(read) + copy

        lines = [json.loads(line) for line in copy.splitlines()]
        [large] = [line for line in lines if line.get("agent") == f"notes/{user_key('ann', 'large')}"]
        assert (large["title"], large["metadata"]) == ("secret-of-ann", {"secret-of-ann": "secret-of-ann"})
        assert "crash secret-of-ann" in json.dumps(large["state"])
        copied = {(line["job"]["agent"], line["job"]["id"]): line["job"] for line in lines if "job" in line}
        assert copied.keys() == {(job["agent"], job["id"]) for job in jobs}
        shared = [job for (agent, _), job in copied.items() if agent.startswith("archive/")]
        assert len(shared) == 5
        assert all("secret-of-ann" in job["message"] and "timeline" not in job for job in shared)
        assert "has no data" in (await invoke("state", "export", *ann)).output
        assert (await invoke("state", "export", "--user", "", "--state", store)).exit_code == 2

    @only_sqlite
    @pytest.mark.parametrize("index", ["written", pytest.param("missing", marks=pytest.mark.soak)])
    async def test_deleted_conversation_leaves_no_notification_or_dead_event(
        self, worker, store, running, index, monkeypatch
    ):
        await host(worker, PlainAgent(name="other"), adapter=KeepingAdapter, publish_to="ends", on_turn_ended=notify)
        deleted, kept = Conversation(worker, "notes", "order-7"), Conversation(worker, "other", "order-7")
        for chat, text in [(deleted, "Hello"), (deleted, "approve secret"), (kept, "Hello")]:
            await chat.send(text)

        async def ends():
            found = [message async for message in administration.messages_of(registry_of(worker).store, "")]
            return sorted(message.agent.partition("/")[0] for message in found if message.dead or message.failures)

        async def have_failed():
            return len(await ends()) == 6

        await until(have_failed)
        if index == "missing":
            monkeypatch.setattr(backfill.Backfiller, "_backfill", AsyncMock())
            await as_if_stored_by_0_7_0(registry_of(worker).store)
        await deleted.delete()
        assert await ends() == ["auditor", "other.outcome-reporter"]
        assert [line for line in dump_of(store) if "secret" in line] == []

    @only_sqlite
    async def test_dead_events_that_were_published_for_a_user_go_with_her(self, cluster, worker, store):
        @type_subscription("notes")
        class Refuser(Reader):
            @event
            async def on_note(self, message: Note, ctx: MessageContext) -> None:
                raise ValueError

        await Relay.register(worker, "relay", Relay)
        await Refuser.register(worker, "near", Refuser)
        await Refuser.register(await cluster.host(state=store), "far", Refuser)
        await worker.wait_for_agents("far")
        for user in ("ann", "bob"):
            await worker.send_message(f"secret-of-{user}", AgentId("relay", "shared"), user=user)

        async def have_died():
            found = [message async for message in administration.messages_of(registry_of(worker).store, "")]
            return [message.dead for message in found] == [True] * 4

        await until(have_died)
        assert (await invoke("state", "forget", "--user", "ann", "--state", store)).exit_code == 0
        assert re.findall(r"secret-of-(...)", repr(dump_of(store))) == ["bob", "bob"]

    @only_sqlite
    async def test_approvers_copy_lacks_the_conversation_that_he_has_answered(self, worker, store):
        chat = Conversation(worker, "support", user_key("ann", "c"))
        [request] = (await chat.send("claim", user="ann")).requests
        await within((await chat.answer({request.id: True}, user=User("bob", groups={"managers"}))).result())
        assert "has no data" in (await invoke("state", "export", "--user", "bob", "--state", store)).output

    @only_sqlite
    @pytest.mark.parametrize("options", [{}, {"from_step": "copy"}], ids=["retry", "redo"])
    async def test_child_is_deleted_although_its_parents_journal_has_dropped_it(
        self, worker, store, running, options, monkeypatch
    ):
        class Approved(Archive):
            @rpc
            async def on_job(self, message: str, ctx: MessageContext) -> str:
                await step("copy", lambda: message)
                await wait_for_signal("go")
                await self.runtime.submit(f"echo {message}", AgentId("archive", "other"), user="system")
                raise ValueError("too late")

        await Approved.register(worker, "approved", Approved)
        for user in ("ann", "bob"):
            job = await worker.submit(f"secret-of-{user}", AgentId("approved", "shared"), user=user)
            await job.signal("go")
            with pytest.raises(ValueError, match="too late"):
                await within(job.result())
            await job.retry(force=True, **options)
        with monkeypatch.context() as outage:  # once the parent is gone
            outage.setattr(user_data, "rows_of_user", Mock(side_effect=StoreError("it is down")))
            assert (await invoke("state", "forget", "--user", "ann", "--state", store)).exit_code != 0
        await invoke("state", "forget", "--user", "ann", "--state", store)
        assert traces_in(store, "ann") == []
        assert [await job.message() async for job in worker.jobs(AgentId("archive", "other"))] == ["echo secret-of-bob"]
