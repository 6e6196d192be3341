"""A conversation is listed from the moment that its first turn is accepted, for as long as it has something to show."""

import asyncio
import itertools
from collections import Counter

import pytest
from playwright.async_api import expect

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http.ai_sdk_clients import chat_request
from tests.integration.http.cashier import Cashier
from tests.integration.http.indexes import all_listed, backfilled
from tests.integration.http.servers import BOB, stream, take_turn
from tests.integration.http.test_page_turns import button, say, visit  # noqa: F401 - a fixture
from tests.integration.http.test_user_indexes import assert_flat, command, read  # noqa: F401 - a fixture
from tests.integration.http.test_users import dump_of
from tests.support.clusters import eventually, within
from tests.support.internals import registry_of
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import InvalidAnswerError, StoreError, wait_for_signal
from zmqagents.conversations import Conversation, File, TurnInput, host
from zmqagents.conversations.messages import ConversationTurn, dump
from zmqagents.http import user_key
from zmqagents.runtime.durable.core.message import Kind
from zmqagents.runtime.inspection.summaries import StateSummaries
from zmqagents.runtime.schema import key_of
from zmqagents.state.records import Transaction, Write

pytestmark = pytest.mark.integration

LIST, CHAT = "/conversations/support", "/conversations/support/c"
PROVISIONAL = "/provisional"


@pytest.fixture
def cashier():
    return Cashier()


@pytest.fixture
async def client(serve, worker):
    await backfilled(worker)
    return await serve(agents=[], conversations=["support", "cashier", "late"], allow_delete_me=True)


def chat_of(runtime, name="support", conversation_id="c", user="ann"):
    return Conversation(runtime, name, user_key(user, conversation_id))


async def queued(chat, text="", **fields):
    """A turn that doesn't start. `Conversation.submit` takes no delay."""
    message = ConversationTurn(dump(TurnInput(text, **fields)), "")
    return chat.turn((await chat._runtime.submit(message, await chat.agent_id(), in_s=3_600)).id)


async def failed(chat, text, **options):
    turn = await chat.submit(text, **options)
    with pytest.raises(OSError):  # noqa: PT011 - the scripts raise several kinds
        await turn.result()
    return turn


async def expire(worker, turn):
    """Deletes its job, as the purge does."""
    key = key_of(str(await turn.conversation.agent_id()), Kind.JOB, turn.id)
    await registry_of(worker).store.transact([Transaction([Write(key, None, None)])])


async def leave_paid_call(worker, cashier, **options):
    await cashier.host(worker, **options)
    cashier.is_down = True
    with pytest.raises(ConnectionError):
        await chat_of(worker, "cashier").send("pay 41")
    cashier.is_down = False


class TestOnEachStore:
    @pytest.fixture
    def store(self, engine_url):
        return engine_url

    async def test_unfinished_and_failed_chats_are_listed_in_order_renamed_and_deleted(self, client, worker, store):
        await take_turn(client, "m1", "1-done", text="Hello")
        await take_turn(client, "m1", "2-failed", text="crash  at\nonce")
        await chat_of(worker, conversation_id="3-sent").send("Sent")
        await queued(chat_of(worker, conversation_id="4-queued"), "Later")
        await client.put(f"{LIST}/5-running/turns/m1", json={"text": "wait /never"})
        await client.put(f"{LIST}/5-running/turns/m2", json={"text": "And then"})
        await take_turn(client, "m2", "1-done", text="crash")  # a later turn moves a chat only when it has finished
        titles = {"5-running": "wait /never", "4-queued": "Later", "3-sent": "Sent", "2-failed": "crash at once"}
        for limit in (1, 2, 10):
            assert await all_listed(client, limit=limit) == [*titles.items(), ("1-done", "Hello")]
        assert await all_listed(client, headers=BOB) == []

        for name in titles:
            assert (await client.patch(f"{LIST}/{name}", json={"title": "Mine"})).status_code == 204
            assert (name, "Mine") in await all_listed(client)
            assert (await client.delete(f"{LIST}/{name}")).status_code == 204
        assert not [line for line in dump_of(store) if PROVISIONAL in line]
        assert await all_listed(client) == [("1-done", "Hello")]

    async def test_deleting_a_user_removes_a_chat_whose_turn_runs(self, client, store):
        for headers in (None, BOB):
            await client.put(f"{CHAT}/turns/m1", json={"text": "wait /never"}, headers=headers)
        assert (await client.delete("/me")).status_code == 204
        assert not [line for line in dump_of(store) if PROVISIONAL in line and user_key("ann", "") in line]
        assert (await all_listed(client), await all_listed(client, headers=BOB)) == ([], [("c", "wait /never")])


