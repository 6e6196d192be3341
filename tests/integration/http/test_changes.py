"""An open page learns of each stored change, and of nothing else."""

import asyncio
import contextlib

import httpx
import pytest
from sse_starlette.sse import AppStatus

from tests.integration.conversations.conformance.script import Log
from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http import shop
from tests.integration.http.clerks import CLERKS
from tests.integration.http.pages import open_page, polls
from tests.integration.http.servers import BOB, problem, stream, take_turn
from tests.support.clusters import eventually, within
from tests.support.internals import lifecycle_of, registry_of
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import StoreError, User
from zmqagents.conversations import Conversation, Labels, UnsupportedError, host
from zmqagents.errors import RuntimeNotStartedError
from zmqagents.http import event_stream, user_key
from zmqagents.runtime.inspection import changes, summaries
from zmqagents.runtime.inspection.summaries import STATE_VERSIONS
from zmqagents.runtime.runtime import internals_of

pytestmark = pytest.mark.integration

CHAT = "/conversations/support/c"


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(changes, "WATCH_S", 0.02)


@pytest.fixture
def chat(worker):
    return Conversation(worker, "support", user_key("ann", "c"))


async def caught_up(page, worker):
    """Returns the number of events so far. A slow reload may have shown changes whose events are still queued."""

    async def wait():
        reloads = None
        while reloads != page.changes:
            reloads = len(page.shown)
            await polls(worker)

    await within(wait())
    return page.changes


async def assert_stays(page, worker):
    changes_so_far = await caught_up(page, worker)
    await polls(worker)
    assert page.changes == changes_so_far


class TestOnEachStore:
    @pytest.fixture
    def store(self, engine_url):
        return engine_url

    async def test_page_follows_a_conversation_from_before_its_start_to_its_deletion(self, client, worker, chat):
        async with open_page(client) as page:
            await take_turn(client, "m1", text="Hello")
            await page.shows_turns(1)
            await chat.send("refund")
            await page.shows(lambda shown: shown["requests"])
            await chat.dismiss()
            await page.shows(lambda shown: not shown["requests"])
            await chat.update(title="Tea")
            await page.shows(lambda shown: shown.get("title") == "Tea")
            await chat.update(metadata={"pinned": True})
            await page.shows(lambda shown: shown.get("metadata") == {"pinned": True})
            await chat.delete()
            await page.shows(lambda shown: not shown["history"] and "title" not in shown)
            await assert_stays(page, worker)


async def test_page_learns_of_an_approvers_decision(client, chat):
    [request] = (await take_turn(client, "m1", text="claim"))["response"]["requests"]
    async with open_page(client) as page:
        await chat.answer({request["id"]: True}, user=User("bob", groups={"managers"}))
        await page.shows(lambda shown: shown["history"][-1]["text"] == "Paid to ann.")


async def test_page_learns_that_requests_and_the_conversation_have_expired(pass_a_day, serve, worker):
    await host(worker, PlainAgent(shop.respond, "brief"), adapter=KeepingAdapter, answer_timeout_s=0.2, expire_s=3_600)
    client = await serve(conversations=["brief"])
    async with open_page(client, "/conversations/brief/c") as page:
        await Conversation(worker, "brief", user_key("ann", "c")).send("refund")
        await page.shows(lambda shown: "Declined." in str(shown["history"]))

        async def expire():
            while page.shown[-1]["history"]:  # a late reload, or the deadline's reminder, is a use on the new day
                pass_a_day()
                await polls(worker)

        await within(expire())


@pytest.mark.slow
@pytest.mark.parametrize(
    "framework", [pytest.param(name, marks=() if name == "agent_framework" else pytest.mark.soak) for name in CLERKS]
)
async def test_reload_that_loads_the_conversation_is_no_change(serve, worker, framework, monkeypatch, tmp_path):
    monkeypatch.setattr(Log, "folder", tmp_path)
    await host(worker, CLERKS[framework](), name="clerk", idle_s=0.05)
    client, chat = await serve(conversations=["clerk"]), Conversation(worker, "clerk", user_key("ann", "c"))
    key = str(await chat.agent_id())
    async with open_page(client, "/conversations/clerk/c") as page:
        for text in ("<m1 mail>", "<m2 refund>"):
            await (await chat.submit(text)).result()
        await client.patch("/conversations/clerk/c", json={"title": "Refund"})
        await page.shows(lambda shown: shown["requests"] and shown.get("title") == "Refund")
        changes_so_far = await caught_up(page, worker)
        await eventually(lambda: key not in registry_of(worker).catalog.instances)
        await polls(worker)
        assert key not in registry_of(worker).catalog.instances, "watching loads nothing"
        await client.get("/conversations/clerk/c")
        await client.patch("/conversations/clerk/c", json={"title": "Refund"})
        await polls(worker)
        assert page.changes == changes_so_far
    assert (await client.get("/conversations/clerk")).json()["conversations"][0]["title"] == "Refund"


@pytest.mark.slow
async def test_agent_framework_is_followed_although_its_host_is_found_late(cluster, store, monkeypatch, tmp_path):
    monkeypatch.setattr(Log, "folder", tmp_path)
    caller = await cluster.host()
    async with contextlib.aclosing(Conversation(caller, "clerk", "c").changes()) as events:
        first = asyncio.ensure_future(anext(events))
        worker = await cluster.host(state=store)
        await host(worker, CLERKS["agent_framework"](), name="clerk")
        await within(first)
        await Conversation(worker, "clerk", "c").submit("<m1>")
        await within(anext(events))


