"""Replacing an earlier message leaves the model where a conversation without the dropped turns would be."""

import asyncio
import random
import re

import pytest

from tests.integration.conversations.conformance.script import Log
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.http import clerks
from tests.integration.http.clerks import CLERKS
from tests.integration.http.stories import facts_in
from tests.support.clusters import endpoint_of, eventually, within
from zmqagents import BlockingClient, ConfigError, JobConflictError, ReplaceRefusedError
from zmqagents.conversations import Conversation, File, TurnResponse, host
from zmqagents.conversations.adapter import TurnResult
from zmqagents.conversations.history import transcript

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / "ann")


@pytest.fixture
def open_chat(here, there):
    async def host_clerk(*wishes, agent=None, **options):
        """Sends a message for each text, with the ids m1, m2 and so on."""
        await host(there, agent or clerks.pydantic_ai(), name="clerk", **{"max_replaceable": 20, **options})
        await here.wait_for_agents("clerk")
        chat = Conversation(here, "clerk", "ann")
        for number, wish in enumerate(wishes, 1):
            await submitted(chat, f"<m{number} {wish}>".replace(" >", ">"), turn_id=f"m{number}")
        return chat

    return host_clerk


def last_prompt(log):
    return facts_in([line for line in log.lines() if line.startswith("prompt")][-1], r"Answer-m\d")


def messages_in(log):
    return [fact[1:] for fact in last_prompt(log) if fact.startswith("<")]


async def live_ids(chat):
    return [entry.turn_id for entry in await chat.history() if entry.role == "user" and not entry.cancelled]


async def refusal(awaitable):
    with pytest.raises(ReplaceRefusedError) as raised:
        await awaitable
    return raised.value


async def submitted(chat, text, **options):
    return await within((await chat.submit(text, **options)).result())


@pytest.mark.slow
@pytest.mark.parametrize("framework", CLERKS)
async def test_edit_drops_the_later_turns_from_the_prompt_and_the_history(open_chat, log, framework):
    chat = await open_chat("mail", "", "refund", agent=CLERKS[framework]())
    [request] = await chat.pending()
    await submitted(chat, "", answers={request.id: True})
    await submitted(chat, "<m4 refund>", turn_id="m4")
    assert (await refusal(chat.submit("<m5>", replaces="m2", through="m4"))).needs_force
    await submitted(chat, "<m5>", turn_id="m5", replaces="m2", through="m4", force=True)
    assert last_prompt(log) == ["<m1", "Receipt-mail", "<m5", "Answer-m1"]
    assert await live_ids(chat) == ["m1", "m5"]
    await submitted(chat, "<m6>", turn_id="m6", replaces="m1", through="m5", force=True)
    assert (last_prompt(log), await live_ids(chat)) == (["<m6"], ["m6"])


