"""Kept failures, undos, titles, differences, recorded calls and users' links."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from pydantic_ai import Agent
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from tests.compatibility.claims import until_waiting
from tests.integration.conversations.conformance.script import Log
from tests.integration.conversations.notebooks import COUNT, FILE, effects, host_notebook, notes_then
from tests.integration.http.clerks import CLERKS
from zmqagents import wait_for_signal
from zmqagents.conversations import Conversation, FunctionAdapter, Labels, ask, host, recorded
from zmqagents.http import user_key
from zmqagents.runtime.durable.hosts.backfill import has_all_links
from zmqagents.runtime.runtime import internals_of

RELEASES = ("0.8.0",)
ON_SERVERS = True

current = SimpleNamespace(half="")
LIBRARIAN = AgentId("librarian", "shared")
LABELS = Labels("Tea", {"pinned": True})
NOTES = 5  # enough for a turn to store only the differences
ran = []


async def turn(chat, text="", **given):
    return await (await chat.submit(text, **given)).result()


async def fail(chat, text, turn_id):
    with suppress(Exception):
        await turn(chat, text, turn_id=turn_id)
    assert (await chat.turn(turn_id).status()).state == "failed"


async def approve(chat):
    [request] = await chat.pending()
    return await turn(chat, answers={request.id: True})


# -- kept failures, earlier undos and titles -----------------------------------------------------------------------


def chat_of(runtime, name):
    return Conversation(runtime, "clerk", user_key("ann", name))


def log_of(name):
    return Log(Log.folder / user_key("ann", name)).lines()


async def begin_chats(runtime):
    for name in ("kept", "failed"):
        await fail(chat_of(runtime, name), "<m1 mail fail>", "m1")
    await turn(chat_of(runtime, "kept"), "<m2>")
    chat = chat_of(runtime, "edited")
    for name in ("m1", "m2", "m3"):
        await turn(chat, f"<{name}>", turn_id=name, notice=name == "m1")
    await chat.update(**vars(LABELS))


async def finish_chats(runtime):
    for name, length in {"kept": 6, "failed": 4}.items():
        chat = chat_of(runtime, name)
        assert (await turn(chat, "<m3 mail>")).text == "Answer-m3"
        history = await chat.history()
        assert (len(history), history[1].failed, log_of(name).count("did mail")) == (length, True, 1), history
    chat = chat_of(runtime, "edited")
    assert await chat.labels() == LABELS
    await turn(chat, "<m4>", replaces="m2", through="m3")
    history = [entry for entry in await chat.history() if not entry.cancelled]
    assert [(entry.text, entry.notice) for entry in history[::2]] == [("<m1>", True), ("<m4>", False)], history
    assert [number for number in "1234" if f"<m{number}>" in log_of("edited")[-1]] == ["1", "4"]


# -- differences ---------------------------------------------------------------------------------------------------


async def begin_notes(runtime):
    await fail(Conversation(runtime, "notebook", "failed"), notes_then(NOTES, COUNT, fail=True), "t1")
    await turn(Conversation(runtime, "notebook", "paused"), notes_then(NOTES, FILE))


async def finish_notes(runtime):
    Log(Log.folder / "failed").add("repaired")
    retried = Conversation(runtime, "notebook", "failed").turn("t1")
    await retried.retry()
    responses = await retried.result(), await approve(Conversation(runtime, "notebook", "paused"))
    assert [one.text for one in responses] == [f"Heard hi <{NOTES} notes>"] * 2, responses
    taken = [f"note {number}" for number in range(NOTES)]
    assert (effects(Log.folder, "failed"), effects(Log.folder, "paused")) == (taken, [*taken, "file"])
    assert (await retried.status()).warnings == ()


# -- recorded calls, in users' jobs at a shared agent and in a hosted function -------------------------------------


async def respond(messages, _info):
    ran.append("model")
    return ModelResponse([TextPart(messages[-1].parts[0].content) if messages[1:] else ToolCallPart("look_up", {})])


async def look_up():
    ran.append("tool")
    return current.half


searcher = Agent(FunctionModel(respond), tools=[look_up])


class Librarian(RoutedAgent):
    def __init__(self):
        super().__init__("Searches before and after a signal")

    @rpc
    async def on_topic(self, message: str, ctx: MessageContext) -> str:
        first = await recorded("search", searcher.run, message)
        await wait_for_signal("go")
        return f"{first.output} {(await recorded('search', searcher.run, message)).output}"


async def lend(text):
    first = await searcher.run(text)
    await ask("Lend it?", kind="approval")
    return f"{first.output} {(await searcher.run(text)).output}"


async def begin_searches(runtime):
    for user in ("ann", "bob"):
        await until_waiting(await runtime.submit(f"secret-of-{user}", LIBRARIAN, job_id=user[0], user=user), "go")
    await turn(Conversation(runtime, "lender", "tea"), "Tea")
    while not await has_all_links(internals_of(runtime).records().store):  # noqa: ASYNC110
        await asyncio.sleep(0.05)


async def finish_searches(runtime):
    """Ann's job stays as it was stored, so that only its link can lead to it."""
    job = runtime.job(LIBRARIAN, "b")
    await job.signal("go")
    outcome = await job.result(), (await job.status()).warnings
    assert outcome == ("begin finish", ()), outcome
    assert (await approve(Conversation(runtime, "lender", "tea"))).text == "begin finish"
    assert ran == ["model", "tool", "model"] * 2, ran


async def start(scene):
    current.half, Log.folder = scene.half, scene.folder
    runtime = scene.runtime()
    await Librarian.register(runtime, "librarian", Librarian)
    await host(runtime, CLERKS["pydantic_ai"](), name="clerk", keep_failed=True, max_replaceable=8)
    await host(runtime, lend, name="lender", adapter=FunctionAdapter)
    await host_notebook(runtime, "pydantic_ai")
    await runtime.start()
    return runtime


async def begin(scene):
    runtime = await start(scene)
    await begin_chats(runtime)
    await begin_notes(runtime)
    await begin_searches(runtime)


async def finish(scene):
    from tests.integration.http.test_users import dump_of, traces_in

    if scene.is_from_before("0.14.0"):  # these have renamed such steps
        assert any("steps_with_differences" in line for line in dump_of(scene.url))
    ran.clear()
    runtime = await start(scene)
    await finish_chats(runtime)
    await finish_notes(runtime)
    await finish_searches(runtime)
    await runtime.stop()

    assert any("@links/" in line for line in traces_in(scene.url, "ann"))
    await scene.command("state", "forget", "--user", "ann")
    assert traces_in(scene.url, "ann") == []
    assert traces_in(scene.url, "bob")
