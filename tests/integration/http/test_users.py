"""A user's list of conversations, and the deletion of a user."""

import asyncio
import contextlib
import sqlite3
from dataclasses import dataclass

import psycopg
import pytest
import redis
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, event, rpc, type_subscription
from typer.testing import CliRunner

from tests.integration.clusters import eventually, within
from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http.indexes import backfilled
from tests.integration.http.servers import ASYNC, BOB, problem, take_turn
from tests.internals import limit_scheduler, registry_of
from zmqagents import step, wait_for_signal
from zmqagents.cli.main import app
from zmqagents.conversations import Conversation, ask, host
from zmqagents.errors import ConfigError
from zmqagents.http import create_app, user_key
from zmqagents.runtime.administration import messages as administration
from zmqagents.runtime.schema import backlog_of, markers_of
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
    assert await listed(client) == [("b", "Long " * 16), ("a", "Hello, world")]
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
        create_app(worker, agents=["shop"], allow_delete_me=True)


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
        if message.startswith("wait"):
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


class TestDeletion:
    @pytest.fixture
    def store(self, engine_url, monkeypatch):
        limit_scheduler(monkeypatch, sweep_s=0.2)
        monkeypatch.setattr(administration, "NOTICE_WAIT_S", 1.0)
        return engine_url

    @pytest.fixture
    async def running(self, cluster, store, worker):
        """The texts of the turns that are running."""
        texts = set()

        async def respond(turn):
            text = turn.input.text
            await turn.step("tool", lambda: asyncio.sleep(0, text))
            if text.startswith("spread"):
                for command in ("echo", "fail", "delegate"):
                    await worker.submit(f"{command} {text}", AgentId("archive", "shared"))
                await worker.publish_message(Note(text), TopicId("notes", text[-3:]), durable=True)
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
        await host(worker, PlainAgent(respond, "notes"), adapter=KeepingAdapter, expire_s=3_600)
        return texts

    async def fill(self, client, worker, user):
        marker = f"secret-of-{user}"
        client.headers["authorization"] = f"Bearer {user}"
        turns = {"spread": f"spread {marker}", "asks": f"approve {marker}", "large": f"{marker} " * 5_000}
        for name, text in turns.items():
            await client.put(f"/conversations/notes/{name}/turns/m1", json={"text": text})
            await within(Conversation(worker, "notes", user_key(user, name)).turn("m1").result())
        await Conversation(worker, "notes", user_key(user, "large")).send(marker)
        for turn in ("running", "queued"):
            await client.put(f"/conversations/notes/spread/turns/{turn}", json={"text": f"hang {marker}"})
        await client.post("/agents/shop/k/calls/Refund", json={"order": 7}, headers={**ASYNC, "idempotency-key": "j"})
        (await client.post("/agents/shop/k/jobs/j/signals/other", json=marker)).raise_for_status()
        await worker.remind(AgentId("shop", user_key(user, "k")), marker, in_s=3_600)
        key = backlog_of(f"shop/{user_key(user, 'k')}")  # a real one takes hundreds of jobs
        record = StoredRecord(key, 1, markers_of("none"), 0, b"", b"")
        await registry_of(worker).store.transact([Transaction([Write(key, None, record)])])

    @pytest.mark.parametrize("way", ["route", "command"])
    async def test_nothing_of_a_deleted_user_is_left_in_the_store(self, serve, worker, store, running, way):
        client = await serve(conversations=["notes"], allow_delete_me=True)
        for user in ("bob", "ann"):
            await self.fill(client, worker, user)

        def traces(user):
            words = (f"secret-of-{user}", user_key(user, "")[:-1], f'["{user}"]', rf"\xa3{user}")  # JSON, MessagePack
            return [line for line in dump_of(store) if any(word in line for word in words)]

        async def have_settled():
            jobs = [job async for job in worker.jobs(AgentId("archive", ""), prefix=True)]
            states = sorted(job.listed_status.state for job in jobs)
            return len(running) == 2 and states == ["failed"] * 2 + ["succeeded"] * 4 + ["waiting"] * 2

        async def settle():
            while not await have_settled():  # noqa: ASYNC110
                await asyncio.sleep(0.05)

        await within(settle())
        assert len(traces("ann")) > 20
        assert any("Note" in line for line in traces("ann"))
        assert sum("managers" in line and "approval/" in line for line in traces("ann")) >= 2
        bobs = [line for line in traces("bob") if "secret-of-bob" in line]
        if way == "route":
            assert (await client.delete("/me")).status_code == 204
        else:
            command = ["state", "forget", "--user", "ann", "--state", store]
            assert (await asyncio.to_thread(CliRunner().invoke, app, command)).exit_code == 0
            assert "has nothing" in (await asyncio.to_thread(CliRunner().invoke, app, command)).output
        await eventually(lambda: running == {"hang secret-of-bob"})
        assert traces("ann") == []
        assert len([line for line in traces("bob") if "secret-of-bob" in line]) == len(bobs)
        assert len((await client.get("/conversations/notes", headers=BOB)).json()["conversations"]) == 3
        await client.put("/conversations/notes/large/turns/m2", json={"text": "Back again"})
        await within(Conversation(worker, "notes", user_key("ann", "large")).turn("m2").result())
        await within(worker.stop())  # which writes what is in its memory
        assert [line for line in traces("ann") if "secret" in line or ".spread" in line or ".asks" in line] == []
