"""A graph that a turn calls with its own checkpointer and thread serves one user."""

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import MessagesState

from tests.integration.langgraph.graphs import chain
from zmqagents.conversations import Conversation, FunctionAdapter, current_turn, host

pytestmark = pytest.mark.integration

FIXED = {"configurable": {"thread_id": "notes"}}


def remembering(saver):
    def recall(state):
        return {"messages": [("ai", " ".join(said.text for said in state["messages"] if said.type == "human"))]}

    return chain(MessagesState, {"checkpointer": saver}, recall=recall)


def calling(inner, config=lambda: FIXED):
    def delegate(state):
        return {"messages": inner.invoke({"messages": state["messages"][-1].text}, config())["messages"][-1:]}

    return chain(MessagesState, delegate=delegate)


@pytest.fixture
def say(there):
    async def say(text, conversation, user=None):
        return (await Conversation(there, "graph", conversation).send(text, user=user)).text

    return say


async def test_thread_serves_the_conversations_of_its_first_user_only(hosted, say):
    await hosted(calling(remembering(InMemorySaver())))
    assert [await say("a", "1", "ann"), await say("b", "2", "ann")] == ["a", "a b"]
    with pytest.raises(TypeError, match=r"another user.*thread_id"):
        await say("c", "3", "bob")
    assert await say("d", "1", "ann") == "a b d"


async def test_thread_without_a_user_serves_one_conversation_until_it_is_deleted(hosted, say):
    saver = InMemorySaver()
    await hosted(calling(remembering(saver)))
    await say("a", "1")
    with pytest.raises(TypeError, match="another user or conversation"):
        await say("b", "2")
    saver.delete_thread("notes")
    assert await say("b", "2") == "b"


async def test_each_conversation_may_have_a_thread_whoever_speaks(hosted, say):
    inner = remembering(InMemorySaver())
    await hosted(calling(inner, lambda: {"configurable": {"thread_id": current_turn().conversation}}))
    assert [await say("a", "1", "ann"), await say("b", "2", "bob"), await say("c", "1", "bob")] == ["a", "b", "a c"]
    assert len(inner.get_state({"configurable": {"thread_id": "1"}}).values["messages"]) == 4  # outside a turn


async def test_claim_outlasts_the_checkpointer_and_covers_reading_the_state_in_any_agent(there, say, tmp_path):
    async def function(text: str) -> str:
        async with AsyncSqliteSaver.from_conn_string(str(tmp_path / "inner.db")) as saver:
            inner = remembering(saver)
            if text == "state":
                return str((await inner.aget_state(FIXED)).values)
            if text == "history":
                return str([state async for state in inner.aget_state_history(FIXED)])
            return (await inner.ainvoke({"messages": text}, FIXED))["messages"][-1].text

    await host(there, function, name="graph", adapter=FunctionAdapter)
    assert await say("a", "1", "ann") == "a"
    for text in ("b", "state", "history"):
        with pytest.raises(TypeError, match="another user"):
            await say(text, "2", "bob")