@pytest.mark.parametrize("entry", ["ai-sdk", "ag-ui", "a2a"])
async def test_each_protocol_lists_its_running_first_turn_and_then_the_finished_one(client, gate, stored, entry):
    text = f"wait {gate}"
    message = {"messageId": "m", "contextId": "c", "role": "ROLE_USER", "parts": [{"text": text}]}
    path, body = {
        "ai-sdk": ("/ai-sdk/support", chat_request(text)),
        "ag-ui": (
            "/ag-ui/support",
            {"threadId": "c", "runId": "r", "messages": [{"id": "m", "role": "user", "content": text}]},
        ),
        "a2a": ("/a2a/support/message:stream", {"message": message}),
    }[entry]
    async with stream(client, path, "POST", json=body, headers={"a2a-version": "1.0"}) as events:
        await anext(event async for event in events if "Thinking" in str(event.data))
        assert await all_listed(client) == [("c", text[:80])]
        gate.touch()
        async for _ in events:
            pass
    assert not stored(PROVISIONAL)
    assert await all_listed(client) == [("c", text[:80])]


@pytest.mark.parametrize("user", ["ann", None])
@pytest.mark.parametrize("kind", ["indexed", "backfilling", "custom"])
class TestWithAndWithoutIndex:
    @pytest.fixture
    def store(self, kind, tmp_path):
        return MemoryRecordStore(RecordData()) if kind == "custom" else f"sqlite://{tmp_path}/state.db"

    async def test_each_chat_is_listed_once_and_only_for_its_user(self, serve, worker, monkeypatch, kind, user):
        client = await serve(no_login=not user)
        if kind == "indexed":
            await backfilled(worker)
        else:
            monkeypatch.setattr(StateSummaries, "_epoch", lambda *_: asyncio.sleep(0))
        await failed(chat_of(worker, conversation_id="other", user="bob"), "crash")
        await take_turn(client, "m1", "a", text="Hello")
        await take_turn(client, "m1", "b", text="crash")
        await take_turn(client, "m2", "a", text="crash")
        assert await all_listed(client, limit=1) == [("b", "crash"), ("a", "Hello")]


async def test_turn_that_waits_for_a_signal_is_listed(client, worker):
    await host(worker, PlainAgent(lambda _: wait_for_signal("go"), "late"), adapter=KeepingAdapter)
    turn = await chat_of(worker, "late").submit("Tell me when")
    await anext(status async for status in turn.parts(with_status=True) if status.state == "waiting")
    assert await all_listed(client, "late") == [("c", "Tell me when")]


async def test_turn_from_before_any_host_is_listed_and_renamed_but_a_stray_answer_is_not(client, worker):
    await queued(chat_of(worker, "late"), "Later")
    answer = await chat_of(worker, "late", "stray").answer({"r": True})
    await host(worker, PlainAgent(name="late"), adapter=KeepingAdapter)
    with pytest.raises(InvalidAnswerError):
        await answer.result()
    assert await all_listed(client, "late") == [("c", "Later")]
    assert await chat_of(worker, "late").update(title="Tea")
    assert await all_listed(client, "late") == [("c", "Tea")]


async def test_title_of_a_chat_that_never_ran_is_deleted_with_its_entry(client, worker):
    chat = chat_of(worker, "late")
    turn = await queued(chat, "Later")
    await host(worker, PlainAgent(name="late"), adapter=KeepingAdapter)
    assert await chat.update(title="Tea")
    await (await turn.job()).cancel()
    assert await all_listed(client, "late") == []
    await chat.send("Anew")
    assert await all_listed(client, "late") == [("c", "Anew")]


async def test_title_is_that_of_the_turn_which_the_chat_shows_and_skips_what_is_no_users_text(client, worker):
    chat = chat_of(worker)
    await failed(chat, "crash first")
    await failed(chat, "crash \ud83d second")
    assert await all_listed(client) == [("c", "crash ? second")]
    await queued(chat, "Your report is ready", notice=True)
    await queued(chat, files=(File("text/plain", b"tea"),))
    assert await all_listed(client) == [("c", "")]
    await queued(chat, "Third")
    assert await all_listed(client) == [("c", "Third")]


