"""A turn whose tools keep growing notes stores each note once, and no retry goes on without some of them."""

import asyncio
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from tests.integration.conversations import carts, shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.notebooks import (
    COUNT,
    FILE,
    FRAMEWORKS,
    NOTE_CHARS,
    Notebook,
    count,
    effects,
    file,
    host_notebook,
    note,
    notes_then,
)
from tests.support.clusters import eventually
from zmqagents import JobError
from zmqagents.conversations import Conversation, host

pytestmark = pytest.mark.integration

NOTES = 12
TAKEN = [f"note {number}" for number in range(NOTES)]
WITH_FIELDS = [
    *(pytest.param(framework, {}, id=framework) for framework in FRAMEWORKS),
    pytest.param("pydantic_ai", {"persisted_fields": ["notes"]}, id="persisted"),
]


@pytest.fixture(autouse=True)
def log(monkeypatch, tmp_path):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / "ann")


def journal_bytes(folder):
    with closing(sqlite3.connect(folder / "state.db")) as database:
        query = "SELECT sum(length(body)) FROM records JOIN bodies USING (id) WHERE key LIKE 'journal/%'"
        return database.execute(query).fetchone()[0]


async def retried(turn, log):
    with pytest.raises(Exception, match="the model is down"):
        await turn.result()
    log.add("repaired")
    await (await turn.job()).retry()
    return await turn.result()


@pytest.mark.parametrize(("framework", "options"), WITH_FIELDS)
async def test_notes_are_stored_once_and_reach_the_next_worker(cluster, store, there, log, framework, options):
    turn = await (await host_notebook(there, framework, **options)).submit(notes_then(NOTES, COUNT, hold=NOTES))
    await eventually(lambda: f"model hi {NOTES}" in log.lines())
    await there.stop()
    log.add("go")
    chat = await host_notebook(await cluster.host(state=store), framework, **options)
    response = await chat.turn(turn.id).result()
    assert (response.text, effects(Log.folder)) == (f"Heard hi <{NOTES} notes>", TAKEN)
    copies = 2 if options else 1  # a persisted field is also recorded by its annotation
    assert journal_bytes(Log.folder) < 2 * copies * NOTES * NOTE_CHARS


@pytest.mark.parametrize("take_turn", [shops.as_call, shops.as_job])
@pytest.mark.parametrize(("framework", "options"), [case for case in WITH_FIELDS if case.id != "langgraph"])
async def test_approved_tool_finds_all_notes(there, tmp_path, framework, options, take_turn):
    chat = await host_notebook(there, framework, **options)
    [request] = (await take_turn(chat, notes_then(NOTES, FILE))).requests
    response = await take_turn(chat, answers={request.id: True})
    assert (response.text, effects(tmp_path)) == (f"Heard hi <{NOTES} notes>", [*TAKEN, "file"])


@pytest.mark.parametrize("build", [*shops.FRAMEWORKS, shops.openai_agents])
async def test_retry_fails_and_names_the_limit_once_the_journal_has_been_full(there, log, monkeypatch, build):
    async def read() -> str:
        """Returns a long page."""
        log.add("did read")
        return "x" * 400_000

    monkeypatch.setattr("zmqagents.runtime.durable.replay.journal.MAX_JOURNAL_BYTES", 1 << 20)
    await host(there, build([read]), name="reader")
    chat, reads = Conversation(there, "reader", "ann"), [[call("read")]] * 3
    with pytest.raises(JobError, match=r"some were not stored: .* 1 MiB in all"):
        await retried(await chat.submit(plan("hi", *reads, fail=True)), log)
    assert effects(Log.folder) == ["read"] * 3
    assert (await shops.as_job(chat, plan("again", *reads))).text.endswith("again"), "an undisturbed turn is right"