SEEDS = [pytest.param(seed, marks=pytest.mark.soak if seed else ()) for seed in range(12)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("framework", CLERKS)
async def test_any_sequence_of_turns_and_edits_leaves_the_model_with_the_live_messages(open_chat, log, framework, seed):
    draw = random.Random(f"{framework} {seed}")
    chat = await open_chat(agent=CLERKS[framework](), keep_failed=True, idle_s=draw.choice([0.01, None]))
    live, unkept = [], None
    for name in (f"m{number}" for number in range(1, 10)):
        kind = draw.choice(["plain", "approved", "dismissed", "kept", "failed", "stopped"]) if name != "m9" else "plain"
        options, before = {}, [*live, *filter(None, [unkept])]
        if live and kind in ("plain", "approved", "kept", "stopped") and draw.random() < 0.5:
            before = live[: (index := draw.randrange(len(live)))]
            options = {"replaces": live[index], "through": unkept or live[-1], "force": True}
        wish = {"plain": "", "failed": " mail fail", "stopped": " hold"}.get(kind, " refund")
        holds = log.lines().count("holding")
        turn = await chat.submit(f"<{name}{wish}>", turn_id=name, **options)
        live, unkept = [*before, name], None
        if kind == "stopped":
            await eventually(lambda holds=holds: log.lines().count("holding") > holds)
            await turn.cancel(keep=True)
        elif kind == "failed":
            has_mailed = log.lines().count("did mail")
            with pytest.raises(Exception, match="overloaded"):
                await within(turn.result())
            live, unkept = before, name if log.lines().count("did mail") > has_mailed else None
        elif requests := (await within(turn.result())).requests:
            if kind == "approved":
                await submitted(chat, "", answers={requests[0].id: True})
            else:
                await chat.dismiss(keep=kind == "kept")
                live = before if kind == "dismissed" else live
        assert messages_in(log) == [*before, name]
    assert [turn_id for turn_id in await live_ids(chat) if re.fullmatch(r"m\d", turn_id)] == live


async def test_only_the_last_messages_are_in_reach_and_the_refusal_names_the_option(open_chat):
    chat = await open_chat("", "", "", "", max_replaceable=3)
    error = await refusal(chat.send("<m5>", replaces="m1", through="m4", force=True))
    assert ("only the last 3 messages" in str(error), "max_replaceable=" in str(error)) == (True, True)
    assert "through=" in str(await refusal(chat.send("<m5>", replaces="m2")))
    await chat.send("<m5>", turn_id="m5", replaces="m2", through="m4")
    assert await live_ids(chat) == ["m1", "m5"]


async def test_default_stores_no_earlier_undo(there, open_chat):
    chat = await open_chat("", "", max_replaceable=1)
    assert "pass max_replaceable= to host()" in str(await refusal(chat.send("<m3>", replaces="m1", through="m2")))
    assert "earlier_undos" not in (await there.agent_save_state(await chat.agent_id()))["conversation"]


@pytest.mark.parametrize("replaces", ["m1", "m2"])
@pytest.mark.parametrize("through", ["m2", "unknown"])
async def test_sender_that_has_missed_a_message_is_refused_even_with_force(open_chat, replaces, through):
    chat = await open_chat("mail", "", "")
    for force in (False, True):
        for send in (chat.send, chat.submit):
            error = await refusal(send("<m4>", replaces=replaces, through=through, force=force))
            assert (error.needs_force, "read the history again" in str(error)) == (False, True)
    assert await live_ids(chat) == ["m1", "m2", "m3"]


@pytest.mark.parametrize(("through", "live"), [("m2", ["m1", "m2", "m3"]), ("m3", ["m4"])])
async def test_queued_edit_is_checked_when_it_runs(open_chat, log, monkeypatch, through, live):
    chat, respond = await open_chat("", ""), clerks.respond

    async def respond_later(messages):
        await Log().wait_for("go")
        return await respond(messages)

    monkeypatch.setattr(clerks, "respond", respond_later)
    await chat.submit("<m3>", turn_id="m3")
    edit = await chat.submit("<m4>", turn_id="m4", replaces="m1", through=through)
    log.add("go")
    await within(edit.result() if through == "m3" else refusal(edit.result()))
    assert await live_ids(chat) == live


@pytest.mark.parametrize("is_followed", [False, True])
async def test_failed_edit_drops_nothing_and_its_retry_drops_no_later_message(open_chat, log, is_followed):
    chat = await open_chat("", "", keep_failed=False)
    edit = await chat.submit("<m3 mail fail>", turn_id="m3", replaces="m1", through="m2")
    with pytest.raises(ConnectionError):
        await within(edit.result())
    assert await live_ids(chat) == ["m1", "m2"]
    if is_followed:
        await chat.send("<m4>", turn_id="m4")
    log.add("repaired")
    await edit.retry()
    await within(refusal(edit.result()) if is_followed else edit.result())
    assert await live_ids(chat) == (["m1", "m2", "m4"] if is_followed else ["m3"])
    assert log.lines().count("did mail") == 1


async def test_failed_edit_that_cannot_be_replayed_is_kept_in_place_of_the_dropped_turns(open_chat, log):
    failures = []

    def options(turn):
        if failures:
            raise failures.pop()
        return {}

    chat = await open_chat("", "", "", keep_failed=True, options=options)
    with pytest.raises(ConnectionError):
        await submitted(chat, "<m4 mail fail>", turn_id="m4", replaces="m2", through="m3")
    failures.append(KeyError("options"))
    await chat.send("<m5>", turn_id="m5")
    assert messages_in(log) == await live_ids(chat) == ["m1", "m4", "m5"]
    assert "mail (1 call)" in log.lines()[-1]


@pytest.mark.parametrize("keep_failed", [False, True])
async def test_force_covers_the_tools_of_a_failed_last_turn(open_chat, log, keep_failed):
    chat = await open_chat("", "", keep_failed=keep_failed)
    with pytest.raises(ConnectionError):
        await submitted(chat, "<m3 mail fail>", turn_id="m3")
    assert (await refusal(chat.send("<m4>", replaces="m1", through="m3"))).needs_force
    await chat.send("<m4>", replaces="m1", through="m3", force=True)
    await chat.send("<m5>")
    assert messages_in(log) == ["m4", "m5"]


async def test_edit_after_a_short_form_finds_the_state_before_it(open_chat, log):
    chat = await open_chat("", keep_failed=True)
    with pytest.raises(ValueError, match="context window"):
        await submitted(chat, "<m2 export>", turn_id="m2")
    await submitted(chat, "<m3>", turn_id="m3")
    await chat.send("<m4>", turn_id="m4")
    await chat.send("<m5>", turn_id="m5", replaces="m3", through="m4")
    assert (messages_in(log), "export (1 call)" in log.lines()[-1]) == (["m1", "m2", "m5"], True)
    await chat.send("<m6>", replaces="m2", through="m5", force=True)
    assert last_prompt(log) == ["<m1", "<m6", "Answer-m1"]


async def test_dropped_turn_keeps_its_file_and_an_earlier_one_stays_in_the_prompt(open_chat, log):
    chat = await open_chat()
    photos = [File("image/png", bytes([number]) * 2_000) for number in (65, 66)]
    for number, photo in enumerate(photos, 1):
        await chat.send(f"<m{number}>", files=[photo], turn_id=f"m{number}")
    await chat.send("<m3>", turn_id="m3")
    await chat.send("<m4>", replaces="m2", through="m3")
    assert [entry.files for entry in await chat.history()][:3:2] == [(photo,) for photo in photos]
    assert log.lines()[-1].count("image/png") == 1


class ForgetfulAdapter(PlainAdapter):
    """Its state is the last message alone."""

    async def run(self, turn):
        return TurnResult({"text": turn.input.text}, TurnResponse((turn.state or {}).get("text", "")[:2]))


async def test_undos_hold_what_a_turn_has_removed_within_their_bound(open_chat, monkeypatch):
    monkeypatch.setattr(transcript, "MAX_EARLIER_UNDO_BYTES", 1_000)
    chat = await open_chat(agent=PlainAgent(None), adapter=ForgetfulAdapter)
    for number in range(1, 7):
        await chat.send(f"m{number}" * 200, turn_id=f"m{number}")
    await refusal(chat.send("Edit", replaces="m3", through="m6"))
    assert (await chat.send("Edit", replaces="m4", through="m6")).text == "m3"


async def test_undos_leave_with_their_turns(there, open_chat):
    chat = await open_chat("", "", "", "", max_history=2)
    stored = (await there.agent_save_state(await chat.agent_id()))["conversation"]
    assert [undo["id"] for undo in stored["earlier_undos"]] == ["m3"]


async def test_loaded_state_puts_earlier_messages_out_of_reach(there, open_chat):
    chat = await open_chat("", "")
    agent = await chat.agent_id()
    await there.agent_load_state(agent, await there.agent_save_state(agent))
    await refusal(chat.send("<m3>", replaces="m1", through="m2"))


@pytest.mark.parametrize("is_migrated", [False, True])
async def test_undos_outlast_a_restart_but_no_migration(cluster, store, there, open_chat, is_migrated):
    await open_chat("", "")
    await there.close()
    worker = await cluster.host(state=store)
    options = {"version": 2, "migrate": lambda state, _: state} if is_migrated else {}
    await host(worker, clerks.pydantic_ai(), name="clerk", max_replaceable=20, **options)
    edit = Conversation(worker, "clerk", "ann").send("<m3>", replaces="m1", through="m2")
    assert await (refusal(edit) if is_migrated else edit)


async def test_notice_is_marked_only_in_the_history(open_chat, log):
    chat = await open_chat("")
    await submitted(chat, "<m2>", turn_id="m2", notice=True)
    assert [entry.notice for entry in await chat.history()] == [False, False, True, False]
    assert ((await chat.turn("m2").input()).notice, "notice" in log.lines()[-1]) == (True, False)
    with pytest.raises(JobConflictError):
        await chat.send("<m2>", turn_id="m2")


async def test_blocking_client_edits_and_sends_a_notice(there, open_chat):
    chat = await open_chat("", "")

    def converse():
        with BlockingClient(cluster=there.config.cluster, discovery="none", seeds=[endpoint_of(there)]) as client:
            blocking = client.conversation("clerk", "ann")
            blocking.send("<m3>", turn_id="m3", replaces="m2", through="m2", notice=True)
            blocking.submit("<m4>", turn_id="m4", replaces="m1", through="m3", notice=True).result()

    await asyncio.to_thread(converse)
    assert [entry.turn_id for entry in await chat.history() if entry.notice] == ["m3", "m4"]
    assert await live_ids(chat) == ["m4"]


async def test_bad_options_get_clear_errors(there, open_chat):
    with pytest.raises(ConfigError, match="max_replaceable=0: write a number of messages"):
        await open_chat(max_replaceable=0)
    chat = Conversation(there, "clerk", "ann")
    with pytest.raises(ValueError, match="through= needs replaces="):
        await chat.send("Hi", through="m1")
    with pytest.raises(TypeError, match="through"):
        await chat.send("Hi", replaces="m1", through=2)
    with pytest.raises(TypeError, match="notice"):
        await chat.send("Hi", notice="yes")
    with pytest.raises(ValueError, match="either a message or answers"):
        await chat.send(answers={"a": True}, notice=True)