async def test_reads_and_refused_messages_list_nothing(serve, worker, stored):
    client = await serve(max_bytes_per_user=1_000)
    assert (await client.get(CHAT)).json()["history"] == []
    for body in ({"text": ""}, {"text": "x" * 1_000}, {"answers": {"r": True}}, {"text": "Hi", "replaces": "m0"}):
        assert (await client.put(f"{CHAT}/turns/m1", json=body)).is_client_error
    assert (stored(PROVISIONAL), await all_listed(client)) == ([], [])


@pytest.mark.parametrize("keep", [None, True])
async def test_stopped_first_turn_is_listed_only_if_it_is_kept(client, worker, stored, keep):
    turn = await chat_of(worker).submit("wait /never")
    await anext(turn.parts())
    assert await turn.cancel(keep=keep)
    assert await all_listed(client) == ([("c", "wait /never")] if keep else [])
    assert not stored(PROVISIONAL)


@pytest.mark.parametrize("way", ["retry", "command"])
async def test_stopped_first_turn_is_listed_again_when_it_is_retried(client, worker, store, way):
    turn = await queued(chat_of(worker), "wait /never")
    await turn.cancel()
    assert await all_listed(client) == []
    if way == "command":
        await command("jobs", "retry", str(await turn.conversation.agent_id()), turn.id, "--state", store)
    else:
        await turn.retry()
    assert await all_listed(client) == [("c", "wait /never")]


async def test_failed_turn_without_effect_leaves_the_list_with_its_job_even_if_the_store_is_full(
    client, worker, stored, monkeypatch
):
    async def refuse(_):
        raise StoreError("the disk is full")

    await expire(worker, await failed(chat_of(worker), "crash"))
    with monkeypatch.context() as patch:
        patch.setattr(registry_of(worker).store, "transact", refuse)
        assert await all_listed(client) == []
    assert (await all_listed(client), stored(PROVISIONAL)) == ([], [])


@pytest.mark.parametrize("method", ["send", "submit"])
async def test_failed_turn_that_has_paid_is_listed_and_shown_without_a_job(client, worker, cashier, method):
    if method == "send":
        await leave_paid_call(worker, cashier)
    else:
        await cashier.host(worker)
        cashier.is_down = True
        await expire(worker, await failed(chat_of(worker, "cashier"), "pay 41"))
        cashier.is_down = False
    assert await all_listed(client, "cashier") == [("c", "pay 41")]
    message, response = (await client.get("/conversations/cashier/c")).json()["history"]
    assert (message["text"], response["failed"], "Paid." in str(response["messages"])) == ("pay 41", True, True)
    await chat_of(worker, "cashier").send("Next")
    assert await all_listed(client, "cashier") == [("c", "pay 41")]


async def test_failed_call_that_no_message_will_keep_is_not_listed(client, worker, cashier):
    await leave_paid_call(worker, cashier, keep_failed=False)
    with pytest.raises(FileNotFoundError):
        await chat_of(worker).send("crash")
    assert (await all_listed(client, "cashier"), await all_listed(client)) == ([], [])
    assert (await client.get("/conversations/cashier/c")).json()["history"] == []


async def test_failed_first_turn_expires_with_its_conversation(pass_a_day, client, worker, cashier, stored):
    await cashier.host(worker, expire_s=3_600)
    cashier.is_down = True
    await failed(chat_of(worker, "cashier"), "Hello", retention_s=7 * 86_400)
    assert await all_listed(client, "cashier") == [("c", "Hello")]
    pass_a_day()
    await eventually(lambda: not stored(PROVISIONAL))
    assert await all_listed(client, "cashier") == []


async def test_failed_first_turn_is_listed_after_an_export_and_an_import(client, store, tmp_path):
    await take_turn(client, "m1", text="crash")
    (tmp_path / "export").write_text(await command("state", "export", "--state", store))
    await client.delete(CHAT)
    await command("state", "import", str(tmp_path / "export"), "--partial", "--state", store)
    assert await all_listed(client) == [("c", "crash")]


