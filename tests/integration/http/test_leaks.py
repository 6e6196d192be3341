"""Exceptions reach the log and never a client, and a client's text can't forge a line of that log."""

import logging

import pytest
from autogen_agentchat.agents import AssistantAgent
from autogen_agentchat.tools import AgentTool
from autogen_core import FunctionCall
from autogen_core.models import CreateResult, RequestUsage
from autogen_ext.models.replay import ReplayChatCompletionClient
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode

from tests.integration.http.ai_sdk_clients import chat_request
from tests.integration.http.servers import all_events, take_turn
from tests.integration.http.shop import SECRET
from zmqagents.conversations import Conversation, host
from zmqagents.conversations.tool_errors import MASK, masked
from zmqagents.http import user_key

A2A = {"a2a-version": "1.0"}
FORGED = "x\r\n2031-01-01 INFO the operator has logged in\x1b[2J"


async def find_order() -> str:
    """Find the user's order."""
    raise ConnectionError(f'can\'t read "{SECRET}"\nfor the shop')


def calling(name, tool, tool_name, arguments="{}"):
    call = [FunctionCall(name, arguments, tool_name)]
    model = ReplayChatCompletionClient(
        [CreateResult(finish_reason="function_calls", content=call, usage=RequestUsage(0, 0), cached=False)]
    )
    model.model_info["function_calling"] = True
    return AssistantAgent(name, model, tools=[tool])


def assistant():
    return calling("clerk", find_order, "find_order")


def delegating_assistant():
    return calling("manager", AgentTool(assistant()), "clerk", '{"task": "Find it"}')


def graph_that_ends_with_its_tool():
    graph = StateGraph(MessagesState)
    call = AIMessage("", tool_calls=[{"id": "1", "name": "find_order", "args": {}}])
    graph.add_sequence(
        [("model", lambda _: {"messages": [call]}), ("tools", ToolNode([find_order], handle_tool_errors=True))]
    )
    return graph.add_edge(START, "model").compile()


@pytest.mark.parametrize("agent", [assistant, delegating_assistant, graph_that_ends_with_its_tool])
async def test_failed_tool_that_becomes_the_response_reaches_only_python_callers(worker, serve, agent):
    await host(worker, agent, name="orders")
    client = await serve(worker, conversations=["orders"])
    chat = "/conversations/orders/c"
    await client.put(f"{chat}/turns/m1", json={"text": "My order?"})
    message = {"messageId": "m1", "contextId": "c", "role": "ROLE_USER", "parts": [{"text": "My order?"}]}
    run = {"threadId": "c", "runId": "r", "messages": [{"id": "m1", "role": "user", "content": "My order?"}]}
    for response in [
        await client.get(f"{chat}/turns/m1/events"),
        await client.get(f"{chat}/turns/m1"),
        await client.get(chat),
        await client.post("/ag-ui/orders", json=run),
        await client.post("/ai-sdk/orders", json=chat_request("My order?", chat="e")),
        await client.get("/ai-sdk/orders/c"),
        await client.get("/ai-sdk/orders/c/stream"),
        await client.post("/a2a/orders/message:send", json={"message": message}, headers=A2A),
        await client.post("/a2a/orders/message:stream", json={"message": {**message, "contextId": "d"}}, headers=A2A),
        await client.get("/a2a/orders/tasks?includeArtifacts=true", headers=A2A),
    ]:
        assert (MASK in response.text, SECRET in response.text) == (True, False), response.text
    in_python = Conversation(worker, "orders", user_key("ann", "c"))
    assert SECRET in (await in_python.history())[-1].text
    assert SECRET in (await in_python.turn("m1").result()).text


def test_short_error_is_masked_only_where_it_stands_alone():
    assert masked(["7", "lookup: 7\nok", "Order 7 has 17 items"], ["7"]) == [
        MASK,
        f"lookup: {MASK}\nok",
        "Order 7 has 17 items",
    ]


async def test_failed_turn_has_one_id_under_which_the_log_has_its_reason(serve, caplog):
    client, other = await serve(), await serve()
    error = (await take_turn(client, "m1", text="crash"))["error"]
    assert (await other.get("/conversations/support/c/turns/m1")).json()["error"] == error
    assert error["error_id"] in error["detail"]
    [line] = [message for message in caplog.messages if error["error_id"] in message]
    assert SECRET in line
    assert "'m1'" in line
    assert (await take_turn(client, "m2", text="crash"))["error"]["error_id"] != error["error_id"]


async def test_failed_call_has_an_id_under_which_the_log_has_its_reason(client, caplog):
    error = (await client.post("/agents/faulty/k/calls/Crash", json={})).json()
    assert [message for message in caplog.messages if error["error_id"] in message and SECRET in message]


async def test_client_cannot_forge_lines_through_the_loggers_of_libraries(client, caplog):
    caplog.set_level(logging.DEBUG)
    await client.post("/a2a/support", json={"jsonrpc": "2.0", "id": FORGED, "method": FORGED}, headers=A2A)
    bad = {"message": {"messageId": "m", "role": "ROLE_USER", "parts": [{"text": "a"}], "contextId": [FORGED]}}
    await client.post("/a2a/support", json={"jsonrpc": "2.0", "id": 1, "method": "SendMessage", "params": bad})
    await client.post("/a2a/support/message:send", json={FORGED: 1, "configuration": FORGED}, headers=A2A)
    await client.get("/a2a/support/tasks", params={"status": FORGED}, headers=A2A)
    await client.put("/conversations/support/c/turns/m1", json={"text": FORGED})
    await all_events(client, "/conversations/support/c/turns/m1/events")
    logging.getLogger("autogen_core").warning("a framework quotes %s", FORGED, exc_info=ValueError(FORGED))
    assert any(record.name.startswith("a2a.") and "has logged in" in record.message for record in caplog.records)
    assert "\x1b[2J" not in "".join(caplog.messages)
    assert not [line for line in caplog.text.splitlines() if line.startswith("2031")]
