"""A history loses no turn and no file: what its state has no room for is archived."""

import random

import pytest
from autogen_agentchat.agents import BaseChatAgent
from autogen_agentchat.base import Response
from autogen_agentchat.messages import TextMessage
from autogen_core import AgentId, CancellationToken

from tests.integration.conversations.plain import PlainAgent
from tests.integration.conversations.test_history_size import StateAdapter, noise
from tests.support.clusters import within
from tests.support.internals import registry_of
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import JobConflictError
from zmqagents.agentchat import RemoteAgent
from zmqagents.conversations import Conversation, File, TurnResponse, host
from zmqagents.http import user_key
from zmqagents.runtime.activations.archives import CHECK_MS, keys_under
from zmqagents.runtime.administration import backup
from zmqagents.runtime.api.client import internals_of
from zmqagents.runtime.durable import retention
from zmqagents.runtime.schema import ARCHIVE_HEADS, USAGE, archives_of
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import ABSENT, StoredRecord

pytestmark = pytest.mark.integration

KEY = user_key("ann", "c")
AGENT = f"plain/{KEY}"
LATEST = 4
LIMIT_BYTES = 256 << 10


@pytest.fixture(autouse=True)
def short_transcripts(monkeypatch):
    monkeypatch.setattr("zmqagents.conversations.history.transcript.LATEST_TURNS", LATEST)


def respond(turn):
    """The state has the latest files, and so shares them with the history. Consecutive outputs are alike."""
    files = [*(turn.state or []), *(file.content for file in turn.input.files)][-2:]
    return files, TurnResponse(turn.input.text.upper(), output=output_of(turn.input.text))


def output_of(text):
    return {"notes": noise(700).hex(), "last": text}


def photo(number, size_bytes=20_000):
    return File("image/png", noise(size_bytes, number), name=f"{number}.png")


@pytest.fixture
def start(cluster, store):
    """Starts a host, and then closes the previous one."""
    hosts = []

    async def start_host(*, state=store, max_message_bytes=LIMIT_BYTES, **options):
        hosts.append(await cluster.host(state=state, max_message_bytes=max_message_bytes))
        await host(hosts[-1], PlainAgent(respond), adapter=StateAdapter, **options)
        if len(hosts) > 1:
            await within(hosts.pop(0).close())
        return hosts[0], Conversation(hosts[0], "plain", KEY)

    return start_host


async def fill(chat, numbers=range(10), size_bytes=20_000):
    for number in numbers:
        await chat.send(f"m{number}", files=[photo(number, size_bytes)], turn_id=f"t{number}")


async def all_entries(chat, last=None):
    entries = []
    while page := await chat.history(last, before=entries[0].turn_id if entries else None):
        entries[:0] = page
    return entries


async def photos_in(chat):
    return [file for entry in await all_entries(chat) for file in entry.files]


async def archived(runtime):
    return await keys_under(registry_of(runtime).store, archives_of(AGENT))


async def purge_after(runtime, days):
    store = registry_of(runtime).store
    await retention.purge(store, ARCHIVE_HEADS, store.now_ms() + days * CHECK_MS + 1)


@pytest.mark.parametrize("seed", range(3))
async def test_paged_history_equals_a_plain_list(start, seed):
    chance = random.Random(seed)
    data = RecordData()

    def restart():
        if seed:
            return start(state=MemoryRecordStore(data))
        return start(state=None, max_message_bytes=4 << 20)  # the conversation migrates

    _, chat = await restart()
    expected = []
    for number in range(30):
        files = tuple(photo(number, chance.choice([10, 2_000, 25_000])) for _ in range(chance.randrange(3)))
        replaces = expected[-1][0] if expected and chance.random() < 0.2 else None
        if replaces:
            expected[-1] = (*expected[-1][:-1], True)
        message = {"text": f"m{number}", "files": files, "turn_id": f"t{number}", "replaces": replaces}
        if seed and chance.random() < 0.5:
            await (await chat.submit(**message)).result()
        else:
            await chat.send(**message)
        expected.append((f"t{number}", f"m{number}", files, output_of(f"m{number}"), False))
        if chance.random() < 0.1:
            _, chat = await restart()
        if number % 10 == 9:
            entries = await all_entries(chat, chance.choice([None, 1, 3]))
            pairs = zip(entries[::2], entries[1::2], strict=True)
            assert [(own.turn_id, own.text, own.files, said.data, own.cancelled) for own, said in pairs] == expected
            assert not any(entry.truncated for entry in entries)


async def test_history_returns_only_the_latest_turns_in_as_many_messages_as_they_need(start, cluster):
    await start()
    chat = Conversation(await cluster.host(max_message_bytes=LIMIT_BYTES), "plain", KEY)
    photos = [photo(number, 60_000) for number in range(6)]
    for file in photos:
        await chat.send(files=[file])

    assert [entry.files[0] for entry in (await chat.history())[::2]] == photos[-LATEST:]
    assert await chat.history(100) == await chat.history()


async def test_host_that_borrows_its_store_archives_there(start, cluster, store):
    lender = await cluster.host(state=store, max_message_bytes=LIMIT_BYTES)
    await fill((await start(state="cluster"))[1])

    assert await archived(lender)
    assert await photos_in((await start(state="cluster"))[1]) == [photo(number) for number in range(10)]