async def test_turn_that_finishes_during_a_listing_is_listed_once(client, worker, gate, monkeypatch):
    turn = await chat_of(worker).submit(f"wait {gate}")
    store = registry_of(worker).store
    list_records = store.list_records

    async def finish_first(prefix, *arguments):
        if prefix == key_of(str(await turn.conversation.agent_id()), Kind.JOB, "") and not gate.exists():
            gate.touch()
            await turn.result()
        return await list_records(prefix, *arguments)

    monkeypatch.setattr(store, "list_records", finish_first)
    assert ([name for name, _ in await all_listed(client)], gate.exists()) == (["c"], True)


async def test_turn_that_is_submitted_during_a_listing_of_its_stopped_chat_stays_listed(client, worker, monkeypatch):
    chat, store = chat_of(worker), registry_of(worker).store
    await (await queued(chat, "Stopped")).cancel()
    transact = store.transact

    async def submit_first(transactions):
        if PROVISIONAL in repr(transactions):
            await queued(chat, "Again")
        return await transact(transactions)

    monkeypatch.setattr(store, "transact", submit_first)
    assert (await all_listed(client), await all_listed(client)) == ([], [("c", "Again")])


async def test_page_reads_as_much_with_ten_times_the_unfinished_chats(client, worker, read, monkeypatch):  # noqa: F811
    clock, costs = registry_of(worker).store.engine.clock, []
    times_us = itertools.count(clock.now_us(), 1_000)  # a page has all chats of a millisecond
    monkeypatch.setattr(type(clock), "now_us", lambda _: next(times_us))
    for numbers in (range(16), range(16, 160)):
        chats = [chat_of(worker, conversation_id=f"c{number:03}") for number in numbers]
        await within(asyncio.gather(*(queued(chat, "Later") for chat in chats)))
        read.clear()
        assert len((await client.get(LIST, params={"limit": 3})).json()["conversations"]) == 3
        costs.append(Counter(read))
    assert_flat(*costs)


@pytest.mark.slow
async def test_page_lists_a_chat_while_its_first_turn_runs_and_after_it_has_failed(worker, visit):  # noqa: F811
    may_fail = asyncio.Event()

    async def respond(_):
        await may_fail.wait()
        raise ConnectionError

    await host(worker, PlainAgent(respond, "cashier"), adapter=KeepingAdapter)
    page = await visit()
    await page.clock.pause_at(4e9)  # so that no poll finds it
    await say(page, "Refund 41")
    listed = page.locator("nav .listed a")
    await expect(listed).to_contain_text(["Refund 41"])
    may_fail.set()
    await expect(button(page, "Retry")).to_be_enabled()

    other = await visit("chat=cashier&id=new")
    await other.locator("nav .listed a").click()
    await expect(button(other, "Retry")).to_be_enabled()
    other.on("dialog", lambda dialog: dialog.accept())
    await button(other, "Delete conversation").click()
    await expect(other.locator("nav .listed a")).to_have_count(0)


@pytest.mark.slow
async def test_page_opens_continues_and_deletes_a_chat_whose_only_call_has_paid_and_failed(worker, cashier, visit):  # noqa: F811
    await leave_paid_call(worker, cashier)
    page = await visit("chat=cashier&id=new")
    await page.locator("nav .listed a").click()
    await expect(page.locator(".message.user, .tool.done b")).to_have_text(["pay 41", "pay"])
    await expect(button(page, "Delete conversation")).to_be_visible()
    await button(page, "Regenerate").click()
    await expect(button(page, "Regenerate anyway")).to_be_visible()
    await say(page, "Next")
    await expect(page.locator(".message.agent").last).to_have_text("pay 41, Next")
    await expect(page.locator(".message.user")).to_have_text(["pay 41", "Next"])
    assert cashier.payments == 1


@pytest.mark.slow
async def test_page_deletes_a_listed_chat_whose_only_turn_was_dismissed(worker, cashier, visit):  # noqa: F811
    await cashier.host(worker)
    await chat_of(worker, "cashier").send("question")
    await chat_of(worker, "cashier").dismiss()
    page = await visit()
    await expect(page.locator("nav .listed a")).to_have_count(1)
    page.on("dialog", lambda dialog: dialog.accept())
    await button(page, "Delete conversation").click()
    await expect(page.locator("nav .listed a")).to_have_count(0)