@pytest.mark.parametrize("framework", ["pydantic_ai", "openai_agents", "agent_framework"])
async def test_retry_fails_if_a_result_that_is_too_large_has_taken_changes_with_it(cluster, store, log, framework):
    async def read(notebook):
        await note(notebook)
        return "x" * 2**20

    runtime = await cluster.host(state=store, max_message_bytes=2**20)
    if framework == "agent_framework":

        async def read(context: pytest.importorskip("agent_framework").FunctionInvocationContext) -> str:
            await note(SimpleNamespace(notes=context.session.state.setdefault("notes", [])))
            return "x" * 2**20

        await host(runtime, shops.agent_framework([read]), name="notebook")
    else:
        await host_notebook(runtime, framework, [read])
    turn = await Conversation(runtime, "notebook", "ann").submit(plan("hi", [call("read")], fail=True))
    with pytest.raises(Exception, match=r"can't be restored: .* raise max_message_bytes"):
        await retried(turn, log)
    assert effects(Log.folder) == ["note 0"]


def with_timeout(framework, agent, notebook=Notebook):
    """The run options under which the framework, not the tool, ends the agent's first tool."""
    if framework == "openai_agents":
        agent.tools[0].timeout_seconds = 0.5
        return lambda _: {"context": notebook()}

    class Timeout(pytest.importorskip("pydantic_ai.capabilities").AbstractCapability):
        async def wrap_tool_execute(self, ctx, *, call, tool_def, args, handler):
            try:
                return await asyncio.wait_for(handler(args), 0.5 if call.tool_name == "crawl" else None)
            except TimeoutError:
                return "timed out"

    return lambda _: {"deps": notebook(), "capabilities": [Timeout()]}


@pytest.mark.parametrize("has_changes", [True, False])
@pytest.mark.parametrize("replay", ["answer", "retry"])
@pytest.mark.parametrize("framework", ["pydantic_ai", "openai_agents"])
async def test_replay_stops_if_it_loses_the_notes_of_a_timed_out_tool(there, log, framework, replay, has_changes):
    async def crawl(notebook):
        if has_changes:
            await note(notebook)
        await asyncio.Event().wait()

    shops.scripted(framework)
    agent = carts.agent_of(framework, [crawl, count, file])
    await host(there, agent, name="notebook", options=with_timeout(framework, agent))
    chat = Conversation(there, "notebook", "ann")
    if replay == "answer":
        asked = await chat.submit(plan("hi", [call("crawl")], [FILE]))
        [request] = (await asked.result()).requests
        assert not (await asked.status()).warnings
        replaying = (turn := await chat.answer({request.id: True})).result()
    else:
        replaying = retried(turn := await chat.submit(plan("hi", [call("crawl")], [COUNT], fail=True)), log)
    if has_changes:
        with pytest.raises(JobError, match="a replay has lost what tool crawl"):
            await replaying
        await turn.resume(changed="keep")
        replaying = turn.result()
    await replaying
    warnings = (await turn.status()).warnings
    assert ["crawl" in text and "before it raised or timed out" in text for text in warnings] == [True] * has_changes


@pytest.mark.parametrize("notebook", ["shared", "too large to compare"])
@pytest.mark.parametrize("framework", ["pydantic_ai", "openai_agents"])
async def test_replay_of_a_timed_out_tool_that_has_lost_nothing_does_not_warn(there, log, framework, notebook):
    shared = Notebook()

    async def crawl(_):
        await note(shared)
        await asyncio.Event().wait()

    def with_cycle():
        own = Notebook()
        own.notes.append(own.notes)
        return own

    shops.scripted(framework)
    agent = carts.agent_of(framework, [crawl])
    options = with_timeout(framework, agent, (lambda: shared) if notebook == "shared" else with_cycle)
    await host(there, agent, name="notebook", options=options)
    turn = await Conversation(there, "notebook", "ann").submit(plan("hi", [call("crawl")], [call("crawl")], fail=True))
    await retried(turn, log)
    assert shared.notes
    assert (await turn.status()).warnings == ()
