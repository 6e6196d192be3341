"""A graph that was written for CopilotKit finds the page's context in its state."""

import pytest

from zmqagents.conversations import Conversation, host
from zmqagents.http import user_key

graphs = pytest.importorskip("langgraph.graph")

pytestmark = pytest.mark.slow

TEAPOT, CUP = ([{"description": "The cart", "value": value}] for value in ("teapot", "cup"))


class State(graphs.MessagesState):
    copilotkit: dict


@pytest.mark.parametrize("input_keys", [["copilotkit"], None])
async def test_graph_gets_the_latest_context_or_the_host_warns_once(worker, serve, caplog, input_keys):
    seen, messages = [], []

    def answer(state):
        seen.append(state.get("copilotkit", {}).get("context"))

    graph = graphs.StateGraph(State).add_node(answer).set_entry_point("answer").compile()
    await host(worker, graph, name="copilot", input_keys=input_keys)
    client = await serve(conversations=["copilot"])
    for number, context in enumerate([TEAPOT, [], CUP]):
        messages.append({"id": f"m{number}", "role": "user", "content": "What is in my cart?"})
        run = {"threadId": "c", "runId": f"r{number}", "messages": messages, "context": context}
        await client.post("/ag-ui/copilot", json=run)
    await Conversation(worker, "copilot", user_key("ann", "c")).send("It is in stock.", notice=True)
    assert seen == ([TEAPOT, [], CUP, CUP] if input_keys else [None] * 4)
    assert caplog.text.count("input_keys=['copilotkit']") == (0 if input_keys else 1)


async def test_key_in_the_data_wins_and_the_host_says_that_it_does_not_last(worker, caplog):
    seen = []
    graph = graphs.StateGraph(State).add_node("answer", lambda state: seen.append(state["copilotkit"]))
    await host(worker, graph.set_entry_point("answer").compile(), name="copilot", input_keys=["copilotkit"])
    chat = Conversation(worker, "copilot", "c")
    await chat.send("Hello", data={"copilotkit": {"context": CUP}}, context={"context": TEAPOT})
    assert seen == [{"context": CUP}]
    assert "put it into every message's data" in caplog.text
