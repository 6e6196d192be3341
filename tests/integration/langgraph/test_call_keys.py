"""``tool_call_key`` and ``at_most_once`` in a graph's own nodes. conversations/test_tool_calls.py has agents."""

import pytest
from langchain_core.messages import AIMessage
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, RetryPolicy

from zmqagents import Retry
from zmqagents.conversations import Conversation, InvalidAnswerError, ask, at_most_once, host, tool_call_key, tool_calls

pytestmark = pytest.mark.integration


def calls(count):
    return {"messages": [AIMessage("", tool_calls=[{"id": "call_0", "name": "pay", "args": {}} for _ in range(count)])]}


async def submitted(runtime, node, **options):
    graph = StateGraph(MessagesState).add_node("act", node, **options).add_edge(START, "act").compile()
    await host(runtime, graph, name="shop")
    retry = Retry(attempts=2, backoff_s=0.01)
    await (await Conversation(runtime, "shop", "ann").submit("Pay", turn_id="m1", retry=retry)).result()


@pytest.mark.parametrize("policy", [None, RetryPolicy(initial_interval=0, jitter=False)])
async def test_node_that_runs_again_gives_its_equal_calls_their_released_keys(there, policy):
    keys = []

    @tool
    def pay(euros: int) -> None:
        """Pays."""
        keys.append(tool_call_key())

    def act(state):
        pay.invoke({"euros": 10})
        pay.invoke({"euros": 10})
        if len(keys) == 2:
            raise ConnectionError

    await submitted(there, act, retry_policy=policy)
    assert keys == ["87d82fb626f69380d19bc28a906a657a", "21296db08054a57112dfdbca1a21b9fb"] * 2


async def test_calls_of_a_tool_node_have_their_released_keys_despite_one_id(there):
    keys = set()

    async def pay() -> None:
        """Pays."""
        keys.add(tool_call_key())

    async def act(state, config):
        await ToolNode([pay]).ainvoke(calls(2), config)

    await submitted(there, act)
    assert keys == {"1b7ac501b5fc19304ccae070a214d403", "57f15e620f4da7b08677d987c4352052"}


async def test_retry_policy_does_not_repeat_a_marked_tool(there):
    outcomes = []

    @tool
    @at_most_once
    def pay() -> str:
        """Pays."""
        outcomes.append("paid")
        raise ConnectionError

    policy = RetryPolicy(initial_interval=0, jitter=False)
    await submitted(there, lambda state: outcomes.append(pay.invoke({})), retry_policy=policy)
    assert outcomes == ["paid", tool_calls.UNKNOWN_OUTCOME]


async def test_marked_tool_warns_if_its_node_blocks_the_event_loop(there, caplog, monkeypatch):
    monkeypatch.setattr(tool_calls, "MAX_LOOP_WAIT_S", 0.01)
    payments = []

    @tool
    @at_most_once
    def pay() -> None:
        """Pays."""
        payments.append(10)

    async def act(state, config):
        pay.invoke({}, config)
        ToolNode([pay]).invoke(calls(1), config)

    await submitted(there, act)
    assert payments == [10, 10]
    assert "the event loop is blocked" in caplog.text


@pytest.mark.parametrize("handler", ["fallback", "node"])
async def test_error_that_the_graph_has_handled_rules_out_a_decline(there, handler):
    async def pay() -> None:
        """Pays."""
        await ask("Pay?", kind="approval")
        raise TimeoutError

    def answer(state):
        raise ConnectionError

    graph = StateGraph(MessagesState).add_node("plan", lambda state: calls(1)).add_node(answer)
    if handler == "fallback":
        graph.add_node("tools", ToolNode([pay]).with_fallbacks([RunnableLambda(lambda state: {})]))
    else:
        graph.add_node("tools", ToolNode([pay]), error_handler=lambda state: Command(goto="answer"))
    graph.add_edge("plan", "tools").add_edge("tools", "answer")
    await host(there, graph.add_edge(START, "plan").compile(), name="shop")
    chat = Conversation(there, "shop", "ann")
    [request] = (await chat.send("Pay")).requests
    with pytest.raises(ConnectionError):
        await chat.send(answers={request.id: True})
    with pytest.raises(InvalidAnswerError):
        await chat.send(answers={request.id: False})
