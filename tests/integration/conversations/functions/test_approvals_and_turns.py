"""OpenAI's Agents SDK and Pydantic AI: approvals in a job, hosted functions, and ``recorded`` in a hosted agent."""

import asyncio
from functools import partial
from importlib import import_module

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph

from tests.integration.conversations.functions.clerks import outcome_of
from tests.integration.conversations.functions.stories import Cart
from tests.support.clusters import within
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import Retry
from zmqagents.conversations import Conversation, FunctionAdapter, TextDelta, TurnResponse, ask, host, recorded

pytestmark = pytest.mark.integration

FRAMEWORKS = ["openai_agents", "pydantic_ai"]
RETRY = Retry(attempts=2, backoff_s=0.01)
SOAK = pytest.mark.soak


def new_desk(framework):
    if framework == "openai_agents":
        pytest.importorskip("agents")
    return import_module(f"tests.integration.conversations.functions.with_{framework}").Desk()


@pytest.fixture(params=FRAMEWORKS)
async def desk(request):
    yield (desk := new_desk(request.param))
    await desk.close()


def complaints_in(caplog):
    """What the host has logged, apart from retries and what a busy machine causes."""
    logged = (text for name, _, text in caplog.record_tuples if name == "zmqagents")
    return [text for text in logged if "is retried" not in text and "blocked the event loop" not in text]


async def until_waiting(job, calls, count):
    """Until the job waits after this many model calls."""
    while calls.model_calls < count or (await job.status()).state != "waiting":  # noqa: ASYNC110
        await asyncio.sleep(0.005)


@pytest.mark.parametrize(
    ("answers", "is_one_call"),
    [
        ((True, False), False),
        pytest.param((False, True), False, marks=SOAK),
        pytest.param((True, True), True, marks=SOAK),
    ],
)
async def test_approved_tools_run_once_through_restarts(cluster, desk, answers, is_one_call):
    class Office(RoutedAgent):
        def __init__(self):
            super().__init__("Pays")

        @rpc
        async def on_task(self, message: str, ctx: MessageContext) -> str:
            run = partial(desk.run_with_approvals, cart := Cart())
            await (recorded("all", run) if is_one_call else run())
            return " ".join(cart.items)

    data, office = RecordData(), AgentId("office", "a")
    runtime = await cluster.host(Office, state=MemoryRecordStore(data))
    job = await runtime.submit("", office, job_id="j")
    for count, answer in enumerate(answers, 2):
        await within(until_waiting(job, desk.calls, count))
        await within(runtime.close())
        runtime = await cluster.host(Office, state=MemoryRecordStore(data))
        await (job := runtime.job(office, "j")).signal("approval", answer)

    tools = ["look", *(name for name, answer in zip(("pay", "ship"), answers, strict=True) if answer)]
    assert await outcome_of(job) == (" ".join(tools), [])
    assert desk.calls.finished == {"clerk": 4, **dict.fromkeys(tools, 1)}


async def converse(chat, method):
    """Approve each request. Returns the last response, the streamed parts of all turns, and their warnings."""
    given, parts, warnings = {"text": "Go"}, [], []
    while True:
        if method == "stream":
            *streamed, response = [part async for part in chat.stream(**given)]
        else:
            turn = await chat.submit(retry=RETRY, **given)
            streamed = [part.message async for part in turn.parts()]
            response = await turn.result()
            warnings += (await turn.status()).warnings
        parts += [part for part in streamed if not isinstance(part, TurnResponse)]
        if not response.requests:
            return response, parts, warnings
        given = {"answers": {request.id: True for request in response.requests}}


def confirm():
    return ask("Sure?", kind="approval")


@pytest.mark.parametrize(
    ("method", "is_streamed"),
    [
        ("submit", False),
        *(pytest.param(*case, marks=SOAK) for case in [("submit", True), ("stream", False), ("stream", True)]),
    ],
)
async def test_hosted_function_asks_in_a_tool_and_between_runs(runtime, desk, method, is_streamed, caplog):
    async def research(text):
        first = await desk.run(desk.tool("look"), desk.tool("pay", confirm), text=text, is_streamed=is_streamed)
        await confirm()
        return await desk.run(desk.tool("ship"), text=first, is_streamed=is_streamed)

    desk.calls.reset(outage_at=5 if method == "submit" else None)
    await host(runtime, research, name="research", adapter=FunctionAdapter)
    response, parts, warnings = await within(converse(Conversation(runtime, "research", "ann"), method))

    assert response.text == "clerk: " + str(["clerk: ['Go', 'look done', 'pay done']", "ship done"])
    assert (parts, warnings) == ([TextDelta(response.text)], [])
    assert desk.calls.finished == {"clerk": 5, "look": 1, "pay": 1, "ship": 1}
    assert complaints_in(caplog) == []


def graph_around(work):
    async def node(state):
        return {"messages": [AIMessage(await work())]}

    return StateGraph(MessagesState).add_node(node).add_edge(START, "node").compile()


@SOAK
@pytest.mark.parametrize("method", ["submit", "stream"])
@pytest.mark.parametrize("framework", [*FRAMEWORKS, "langgraph"])
async def test_recorded_in_a_hosted_agent_survives_an_ask(runtime, desk, framework, method, caplog):
    async def work():
        await recorded("first", desk.run, desk.tool("look"), desk.tool("pay", confirm))
        await confirm()
        return await recorded("second", desk.run, desk.tool("ship"))

    outer = None if framework == "langgraph" else new_desk(framework)
    desk.calls.reset(outage_at=5 if method == "submit" else None)
    try:
        options = {"failure_error_function": None} if framework == "openai_agents" else {}
        await host(
            runtime, outer.hosted(outer.tool("work", work, **options)) if outer else graph_around(work), name="a"
        )
        _, parts, warnings = await within(converse(Conversation(runtime, "a", "ann"), method))
    finally:
        await (outer or desk).close()

    assert {part.name for part in parts if hasattr(part, "name")} == ({"work"} if outer else set())
    assert (desk.calls.finished, warnings) == ({"clerk": 5, "look": 1, "pay": 1, "ship": 1}, [])
    assert complaints_in(caplog) == []
