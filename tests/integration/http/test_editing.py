"""Editing earlier messages, notices and ``dismiss``, as pages meet them."""

import asyncio
import json
import uuid
from functools import partial

import pytest

from tests.integration.conversations.conformance.script import Log
from tests.integration.conversations.plain import KeepingAdapter, PlainAdapter, PlainAgent
from tests.integration.conversations.test_late_answers import expire
from tests.integration.http import clerks
from tests.integration.http.ai_sdk_clients import NEWEST, ai_sdk_page, chat_request, outline
from tests.integration.http.clerks import CLERKS
from tests.integration.http.doors import CHAT, door_of
from tests.integration.http.servers import all_events, problem
from tests.integration.http.stories import facts_in
from tests.support.clusters import eventually, within
from zmqagents import User
from zmqagents.conversations import Conversation, TurnResponse, ask, host
from zmqagents.http import user_key

pytestmark = pytest.mark.integration

API = "/ai-sdk/clerk"


@pytest.fixture(autouse=True)
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / user_key("ann", "c"))


@pytest.fixture
async def client(serve):
    return await serve(conversations=["clerk"])


@pytest.fixture
def open_chat(worker):
    async def host_clerk(*texts, agent=None, **options):
        await host(worker, agent or clerks.pydantic_ai(), name="clerk", **{"max_replaceable": 20, **options})
        chat = Conversation(worker, "clerk", user_key("ann", "c"))
        for text in texts:
            await within((await chat.submit(text, turn_id=text[1:3], user="ann")).result())
        return chat

    return host_clerk


def messages_in(text):
    return [fact[1:] for fact in facts_in(text, "no other fact") if fact.startswith("<")]


def prompted(log):
    return messages_in([line for line in log.lines() if line.startswith("prompt")][-1])


def refusal(response):
    assert problem(response) == (409, "not-replaceable")
    return "needs force" if response.json()["needs_force"] else "refused"


async def by_json(client, text, message_id, **options):
    response = await client.put(
        f"{CHAT}/turns/{uuid.uuid4().hex}", json={"text": text, "replaces": message_id, **options}
    )
    if response.is_success:
        await all_events(client, response.headers["location"] + "/events")
    return response


async def by_use_chat(client, text, message_id, *, is_new=False, **options):
    return await client.post(
        API, json=chat_request(text, message_id, messageId=None if is_new else message_id, **options)
    )


async def by_ag_ui(client, text, message_id, *, is_new=False, **options):
    run = {
        "threadId": "c",
        "runId": uuid.uuid4().hex,
        "messages": [{"id": message_id, "role": "user", "content": text}],
    }
    props = options if is_new else {"replaces": message_id, **options}
    return await client.post("/ag-ui/clerk", json={**run, "forwardedProps": props})


each_protocol = pytest.mark.parametrize("edit", [by_json, by_use_chat, by_ag_ui])
each_chat_protocol = pytest.mark.parametrize("send", [by_use_chat, by_ag_ui])


async def shown(client, **query):
    return messages_in((await client.get(f"{API}/c", params=query)).text)


# -- editing -----------------------------------------------------------------------------------------------------------


@each_protocol
async def test_edit_needs_the_last_message_and_says_when_force_would_help(client, open_chat, log, edit):
    await open_chat("<m1>", "<m2>", "<m3 mail>", "<m4>")
    for stale in ({}, {"through": "m3"}, {"through": "m3", "force": True}, {"force": True}):
        assert refusal(response := await edit(client, "<m5>", "m2", **stale)) == "refused"
        assert "`max_replaceable`" in response.json()["detail"]
    assert refusal(await edit(client, "<m5>", "m2", through="m4")) == "needs force"
    assert await shown(client) == ["m1", "m2", "m3", "m4"]
    (await edit(client, "<m5>", "m2", through="m4", force=True)).raise_for_status()
    assert prompted(log) == await shown(client) == ["m1", "m5"]


@each_chat_protocol
@pytest.mark.parametrize("edited", ["m1", "m2"])
async def test_page_edits_on_after_a_failed_edit_has_hidden_the_later_messages(client, open_chat, log, send, edited):
    await open_chat("<m1>", "<m2>", "<m3>")
    await send(client, "<m4 fail>", "m2", through="m3")
    assert await shown(client) == ["m1", "m4"]
    assert [await shown(client, last=1), await shown(client, last=1, before="m2")] == [["m4"], ["m1"]]
    (await send(client, "<m5>", edited, through="m2")).raise_for_status()
    assert prompted(log) == await shown(client) == ["m1", "m5"][edited == "m1" :]