async def test_pages_share_one_read_and_end_it_when_they_close(serve, cluster, worker):
    server = await cluster.host()
    client = await serve(server)
    async with open_page(client), open_page(client), open_page(client, headers=BOB):
        assert (await polls(worker, 3))[1:] == [3, 3]
    await client.head(f"{CHAT}/events")
    await eventually(lambda: not lifecycle_of(server).running.summaries.watcher._watches)


async def test_page_learns_nothing_of_another_users_conversation(client, worker, chat):
    async with open_page(client, headers=BOB) as bobs, open_page(client) as anns:
        await chat.send("Hello")
        await chat.update(title="Tea")
        await anns.shows(lambda shown: "title" in shown)
        await polls(worker)
    assert len(bobs.shown) == 1


async def test_change_before_the_reader_returns_is_not_missed(worker, chat):
    async with contextlib.aclosing(chat.changes()) as events:
        await anext(events)
        await chat.send("Hello")
        await polls(worker)
        await within(anext(events))


async def test_change_during_an_outage_of_the_store_is_reported_afterwards(client, worker, chat, monkeypatch):
    async def fail(keys):
        raise StoreError("the store is down")

    await chat.send("Hello")
    async with open_page(client) as page:
        with monkeypatch.context() as patch:
            patch.setattr(registry_of(worker).store, "get_records", fail)
            await polls(worker, 2)
            await chat.send("Again")
            await polls(worker, 2)
            assert problem(await client.get(f"{CHAT}/events")) == (503, "unavailable")
        await page.shows_turns(2)


async def test_page_stays_current_after_its_host_has_crashed(client, cluster, store, worker):
    await take_turn(client, "m1", text="Hello")
    async with open_page(client) as page:
        internals_of(worker).disconnect()
        await within(worker.close())
        successor = await cluster.host(state=store)
        await shop.setup(successor)
        await Conversation(successor, "support", user_key("ann", "c")).send("Again")
        await page.shows_turns(2)


async def test_stalled_host_does_not_hold_up_the_pages_of_other_hosts(cluster, store, worker, monkeypatch):
    other = await cluster.host(state=store)
    await shop.setup(other)
    caller = await cluster.host()
    await caller.wait_for_agents("support", 2)
    async with contextlib.AsyncExitStack() as stack:
        view, followed = lifecycle_of(caller).running.view, []
        for number in range(20):
            events = Conversation(caller, "support", str(number)).changes()
            followed.append(await stack.enter_async_context(contextlib.aclosing(events)))
            await anext(events)
        first = next(iter(lifecycle_of(caller).running.summaries.watcher._watches["support"])).agent
        runtimes = [lifecycle_of(one).running for one in (worker, other)]
        [stalled] = [one for one in runtimes if one.view.own == view.home(first)]
        monkeypatch.setattr(summaries, "VERSIONS_TIMEOUT_S", 0.1)
        stalled.operations.serve([STATE_VERSIONS.served_by(lambda _: asyncio.Event().wait())])
        await asyncio.gather(*(Conversation(caller, "support", str(number)).send("Hello") for number in range(20)))
        await within(asyncio.gather(*map(anext, followed)))


@pytest.mark.parametrize("store", [None, MemoryRecordStore(RecordData())], ids=["none", "custom"])
async def test_stream_is_refused_without_a_built_in_store(client, caplog):
    response = await client.get(f"{CHAT}/events")
    assert problem(response) == (501, "not-implemented")
    assert ("store" in response.json()["detail"], "built-in store" in caplog.text) == (True, True)


async def test_agent_that_is_no_conversation_is_refused(worker):
    with pytest.raises(UnsupportedError, match="not conversations"):
        await anext(Conversation(worker, "shop", "c").changes())
    assert await Conversation(worker, "shop", "c").labels() == Labels()


async def test_iteration_raises_when_the_runtime_stops(cluster, worker):
    caller = await cluster.host()
    events = Conversation(caller, "support", "c").changes()
    await anext(events)
    await within(caller.stop_when_idle())
    with pytest.raises(RuntimeNotStartedError):
        await within(anext(events))


async def test_stream_ends_when_the_server_stops(client, monkeypatch):
    monkeypatch.setattr(event_stream, "STOP_CHECK_S", 0.01)
    async with stream(client, f"{CHAT}/events") as events:
        await anext(events)
        monkeypatch.setattr(AppStatus, "should_exit", True)
        assert await within(anext(events, None)) is None


@pytest.mark.parametrize("limits", [{"max_requests_per_user": 3}, {"max_requests": 3, "no_login": True}])
async def test_pages_have_a_limit_of_their_own_and_leave_room_to_chat(serve, limits):
    client = await serve(**limits)
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(3):
            await stack.enter_async_context(stream(client, f"{CHAT}/events"))
        assert (await client.get(f"{CHAT}/events")).status_code in (httpx.codes.TOO_MANY_REQUESTS, 503)
        assert (await take_turn(client, "m1", text="Hello"))["state"] == "succeeded"


async def test_idle_page_of_another_user_does_not_make_the_server_shared(client):
    async with stream(client, f"{CHAT}/events", headers=BOB):
        response = await client.put(f"{CHAT}/turns/m1", json={"data": [[]] * 20_000})
    assert response.status_code == 202
