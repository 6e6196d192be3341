"""A conversation's title and metadata are stored beside it, and go with it."""

import asyncio
import math

import pytest

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http.indexes import all_listed
from tests.integration.http.servers import BOB, problem, take_turn
from tests.integration.http.test_user_indexes import command
from tests.support.clusters import endpoint_of, eventually, within
from tests.support.internals import registry_of
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import BlockingClient, StateError, StoreError
from zmqagents.conversations import Conversation, Labels, host
from zmqagents.http import user_key
from zmqagents.runtime.durable import retention
from zmqagents.runtime.durable.hosts.absent_types import unavailable_in
from zmqagents.runtime.inspection import changes
from zmqagents.runtime.schema import RECEIPT, RECEIPTS, labels_of, purged_queues
from zmqagents.runtime.serialization.exceptions import THE_STORE
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import MAX_NUMBER, StoredRecord, Transaction, Write

pytestmark = pytest.mark.integration

LIST, CHAT = "/conversations/support", "/conversations/support/c"
AGENT = f"support/{user_key('ann', 'c')}"


@pytest.fixture
async def chat(worker):
    conversation = Conversation(worker, "support", user_key("ann", "c"))
    await conversation.send("Hello")
    return conversation


async def stored_labels(worker, agent=AGENT):
    [record] = await registry_of(worker).store.get_records([labels_of(agent)])
    return record


async def listed(client):
    [found] = (await client.get(LIST)).json()["conversations"]
    return {name: value for name, value in found.items() if name not in ("id", "updated")}


class TestOnEachStore:
    @pytest.fixture
    def store(self, engine_url):
        return engine_url

    async def test_patch_changes_only_the_members_that_it_has(self, client, chat):
        assert (await client.patch(CHAT, json={"title": "Tee ☕", "metadata": {"tags": ["a"]}})).status_code == 204
        assert await listed(client) == {"title": "Tee ☕", "metadata": {"tags": ["a"]}}
        await client.patch(CHAT, json={"metadata": {"pinned": True}})
        await chat.send("The host still owns its row.")
        assert await listed(client) == {"title": "Tee ☕", "metadata": {"pinned": True}}
        assert (await client.get(CHAT)).json().items() >= (await listed(client)).items()
        await client.patch(CHAT, json={"title": "", "metadata": {}})
        assert await listed(client) == {"title": "Hello"}
        assert (await client.get(CHAT)).json().keys().isdisjoint({"title", "metadata"})

    async def test_concurrent_updates_of_title_and_metadata_both_stand(self, chat):
        assert await asyncio.gather(chat.update(title="Tea"), chat.update(metadata={"a": 1})) == [True, True]
        assert await chat.labels() == Labels("Tea", {"a": 1})

    @pytest.mark.parametrize("way", ["route", "user", "command"])
    async def test_update_between_the_steps_of_a_deletion_leaves_nothing(
        self, serve, store, worker, chat, way, monkeypatch
    ):
        client, forget, updates = await serve(allow_delete_me=True), GroupCommit.forget, []
        loop = asyncio.get_running_loop()

        async def update_and_forget(self, keys):
            if AGENT in keys:  # its records are deleted by now
                updates.append(
                    await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(chat.update(title="B"), loop))
                )
            await forget(self, keys)

        await chat.update(title="A")
        monkeypatch.setattr(GroupCommit, "forget", update_and_forget)
        if way == "command":
            await command("state", "forget", AGENT, "--state", store)
        else:
            assert (await client.delete(CHAT if way == "route" else "/me")).status_code == 204
        assert (updates[0], await stored_labels(worker)) == (True, None)

    async def test_deletion_between_the_steps_of_an_update_leaves_nothing(self, worker, chat, monkeypatch):
        store = registry_of(worker).store
        transact = store.transact

        async def delete_and_transact(transactions):
            if any(write.record and write.key == labels_of(AGENT) for one in transactions for write in one.writes):
                await chat.delete()
            return await transact(transactions)

        monkeypatch.setattr(store, "transact", delete_and_transact)
        assert (await chat.update(title="Late"), await stored_labels(worker)) == (False, None)

    async def test_labels_expire_with_their_conversation_and_its_receipts_stay(self, pass_a_day, worker):
        await host(worker, PlainAgent(name="brief"), adapter=KeepingAdapter, expire_s=3_600)
        chat, store = Conversation(worker, "brief", "c"), registry_of(worker).store
        receipt = StoredRecord(RECEIPT.of("brief/c") + "event", 1, RECEIPTS.name, MAX_NUMBER, b"", b"")
        await store.transact([Transaction([Write(receipt.key, None, receipt)])])
        await chat.send("Hello")
        assert await chat.update(title="Tea")

        async def expired():
            while await store.rows("brief/c", "", 1):  # noqa: ASYNC110
                await asyncio.sleep(0.02)

        pass_a_day()
        await within(expired())
        assert await store.get_records([labels_of("brief/c"), receipt.key]) == [None, receipt]