@each_chat_protocol
async def test_failed_edit_that_another_message_has_passed_neither_runs_nor_blocks(client, open_chat, log, send):
    chat = await open_chat("<m1>", "<m2>")
    await send(client, "<m3 fail>", "m1", through="m2")
    await chat.send("<m4>", turn_id="m4")
    log.add("repaired")
    for through in ("m1", "m2"):
        assert refusal(await send(client, "<m3 fail>", "m1", through=through)) == "refused"
    (await send(client, "<m3 fail>", "m1", through="m4")).raise_for_status()
    assert prompted(log) == await shown(client) == ["m3"]


@pytest.fixture
def slow_model(monkeypatch):
    """The model answers the wish "slow" only after the gate "go"."""
    respond = clerks.respond

    async def respond_later(messages):
        await Log().wait_for("go" if " slow>" in repr(messages) else "")
        return await respond(messages)

    monkeypatch.setattr(clerks, "respond", respond_later)


@each_chat_protocol
@pytest.mark.usefixtures("slow_model")
async def test_edit_is_refused_at_once_behind_a_message_that_its_page_lacks(client, open_chat, send):
    chat = await open_chat("<m1>", "<m2>")
    await chat.submit("<m3 slow>", turn_id="m3")
    assert refusal(await send(client, "<m4>", "m1", through="m2")) == "refused"


@each_chat_protocol
@pytest.mark.usefixtures("slow_model")
async def test_running_edit_of_an_earlier_message_cannot_be_edited(client, open_chat, send):
    chat = await open_chat("<m1>", "<m2>")
    await chat.submit("<m3 slow>", turn_id="m3", replaces="m1", through="m2")
    assert refusal(await send(client, "<m4>", "m3", through="m3")) == "refused"


@each_chat_protocol
@pytest.mark.usefixtures("slow_model")
async def test_queued_edit_that_lacks_force_is_refused_and_can_be_sent_with_it(client, open_chat, log, send):
    chat = await open_chat("<m1>", "<m2>")
    await chat.submit("<m3 mail slow>", turn_id="m3")
    editing = asyncio.create_task(send(client, "<m4>", "m1", through="m3"))
    while await shown(client) != ["m4"]:  # noqa: ASYNC110 - only the server knows
        await asyncio.sleep(0.02)
    log.add("go")
    error = json.loads([line for line in (await within(editing)).text.split("data: ") if "not-replaceable" in line][-1])
    assert json.loads(error["errorText"])["needs_force"] if send is by_use_chat else error["metadata"]["needs_force"]
    assert await shown(client) == ["m1", "m2", "m3"]
    assert refusal(await send(client, "<m5>", "m1", through="m1", force=True)) == "refused"  # a tab with only m1
    (await send(client, "<m4>", "m1", through="m3", force=True)).raise_for_status()
    assert prompted(log) == await shown(client) == ["m4"]


@each_protocol
async def test_turn_that_was_stopped_in_its_tool_needs_force(client, open_chat, log, edit, monkeypatch):
    async def mail():
        Log().add("sending")
        await asyncio.Event().wait()

    monkeypatch.setattr(clerks, "mail", mail)
    turn = await (await open_chat()).submit("<m1 mail>", turn_id="m1")
    await eventually(lambda: "sending" in log.lines())
    await turn.cancel(keep=True)
    response = await edit(client, "<m2>", "m1")
    assert await shown(client) == ["m1"]
    if edit is by_use_chat:
        assert refusal(response) == "needs force"


@pytest.mark.slow
async def test_sdk_edits_regenerates_retries_and_writes_on(client, open_chat, log):
    await open_chat("<m1>", "<m2>", "<m3>", "<m4>")
    async with ai_sdk_page(NEWEST, client.base_url) as tab:
        await tab.open("clerk")
        regenerated = await tab.call("regenerate", {"messageId": "m3:answer", "body": {"through": "m4"}})
        assert (regenerated[-2:], prompted(log)) == (["> <m3>", "Answer-m3"], ["m1", "m2", "m3"])
        await tab.edit(2, "<m5 mail fail>", through="m3")
        log.add("repaired")
        assert (await tab.call("sendMessage"))[2:] == ["> <m5 mail fail>", "mail: Receipt-mail", "Answer-m5"]
        assert (log.lines().count("did mail"), prompted(log)) == (1, ["m1", "m5"])
        await tab.edit(0, "<m6 refund>", through="m2", force=True)
        assert await tab.decide() == await tab.reload()
    assert prompted(log) == ["m6"]


