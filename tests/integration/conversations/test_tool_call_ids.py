"""A request's ``tool_call_id`` names the call that waits, in every framework and for every way of asking."""

from importlib import import_module

import pytest

from tests.integration.conversations import shops
from tests.integration.conversations.conformance import script
from tests.integration.conversations.conformance.script import Log, call, plan, refund
from tests.integration.conversations.histories import chat_with
from zmqagents import Retry
from zmqagents.conversations import InputRequest, ToolCall, ToolResult, ask
from zmqagents.conversations.context import current_context

pytestmark = pytest.mark.integration

EQUAL_CALLS = plan("hi", [call("refund", order=1)] * 3)


@pytest.fixture(autouse=True)
def log_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)


def imported(path):
    module, _, name = path.rpartition(".")
    return getattr(pytest.importorskip(module), name)


def asking_tool():
    async def refund(order: int) -> str:
        """Asks with ``ask``."""
        return f"<refunded {order}>" if await ask("Refund?", kind="approval") else "denied"

    return refund


def interrupting_tool():
    def refund(order: int) -> str:
        """Interrupts in a thread."""
        return f"<refunded {order}>" if imported("langgraph.types.interrupt")("Refund?") else "denied"

    return refund


def openai_agents(tools):
    pytest.importorskip("agents")
    module = import_module("tests.integration.conversations.conformance.with_openai_agents")
    return module.Agent("clerk", model=module.Scripted(), tools=list(map(module.function_tool, tools)))


def openai_approval():
    agent = openai_agents([refund])
    agent.tools[0].needs_approval = True
    return agent


def pydantic_deferral(signal):
    async def refund(ctx: imported("pydantic_ai.RunContext"), order: int) -> str:
        if not ctx.tool_call_approved:
            raise imported(f"pydantic_ai.{signal}")
        return f"<refunded {order}>"

    module = shops.scripted("pydantic_ai")
    output_type = [str, imported("pydantic_ai.DeferredToolRequests")]
    return module.Agent(module.FunctionModel(stream_function=module.stream), tools=[refund], output_type=output_type)


def framework_agent(**options):
    module = shops.scripted("agent_framework")
    tool = imported("agent_framework.FunctionTool")(name="refund", **options)
    return module.Agent(module.Client(), name="clerk", tools=[tool])


def workflow_approval():
    clerk = framework_agent(func=refund, approval_mode="always_require")
    return imported("agent_framework.WorkflowBuilder")(start_executor=clerk).build().as_agent()


def reviewed(mode, **review):
    module = shops.scripted("langgraph")
    reviews = {"refund": {"allowed_decisions": ["approve", "reject"], **review}}
    middleware = module.HumanInTheLoopMiddleware(reviews, interrupt_mode=mode)
    return module.create_agent(module.Model(), [refund], middleware=[middleware])


def graph_with(tools_node):
    async def model(state):
        return {"messages": [await shops.scripted("langgraph").Model().ainvoke(state["messages"])]}

    graph = imported("langgraph.graph.StateGraph")(imported("langgraph.graph.MessagesState"))
    return graph.add_sequence([model, ("tools", tools_node)]).set_entry_point("model").compile()


def own_node():
    tool = imported("langchain_core.tools.tool")(interrupting_tool())
    return graph_with(lambda state: {"messages": [tool.invoke(one) for one in state["messages"][-1].tool_calls]})


ASKING = [*shops.FRAMEWORKS, shops.agentchat_team, shops.workflow, openai_agents]
AGENTS = {
    **{f"ask in {build.__name__}": lambda build=build: build([asking_tool()]) for build in ASKING},
    "ask in a ToolNode": lambda: graph_with(imported("langgraph.prebuilt.ToolNode")([asking_tool()])),
    "interrupt in an agent": lambda: shops.langgraph([interrupting_tool()]),
    "interrupt in a ToolNode": lambda: graph_with(imported("langgraph.prebuilt.ToolNode")([interrupting_tool()])),
    "interrupt without a ToolNode": own_node,
    "batched review": lambda: reviewed("batched"),
    "review per call": lambda: reviewed("per_call"),
    "requires_approval": lambda: shops.scripted("pydantic_ai").plain(),
    "ApprovalRequired": lambda: pydantic_deferral("ApprovalRequired"),
    "approval_mode": lambda: framework_agent(func=refund, approval_mode="always_require"),
    "approval_mode in a workflow": workflow_approval,
    "needs_approval": openai_approval,
}
DEFERRING = {"CallDeferred": lambda: pydantic_deferral("CallDeferred"), "declaration": framework_agent}