async def test_id_is_a_repeat_only_among_the_latest_turns_and_paging_still_ends(start):
    _, chat = await start()
    await fill(chat)
    with pytest.raises(JobConflictError):
        await chat.send("Other", turn_id="t6")
    await chat.send("Other", turn_id="t1")
    await fill(chat, range(10, 15))

    texts = [entry.text for entry in (await all_entries(chat, 1))[::2]]
    assert texts == [*(f"m{number}" for number in range(10)), "Other", *(f"m{number}" for number in range(10, 15))]


async def test_new_turn_of_a_loaded_conversation_reads_no_archived_one(start, monkeypatch):
    await fill((await start())[1])
    keys, get_records = [], GroupCommit.get_records
    monkeypatch.setattr(GroupCommit, "get_records", lambda store, own: keys.extend(own) or get_records(store, own))
    _, chat = await start()
    await (await chat.submit("Hello", turn_id="new")).result()

    assert keys
    assert not [key for key in keys if key.startswith(archives_of(AGENT))]


async def test_max_history_deletes_archived_turns_and_contents(start):
    await fill((await start())[1])
    runtime, chat = await start(max_history=3)
    await fill(chat, range(10, 13))

    assert await photos_in(chat) == [photo(10), photo(11), photo(12)]
    assert [key.split("/", 6)[-1] for key in await archived(runtime)] == ["whole/10", "~"]


async def test_migrate_and_loading_a_saved_state_keep_the_history(start):
    await fill((await start())[1])
    runtime, chat = await start(version=2, migrate=lambda *_: [])
    saved = await runtime.agent_save_state(AgentId.from_str(AGENT))
    await fill(chat, range(10, 16))
    await runtime.agent_load_state(AgentId.from_str(AGENT), saved)
    await fill(chat, range(20, 26))

    assert await photos_in(chat) == [photo(number) for number in (*range(10), *range(20, 26))]
    with pytest.raises(ValueError, match="no such turn"):
        await chat.history(before="t10")


async def test_migration_without_a_store_keeps_all_turns_and_the_newest_files_that_fit(start, caplog):
    await fill((await start(state=None, max_message_bytes=2 * LIMIT_BYTES))[1], range(14), 30_000)
    entries = await all_entries((await start(state=None, max_message_bytes=2 * LIMIT_BYTES))[1])

    assert [entry.text for entry in entries[::2]] == [f"m{number}" for number in range(14)]
    assert (entries[0].truncated, entries[-10].files) == (True, (photo(9, 30_000),))
    assert "don't fit into max_message_bytes" in caplog.text


async def test_orphaned_archive_is_purged_and_no_new_conversation_sees_it(start):
    runtime, chat = await start()
    await fill(chat)
    orphans = await archived(runtime)
    await runtime.agent_load_state(AgentId.from_str(AGENT), {"agent": None})
    await fill(chat, range(10, 16))
    assert await photos_in(chat) == [photo(number) for number in range(10, 16)]
    own = [key for key in await archived(runtime) if key not in orphans]

    await purge_after(runtime, days=1)
    assert len(await archived(runtime)) == len(own) + len(orphans)  # an import may be about to bring its state
    await purge_after(runtime, days=3)
    assert await archived(runtime) == own


async def test_reset_by_a_remote_agent_deletes_the_archive(there):
    class Echo(BaseChatAgent):
        produced_message_types = (TextMessage,)

        async def on_messages(self, messages, cancellation_token):
            return Response(chat_message=TextMessage(content="Fine.", source=self.name))

        async def on_reset(self, cancellation_token):
            pass

    await host(there, lambda: Echo("plain", "Agrees."), name="plain")
    chat = Conversation(there, "plain", KEY)
    for _ in range(LATEST + 1):
        await chat.send("Hi")
    assert await archived(there)
    await RemoteAgent(there, "plain", conversation=KEY).on_reset(CancellationToken())

    assert (await archived(there), await chat.history()) == ([], [])


async def test_users_copy_has_each_turn_whole(start):
    runtime, chat = await start()
    await fill(chat)
    [first, *lines] = [line async for line in backup.export_user(registry_of(runtime).store, "ann")]

    whole = [turn for turn in first["state"]["conversation"]["latest_turns"] if "archived" not in turn]
    assert [turn["id"] for turn in (*whole, *(line["turn"] for line in lines))] == [f"t{n}" for n in range(9, -1, -1)]
    assert all(line["turn"]["input"]["files"][0]["content"] for line in lines)


class TestOnEachStore:
    @pytest.fixture
    def store(self, engine_url):
        return engine_url

    async def test_export_has_the_archive_and_each_deletion_takes_it(self, start):
        runtime, chat = await start()
        store = registry_of(runtime).store
        await fill(chat)
        lines = [backup.parse_document(line, str) async for line in backup.export_documents(store, "plain/", [])]

        for deletion in ("conversation", "user", "expiry"):
            if deletion == "conversation":
                await chat.delete()
            elif deletion == "user":
                await internals_of(runtime).forget_user("ann")
            else:
                await retention.delete_unused_agent(store, StoredRecord(USAGE.of(AGENT), ABSENT, "", 0, b""))
            assert await archived(runtime) == []
            await backup.import_records(store, [value for _, value in lines if isinstance(value, StoredRecord)])
            await backup.import_rows(store, {key: value for key, value in lines if isinstance(value, bytes)}, [])
            runtime, chat = await start()
            store = registry_of(runtime).store
            assert await photos_in(chat) == [photo(number) for number in range(10)]
