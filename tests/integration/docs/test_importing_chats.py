"""The manual's script moves the threads of a real ``AsyncPostgresSaver``, also if it is cut off and run again."""

import asyncio
import re
import sys
from functools import partial
from types import SimpleNamespace

import psycopg
import pytest
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt

from tests.integration.conversations import shops
from tests.integration.docs.test_conversation_guides import DOCS, IMPORT_RECIPES, run_block
from tests.support.clusters import endpoint_of, within
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, host
from zmqagents.http import user_key

pytestmark = [pytest.mark.integration, pytest.mark.slow]

PAGE = DOCS / IMPORT_RECIPES
OWNERS = {"t1": "ann", "t2": "bob", "t3": "ann", "waiting": "ann"}


class State(MessagesState):
    plan: str


def respond(state):
    if state["messages"][-1].text == "waiting":
        interrupt("Sure?")
    return {"messages": [("ai", f"{state['plan']} {len(state['messages'])}")]}


BUILDER = StateGraph(State).add_node(respond).add_edge(START, "respond")


async def run_script():
    [code] = [one for one in re.findall(r"```py\n(.*?)```", PAGE.read_text(), re.DOTALL) if "OLD_DATABASE" in one]

    def run():
        with pytest.raises(SystemExit) as ended:
            exec(code, {})
        return ended.value.code

    return await within(asyncio.to_thread(run))


@pytest.fixture
async def old_graph(postgresql_server, there, monkeypatch):
    url = postgresql_server.fresh_url()
    place = {"cluster": there.config.cluster, "seeds": [endpoint_of(there)], "discovery": "none"}
    monkeypatch.setenv("OLD_DATABASE", url)
    monkeypatch.setattr("zmqagents.ZmqAgentRuntime", partial(ZmqAgentRuntime, **place))
    monkeypatch.setitem(sys.modules, "app", SimpleNamespace(graph=BUILDER.compile()))
    async with AsyncPostgresSaver.from_conn_string(url) as saver:
        await saver.setup()
        await saver.conn.execute("CREATE TABLE chats (thread_id text, user_id text, title text)")
        await saver.conn.execute("INSERT INTO chats VALUES ('empty', 'ann', NULL)")
        graph = BUILDER.compile(saver)
        for thread, user in OWNERS.items():
            await saver.conn.execute("INSERT INTO chats VALUES (%s, %s, 'Old')", [thread, user])
            await graph.ainvoke({"messages": [thread], "plan": "pro"}, {"configurable": {"thread_id": thread}})
        yield graph


@pytest.mark.parametrize("build", [shops.pydantic_ai, shops.langgraph, shops.openai_agents])
async def test_table_of_texts_is_imported_with_its_greeting_and_its_unanswered_message(there, build):
    names = await run_block(IMPORT_RECIPES, "def for_pydantic_ai")
    convert = names["for_pydantic_ai" if build is shops.pydantic_ai else "for_langgraph_or_openai"]
    rows = [("assistant", "Welcome."), ("user", "Where is my tea?"), ("assistant", "On its way."), ("user", "Thanks.")]
    await host(there, build([]), name="support")
    chat = Conversation(there, "support", "ann")
    await chat.import_messages([convert(*row) for row in rows])
    assert [(entry.role, entry.text) for entry in await chat.history()] == [("user", ""), *rows, ("assistant", "")]


async def test_script_resumes_and_leaves_continued_and_deleted_chats_alone(old_graph, there, capsys):
    await host(there, BUILDER.compile(), name="support")
    chats = [Conversation(there, "support", user_key(user, thread)) for thread, user in OWNERS.items()]
    deleted, cut_off, renamed, _ = chats
    execute = old_graph.checkpointer.conn.execute
    await execute("CREATE TABLE moved_threads (id text CONSTRAINT crash CHECK (id <> 't2'))")
    with pytest.raises(psycopg.errors.CheckViolation):  # between an import and its record
        await run_script()
    await execute("ALTER TABLE moved_threads DROP CONSTRAINT crash")

    await deleted.delete()
    await cut_off.send("More")
    assert (await run_script(), capsys.readouterr().out) == (1, "Skipped waiting: its last run is unfinished\n")

    await renamed.update(title="New")
    await old_graph.ainvoke(Command(resume=True), {"configurable": {"thread_id": "waiting"}})
    assert await run_script() == 0
    texts = [[entry.text for entry in await chat.history()] for chat in chats]
    assert texts == [[], ["t2", "pro 1", "More", "pro 3"], ["t3", "pro 1"], ["waiting", "pro 1"]]
    assert [(await chat.labels()).title for chat in chats] == ["", "Old", "New", "Old"]
    assert await Conversation(there, "support", user_key("bob", "t3")).export_messages() == []