async def approve_second(chat, text=EQUAL_CALLS):
    """Decline all requests but the second. Returns their calls' ids, and the parts of all turns."""
    parts, asked = [part async for part in chat.stream(text)], []
    while requests := parts[-1].requests:
        assert [one.tool_call_id for one in await chat.pending()] == [one.tool_call_id for one in requests]
        answers = {request.id: number == 1 for number, request in enumerate(requests, len(asked))}
        asked += [request.tool_call_id for request in requests]
        parts += [part async for part in chat.stream(answers=answers)]
    return asked, parts


def refunded_in(parts):
    return {part.id for part in parts if isinstance(part, ToolResult) and part.result == "<refunded 1>"}


@pytest.mark.parametrize("way", AGENTS)
async def test_approval_runs_the_call_that_it_names_among_equal_ones(there, way):
    agent = AGENTS[way]()  # which skips the test if its framework is missing
    chat = await chat_with(there, AGENTS[way] if "workflow" in way else agent)
    asked, parts = await approve_second(chat)
    assert len(set(asked) - {None}) == len(asked) == 3
    assert refunded_in(parts) == {asked[1]} <= {part.id for part in parts if isinstance(part, ToolCall)} <= set(asked)
    history = await chat.history()
    assert {one.id for entry in history for one in entry.messages if one.result == "<refunded 1>"} == {asked[1]}
    assert [request.tool_call_id for entry in history for request in entry.requests] == asked


@pytest.mark.parametrize("way", DEFERRING)
async def test_question_names_the_call_whose_result_it_asks_for(there, way):
    asked, parts = await approve_second(await chat_with(there, DEFERRING[way]()))
    assert (len(asked), asked) == (3, [part.id for part in parts if isinstance(part, ToolCall)])


@pytest.mark.parametrize("way", ["needs_approval", "batched review", "requires_approval", "ask in agentchat"])
async def test_later_round_names_its_own_call(there, way):
    rounds = plan("hi", *[[call("refund", order=1)]] * 2)
    asked, parts = await approve_second(await chat_with(there, AGENTS[way]()), rounds)
    assert refunded_in(parts) == {asked[1]} != {asked[0]}


async def test_batch_names_the_only_one_of_equal_calls_that_it_reviews(there):
    def is_second(request):
        return request.tool_call["id"] == request.state["messages"][-1].tool_calls[1]["id"]

    [declined], parts = await approve_second(await chat_with(there, reviewed("batched", when=is_second)))
    assert len((refunded_in(parts) | {declined}) - {None}) == 3


def delegating(build, run):
    async def delegate() -> str:
        """Runs a subagent."""
        await run(EQUAL_CALLS)
        return "done"

    return build([delegate]), plan("hi", [call("delegate")])


def openai_agent_tool(inner):
    outer = openai_agents([]).clone(name="manager", tools=[inner.as_tool("delegate", None)])
    return outer, plan("hi", [call("delegate", input=EQUAL_CALLS)])


async def test_agent_tool_of_agentchat_names_no_call_since_its_workbench_holds_back_the_last_event(there):
    tool = imported("autogen_agentchat.tools.AgentTool")(AGENTS["ask in agentchat"]())
    chat = await chat_with(there, shops.agentchat([tool]))
    *parts, response = [part async for part in chat.stream(plan("hi", [call(tool.name, task=EQUAL_CALLS)]))]
    assert [part.name for part in parts if isinstance(part, ToolCall)] == [tool.name]
    assert [request.tool_call_id for request in response.requests] == [None] * 3


@pytest.mark.parametrize(
    "build",
    [
        lambda: delegating(shops.agent_framework, AGENTS["ask in agent_framework"]().run),
        lambda: delegating(shops.langgraph, lambda text: reviewed("batched").ainvoke({"messages": [text]})),
    ],
)
async def test_subagent_names_its_own_call_if_that_is_streamed(there, build):
    agent, text = build()
    asked, parts = await approve_second(await chat_with(there, agent), text)
    assert (len(set(asked)), refunded_in(parts)) == (3, {asked[1]})


async def run_pydantic_delegate(tool):
    await imported("pydantic_ai.Agent")("test", tools=[tool]).run("Refund")


@pytest.mark.parametrize(
    "build",
    [
        lambda: openai_agent_tool(openai_approval()),
        lambda: openai_agent_tool(openai_agents([asking_tool()])),
        lambda: delegating(shops.agentchat, lambda text: AGENTS["ask in agentchat"]().run(task=text)),
        lambda: delegating(shops.pydantic_ai, lambda _: run_pydantic_delegate(asking_tool())),
        lambda: delegating(
            shops.pydantic_ai,
            lambda _: run_pydantic_delegate(imported("pydantic_ai.Tool")(refund, requires_approval=True)),
        ),
    ],
)
async def test_subagent_names_no_call_if_none_of_its_own_is_streamed(there, build):
    agent, text = build()
    asked, parts = await approve_second(await chat_with(there, agent), text)
    assert (set(asked), [part.name for part in parts if isinstance(part, ToolCall)]) == ({None}, ["delegate"])