async def test_labels_outlast_every_purge(worker, chat):
    await chat.update(title="Tea")
    for queue in (*purged_queues(by_sweep=True), *purged_queues(by_sweep=False)):
        await retention.purge(registry_of(worker).store, queue, MAX_NUMBER // 2)
    assert await chat.labels() == Labels("Tea")


async def test_unknown_conversation_and_that_of_another_user_get_404(client, chat, stored):
    assert problem(await client.patch(CHAT, json={"title": "Mine"}, headers=BOB)) == (404, "not-found")
    assert problem(await client.patch(f"{LIST}/new", json={"title": "Mine"})) == (404, "not-found")
    await chat.update(title="Tea")
    assert "title" not in (await client.get(CHAT, headers=BOB)).json()
    assert (stored("Mine"), stored(user_key("bob", "")), stored(user_key("ann", "new"))) == ([], [], [])


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ('{"title": "%s"}' % ("x" * 201), "title"),
        ('{"title": 7}', "title"),
        ('{"title": null}', "title"),
        (r'{"title": "a\u0000"}', "title"),
        (r'{"title": "\ud83d"}', None),
        ('{"metadata": [1]}', "metadata"),
        (r'{"title": "Valid", "metadata": {"a": "\ud83d"}}', None),
        ('{"metadata": {"a": "x%s"}}' % ("é" * 2_044), "metadata"),
        ('{"name": "Tea"}', "name"),
    ],
    ids=lambda value: str(value)[:24],
)
async def test_invalid_body_is_refused_and_changes_nothing(client, chat, body, field):
    response = await client.patch(CHAT, content=body, headers={"content-type": "application/json"})
    assert problem(response) == ((422, "invalid-request") if field else (400, "invalid-json"))
    assert (field or "surrogate") in response.json()["detail"]
    assert await chat.labels() == Labels()


async def test_longest_labels_are_taken_and_invalid_arguments_raise(chat):
    longest = Labels("😀" * 200, {"a": "é" * 2_044})
    assert await chat.update(**vars(longest))
    for labels in ({"title": 7}, {"metadata": "pinned"}):
        with pytest.raises(TypeError, match=next(iter(labels))):
            await chat.update(**labels)
    with pytest.raises(ValueError, match="lone surrogate"):
        await chat.update(title="\ud83d")
    for value in (math.nan, object(), "\ud83d"):
        with pytest.raises(ValueError, match="has to be JSON"):
            await chat.update(metadata={"a": value})
    assert await chat.labels() == longest


@pytest.mark.parametrize("method", ["send", "submit"])
async def test_tool_of_the_first_turn_and_on_turn_ended_can_update(worker, method):
    chat, updates = Conversation(worker, "titled", "c"), []

    async def respond(turn):
        updates.append(await turn.step("rename", lambda: chat.update(title="Tea")))
        return "Renamed."

    async def on_turn_ended(event):
        updates.append(await chat.update(metadata={"outcome": event.outcome}))

    await host(worker, PlainAgent(respond, "titled"), adapter=KeepingAdapter, on_turn_ended=on_turn_ended)
    await getattr(chat, method)("Hello")
    await eventually(lambda: updates == [True, True])
    assert await chat.labels() == Labels("Tea", {"outcome": "succeeded"})


@pytest.mark.parametrize("is_step", [True, False])
async def test_replay_repeats_an_update_only_outside_a_step_and_then_warns(worker, is_step):
    chat, failures = Conversation(worker, "titled", "c"), [ConnectionError()]

    async def respond(turn):
        await (turn.step("rename", lambda: chat.update(title="Tea")) if is_step else chat.update(title="Tea"))
        await turn.step("model", lambda: asyncio.sleep(0))
        if failures:
            raise failures.pop()
        return "Done."

    await host(worker, PlainAgent(respond, "titled"), adapter=KeepingAdapter)
    turn = await chat.submit("Hello")
    with pytest.raises(ConnectionError):
        await turn.result()
    await chat.update(title="Mine")
    await turn.retry()
    await turn.result()
    has_warned = "the update of Conversation(" in str((await turn.status()).warnings)
    assert ((await chat.labels()).title, has_warned) == (("Mine", False) if is_step else ("Tea", True))


async def test_failed_read_of_labels_is_an_outage_and_fails_the_list(client, cluster, worker, chat, monkeypatch):
    store = registry_of(worker).store
    get_records = store.get_records

    async def fail_for_labels(keys):
        if labels_of(AGENT) in keys:
            raise StoreError("the store is down")
        return await get_records(keys)

    monkeypatch.setattr(store, "get_records", fail_for_labels)
    assert [problem(await client.get(path)) for path in (LIST, CHAT)] == 2 * [(503, "unavailable")]
    with pytest.raises(StateError) as failure:
        await Conversation(await cluster.host(), "support", chat.id).update(title="Tea")
    assert unavailable_in(failure.value) == THE_STORE, "a job waits for the store"


@pytest.mark.parametrize("store", [None])
async def test_update_needs_a_store(client, chat):
    response = await client.patch(CHAT, json={"title": "Tea"})
    assert (problem(response), "store" in response.json()["detail"]) == ((501, "not-implemented"), True)


@pytest.mark.parametrize("store", [MemoryRecordStore(RecordData())], ids=["custom"])
async def test_custom_store_with_records_has_labels(client, worker):
    await take_turn(client, "m1", text="Hello")
    await client.patch(CHAT, json={"title": "Tea"})
    assert await all_listed(client) == [("c", "Tea")]
    await client.delete(CHAT)
    assert await stored_labels(worker) is None


async def test_page_of_another_site_may_patch(serve):
    client = await serve(allowed_origins=["https://app.test"])
    preflight = {"origin": "https://app.test", "access-control-request-method": "PATCH"}
    assert (await client.options(CHAT, headers=preflight)).status_code == 200


async def test_blocking_client_updates_and_follows_changes(worker, chat, monkeypatch):
    monkeypatch.setattr(changes, "WATCH_S", 0.02)

    def rename():
        with BlockingClient(cluster=worker.config.cluster, discovery="none", seeds=[endpoint_of(worker)]) as client:
            ann = client.conversation("support", chat.id)
            events = ann.changes()
            return next(events), ann.update(title="Tea"), next(events), ann.labels()

    assert await asyncio.to_thread(rename) == (None, True, None, Labels("Tea"))