@pytest.mark.slow
async def test_ag_ui_page_ends_with_the_edit(client, open_chat):
    await open_chat("<m1>", "<m2>", "<m3>")
    async with door_of("ag_ui", client) as door:
        await door.reload()
        edit = {"add": {"id": "new", "content": "<m4>"}, "forwardedProps": {"replaces": "m2", "through": "m3"}}
        await door.run(until="m1:response", **edit)
        assert messages_in(await door.page()) == messages_in(await door.reload()) == ["m1", "m4"]


@pytest.mark.slow
@pytest.mark.parametrize("case", ["plain", "expired", "waiting"])
async def test_ag_ui_shows_a_failed_edit_with_a_finished_tool_as_it_is_kept(worker, client, open_chat, log, case):
    chat = await open_chat("<m1>", "<m2>", "<m3 refund>" if case == "waiting" else "<m3>")
    await by_ag_ui(client, "<m4 mail fail>", "m2", through="m3")
    async with door_of("ag_ui", client) as door:
        assert messages_in(await door.reload()) == ["m1", "m4"]
        earlier = ["m1"]
        if case == "expired":  # useChat then shows the old turns again, so they must stay
            await expire(worker, await anext(chat.turns(state="failed")))
            assert (earlier := await shown(client)) == ["m1", "m2", "m3"]
        await door.send("<m5 mail>")
        assert prompted(log) == messages_in(await door.page()) == await shown(client) == [*earlier, "m4", "m5"]
        ids = [message["id"] for message in door.report["messages"]]
    assert len(set(ids)) == len(ids)
    assert log.lines().count("did mail") == 1


@each_protocol
async def test_last_turn_may_have_an_id_that_fits_no_path(client, open_chat, edit):
    chat = await open_chat("<m1>")
    await chat.send("<m2>", turn_id="export/12", notice=True)
    (await edit(client, "<m3>", "m1", through="export/12")).raise_for_status()
    assert await shown(client) == ["m3"]


@pytest.mark.parametrize("wish", ["fail", "hold"])
async def test_message_after_a_failed_or_stopped_edit_follows_what_the_page_shows(client, open_chat, log, wish):
    await open_chat("<m1>", "<m2>", "<m3>")
    editing = asyncio.create_task(by_use_chat(client, f"<m4 {wish}>", "m2", through="m3"))
    if wish == "hold":
        await eventually(lambda: "holding" in log.lines())
        await client.delete(f"{API}/c/stream")
    await within(editing)
    await by_use_chat(client, "<m5>", "m5", is_new=True)
    assert prompted(log) == await shown(client) == ["m1", "m4", "m5"]


@pytest.mark.parametrize(("count", "ids"), [(1, []), (2, ["m2", "m3"])])
async def test_pages_learn_which_messages_are_in_reach(client, open_chat, count, ids):
    await open_chat("<m1>", "<m2>", "<m3>", max_replaceable=count)
    assert (await client.get(CHAT)).json().get("replaceable") == (ids or None)
    messages = (await client.get(f"{API}/c")).json()
    assert [message["id"] for message in messages if message.get("metadata") == {"replaceable": True}] == ids


async def test_bad_through_names_its_field(client, open_chat):
    await open_chat("<m1>")
    responses = [
        await client.put(f"{CHAT}/turns/m2", json={"text": "Hi", "through": "m1"}),
        await by_json(client, "Hi", "m1", through=""),
        await by_use_chat(client, "Hi", "m1", through="m\0"),
        await by_ag_ui(client, "Hi", "m1", through=1),
    ]
    assert [response.json()["field"] for response in responses] == ["through"] * 3 + ["forwardedProps.through"]


# -- notices -----------------------------------------------------------------------------------------------------------