async def test_node_names_no_call_after_its_tool_has_ended(there):
    async def act(state):
        await imported("langchain_core.tools.tool")(refund).ainvoke(state["messages"][-1].tool_calls[0])
        await ask("More?")

    asked, _ = await approve_second(await chat_with(there, graph_with(act)))
    assert asked == [None]


async def test_retry_of_an_interrupted_graph_names_the_calls_again(there):
    failures = [ConnectionError()]

    class FailsOnce(imported("zmqagents.langgraph.LangGraphAdapter")):
        async def run(self, turn):
            result = await super().run(turn)
            if failures:
                raise failures.pop()
            return result

    chat = await chat_with(there, reviewed("batched"), adapter=FailsOnce)
    response = await shops.as_job(chat, EQUAL_CALLS, retry=Retry(attempts=2, backoff_s=0.01))
    parts = [part async for part in chat.stream(answers={request.id: True for request in response.requests})]
    assert (len(response.requests), refunded_in(parts)) == (3, {one.tool_call_id for one in response.requests})


@pytest.mark.parametrize("ids", [(None, "a"), ("a", None), ("a", "b"), ("", "")])
async def test_answer_applies_although_the_id_of_the_call_has_changed(there, ids):
    remaining = list(ids)

    async def act(_state):
        await current_context().ask(InputRequest("", text="Refund?", tool_call_id=remaining.pop(0)))

    asked, _ = await approve_second(await chat_with(there, graph_with(act)))
    assert (asked, remaining) == ([ids[0] or None], [])


@pytest.fixture
def one_id(monkeypatch):
    """Makes the provider give every call the same id. OpenAI's Agents SDK refuses that within a run."""
    monkeypatch.setattr(script.Call, "id", property(lambda _: "call_0", lambda *_: None), raising=False)


def refunds(*orders):
    return plan("hi", *([call("refund", order=order)] for order in orders))


async def assert_approved_refunds_are_in_the_history(chat, text, orders, take=shops.as_job, **given):
    response = await take(chat, text, **given)
    while response.requests:
        response = await take(chat, answers={request.id: True for request in response.requests}, **given)
    messages = [one for entry in await chat.history() for one in entry.messages if one.name == "refund"]
    assert [one.result for one in messages if one.has_result] == [f"<refunded {order}>" for order in orders]
    assert [one.arguments["order"] for one in messages if one.arguments] == orders


@pytest.mark.parametrize("take", [shops.as_call, shops.as_job])
@pytest.mark.parametrize("build", [*shops.FRAMEWORKS, shops.agentchat_team, shops.workflow])
async def test_each_call_that_asks_has_its_result_although_the_provider_reuses_its_id(there, one_id, build, take):
    agent = build([asking_tool()])
    chat = await chat_with(there, (lambda: build([asking_tool()])) if build is shops.workflow else agent)
    await assert_approved_refunds_are_in_the_history(chat, refunds(1, 2, 3), [1, 2, 3], take)


@pytest.mark.parametrize("build", shops.FRAMEWORKS)
async def test_call_with_a_reused_id_stays_in_the_history_of_a_retried_answer(there, one_id, build, monkeypatch):
    respond, failed = script.respond, set()

    def fail_once_in_each_round(said, results, **options):
        if len(results) not in failed:
            failed.add(len(results))
            raise ConnectionError
        return respond(said, results, **options)

    monkeypatch.setattr(script, "respond", fail_once_in_each_round)
    chat, retry = await chat_with(there, build([asking_tool()])), Retry(attempts=2, backoff_s=0.01)
    await assert_approved_refunds_are_in_the_history(chat, refunds(1, 2, 3), [1, 2, 3], retry=retry)


@pytest.mark.parametrize(
    ("build", "run"),
    [
        (shops.agent_framework, lambda agent, text: agent.run(text)),
        (shops.langgraph, lambda agent, text: agent.ainvoke({"messages": [text]})),
    ],
)
async def test_each_call_of_subagents_has_its_result_although_the_provider_reuses_its_id(there, one_id, build, run):
    async def delegate(first: int) -> str:
        """Runs a subagent."""
        await run(build([asking_tool()]), refunds(first, first + 1))
        return "done"

    text = plan("hi", [call("delegate", first=1)], [call("delegate", first=3)])
    await assert_approved_refunds_are_in_the_history(await chat_with(there, build([delegate])), text, [1, 2, 3, 4])