async def test_notice_is_never_the_title_and_stays_one_if_its_answer_is_regenerated(client, open_chat):
    chat = await open_chat(max_replaceable=1)
    await chat.send("<m1>", turn_id="m1", notice=True)
    await by_use_chat(client, "<m1>", "m1", trigger="regenerate-message")
    await client.post(API, json=chat_request("<m2>", "m2", notice=True, metadata={"notice": True}))
    messages = (await client.get(f"{API}/c")).json()
    assert [(message["role"], message.get("metadata")) for message in messages[::2]] == [
        ("user", {"notice": True}),
        ("user", None),
    ]
    snapshot = (await by_ag_ui(client, "<m2>", "m2", is_new=True)).text
    assert snapshot.count('"role":"user","content":"<m1>","metadata":{"notice":true}') == snapshot.count("notice") == 1
    history = (await client.get(CHAT)).json()["history"]
    assert [entry.get("notice") for entry in history[::2]] == [True, True, None]
    assert (await client.get("/conversations/clerk")).json()["conversations"][0]["title"] == "<m2>"
    assert problem(await client.put(f"{CHAT}/turns/m3", json={"text": "Hi", "notice": True}))[0] == 422


# -- typing instead of approving ---------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(("framework", "send"), list(zip(CLERKS, [by_use_chat, by_ag_ui] * 3, strict=False)))
async def test_message_with_dismiss_keeps_the_waiting_turn_and_runs(client, open_chat, log, framework, send):
    chat = await open_chat("<m1 mail refund>", agent=CLERKS[framework]())
    assert problem(await send(client, "<m2 mail>", "m2", is_new=True)) == (409, "input-required")
    assert "Answer-m2" in (await send(client, "<m2 mail>", "m2", is_new=True, dismiss=True)).text
    assert ([line for line in log.lines() if line.startswith("did")], await chat.pending()) == (["did mail"], [])
    assert prompted(log) == await shown(client) == ["m1", "m2"]


@each_chat_protocol
async def test_invalid_or_resent_message_dismisses_nothing(serve, open_chat, send):
    chat = await open_chat("<m1>", "<m2 refund>")
    client, full = await serve(conversations=["clerk"]), await serve(conversations=["clerk"], max_bytes_per_user=10)
    assert problem(await send(client, "", "m3", is_new=True, dismiss=True)) == (422, "invalid-request")
    assert problem(await send(full, "<m3>", "m3", is_new=True, dismiss=True)) == (429, "over-quota")
    for text in ("<m1>", "<m2 refund>"):
        await send(client, text, text[1:3], is_new=True, dismiss=True)
    assert len(await chat.pending()) == 1


@each_chat_protocol
async def test_dismiss_is_ignored_if_a_request_has_approvers_even_after_their_decision(client, open_chat, send):
    async def ask_both(turn):
        own, theirs = partial(ask, "Sure?"), partial(ask, "Refund?", kind="approval", approvers="managers")
        return str(await asyncio.gather(turn.step("own", own), turn.step("theirs", theirs)))

    chat = await open_chat("<m1>", agent=PlainAgent(ask_both), adapter=KeepingAdapter)
    assert problem(await send(client, "<m2>", "m2", is_new=True, dismiss=True)) == (409, "input-required")
    [_, theirs] = await chat.pending()
    await chat.send(answers={theirs.id: True}, user=User("bob", ["managers"]))
    assert problem(await send(client, "<m2>", "m2", is_new=True, dismiss=True)) == (409, "input-required")
    assert len(await chat.pending()) == 1


async def test_dismiss_works_although_the_adapter_cannot_keep(client, open_chat):
    async def confirm(turn):
        return TurnResponse(str(await ask("Sure?", kind="approval")))

    chat = await open_chat("<m1>", agent=PlainAgent(confirm), adapter=PlainAdapter)
    earlier = await chat.pending()
    await by_use_chat(client, "<m2>", "m2", is_new=True, dismiss=True)
    assert ([entry.stopped for entry in await chat.history()][::2], await chat.pending() == earlier) == (
        [True, False],
        False,
    )


@pytest.mark.usefixtures("slow_model")
async def test_dismiss_does_not_cut_off_an_answer_that_is_running(client, open_chat, log):
    log.add("go")
    chat = await open_chat("<m1 refund slow>")
    log.path.unlink()
    await chat.answer({(await chat.pending())[0].id: True})
    sending = asyncio.create_task(by_use_chat(client, "<m2>", "m2", is_new=True, dismiss=True))
    while len([turn async for turn in chat.turns(state=("queued", "running"))]) < 2:  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    log.add("go")
    await within(sending)
    assert outline((await client.get(f"{API}/c")).json())[-3:] == ["Answer-m1", "> <m2>", "Answer-m2"]
