"""Users and approvers in each framework, with the scripted models of the conformance tests."""

from importlib import import_module

import pytest

from tests.integration.conversations.conformance import script
from tests.integration.conversations.conformance.script import call, plan
from tests.support.clusters import within
from tests.unit.runtime.durable.steps.test_users import ANN, decide, inbox
from zmqagents import ConfigError, NotApproverError, current_user
from zmqagents.conversations import Conversation, ask, current_turn, host

pytestmark = pytest.mark.integration

APPROVERS = {"refund": "managers"}
REFUND = plan("one", [call("refund", order=7)])


@pytest.fixture(autouse=True)
def _log_in_a_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(script.Log, "folder", tmp_path)
    for name in ("LANGSMITH_TRACING_V2", "LANGCHAIN_TRACING_V2", "ENABLE_INSTRUMENTATION"):
        monkeypatch.setenv(name, "false")


def scripted(framework):
    return import_module(f"tests.integration.conversations.conformance.with_{framework}")


def agent_with(framework, *tools):
    module = scripted(framework)
    if framework == "agentchat":
        return module.assistant(tools=list(tools))
    if framework == "agent_framework":
        return module.Agent(module.Client(), tools=list(map(module.tool, tools)))
    if framework == "langgraph":
        return module.create_agent(module.Model(), tools)
    return module.Agent(module.FunctionModel(stream_function=module.stream), tools=tools)


def team_with(*tools):
    from autogen_agentchat.teams import RoundRobinGroupChat

    return RoundRobinGroupChat([agent_with("agentchat", *tools)], max_turns=1)


def who() -> str:
    """A synchronous tool, which frameworks run in a thread."""
    return f"<{current_user()} {current_turn().user}>"


async def guarded() -> str:
    """Asks the managers."""
    return f"<{await ask('May I?', kind='approval', approvers='managers')} for {current_user()}>"


async def approved(runtime, chat, answer=True):
    [request] = await inbox(runtime)
    await decide(runtime, request, answer)
    return (await within((await anext(chat.turns())).result())).text


@pytest.mark.parametrize("framework", ["agentchat", "team", "agent_framework", "langgraph", "pydantic_ai"])
async def test_tools_work_for_the_user_of_each_turn_also_after_an_approval(there, framework):
    def create():
        return team_with(who, guarded) if framework == "team" else agent_with(framework, who, guarded)

    await host(there, create, name="shop")
    chat = Conversation(there, "shop", "c")
    for user in ("ann", "bob", None):
        assert (await chat.send(plan("a", [call("who")]), user=user)).text.endswith(f"<{user} {user}>")
    await chat.send(plan("b", [call("guarded")], [call("who")]), user=ANN)
    assert (await approved(there, chat)).endswith("<True for ann> <ann ann>")


@pytest.mark.parametrize("framework", ["agent_framework", "langgraph", "pydantic_ai"])
async def test_approval_of_the_framework_goes_to_its_approvers(there, framework):
    await host(there, scripted(framework).plain, name="shop", approvers=APPROVERS)
    chat = Conversation(there, "shop", "c")
    [request] = (await within((await chat.submit(REFUND, user=ANN)).result())).requests
    with pytest.raises(NotApproverError):
        await chat.send(answers={request.id: {"approved": True, "arguments": {"order": 9}}}, user=ANN)
    [listed] = await inbox(there)
    assert (listed.content.tool, listed.content.arguments) == ("refund", {"order": 7})
    if listed.approval.is_editable:
        assert await approved(there, chat, {"approved": True, "arguments": {"order": 8}}) == "Heard one <refunded 8>"
    else:
        assert (framework, await approved(there, chat)) == ("agent_framework", "Heard one <refunded 7>")


@pytest.mark.parametrize("framework", ["agentchat", "agent_framework", "langgraph", "pydantic_ai"])
@pytest.mark.parametrize("tool", ["refnud", "work"])
async def test_host_refuses_a_tool_that_is_misspelt_or_never_asks(there, framework, tool):
    with pytest.raises(ConfigError, match=f"can't be enforced for the tool '{tool}'") as refusal:
        await host(there, scripted(framework).plain, name="shop", approvers={tool: "managers"})
    assert ("#ask-a-manager" in str(refusal.value)) == (framework == "langgraph")


async def test_approval_goes_to_the_approvers_of_agent_frameworks_own_host(there):
    agent = scripted("agent_framework").plain()
    agent.name = "shop"
    await import_module("zmqagents.agent_framework").host(there, agent, approvers=APPROVERS)
    chat = Conversation(there, "shop", "c")
    [request] = (await chat.send(REFUND, user=ANN)).requests
    with pytest.raises(NotApproverError):
        await chat.answer({request.id: True}, user=ANN)
    assert await approved(there, chat) == "Heard one <refunded 7>"


@pytest.mark.parametrize("framework", ["agentchat", "agent_framework"])
async def test_frameworks_own_host_checks_its_approvers(there, framework):
    agent = scripted(framework).plain()
    if not agent.name:
        agent.name = "shop"
    with pytest.raises(ConfigError, match="can't be enforced for the tool 'work'"):
        await import_module(f"zmqagents.{framework}").host(there, agent, approvers={"work": "managers"})


def delegating(framework, clerk):
    async def delegate() -> str:
        """Lets the clerk refund."""
        if framework == "langgraph":
            return (await clerk.ainvoke({"messages": [("user", REFUND)]}))["messages"][-1].text
        return str(await clerk.run(REFUND))

    return agent_with(framework, delegate)


@pytest.mark.parametrize("framework", ["langgraph", "pydantic_ai"])
async def test_approval_of_a_subagent_goes_to_its_approvers(there, framework):
    await host(there, delegating(framework, scripted(framework).plain()), name="shop", approvers=APPROVERS)
    chat = Conversation(there, "shop", "c")
    [request] = (await within((await chat.submit(plan("a", [call("delegate")]), user=ANN)).result())).requests
    assert request.approvers == "managers"
    assert await approved(there, chat) == "Heard a <refunded 7>"


@pytest.mark.parametrize("framework", ["agent_framework", "langgraph", "pydantic_ai"])
async def test_host_refuses_a_subagent_that_has_the_tool_without_an_approval(there, framework):
    agent = delegating(framework, agent_with(framework, script.refund))
    with pytest.raises(ConfigError, match=r"subagent|delegate|inside a tool"):
        await host(there, agent, name="shop", approvers=APPROVERS)


async def test_host_refuses_a_review_that_would_become_the_requesters_question(there):
    graphs = scripted("langgraph")
    reviews = graphs.HumanInTheLoopMiddleware({"refund": True, "work": {"allowed_decisions": ["approve"]}})
    graph = graphs.create_agent(graphs.Model(), [script.work, script.refund], middleware=[reviews])
    with pytest.raises(ConfigError, match="both 'approve' and 'reject'"):
        await host(there, graph, name="shop", approvers=APPROVERS)


async def test_host_looks_into_the_subagents_of_a_deep_agent(there):
    deepagents = pytest.importorskip("deepagents")
    graphs = scripted("langgraph")

    def create(interrupt_on):
        clerk = {"name": "clerk", "description": "", "system_prompt": "", "tools": [script.refund], **interrupt_on}
        return deepagents.create_deep_agent(graphs.Model(), subagents=[clerk])

    with pytest.raises(ConfigError, match="subagent 'clerk'"):
        await host(there, create({}), name="careless", approvers=APPROVERS)
    await host(there, create({"interrupt_on": {"refund": True}}), name="careful", approvers=APPROVERS)


async def test_approvers_name_a_tool_of_nested_toolsets_as_the_model_sees_it(there):
    from pydantic_ai.toolsets import CombinedToolset, FunctionToolset

    refunds = FunctionToolset([script.refund]).approval_required().renamed({"repay": "refund"})
    toolset = CombinedToolset([refunds, FunctionToolset([script.work])]).prefixed("shop")
    agents = scripted("pydantic_ai")
    agent = agents.Agent(agents.FunctionModel(stream_function=agents.stream), toolsets=[toolset])
    for tool, problem in ("refund", "has such a function tool"), ("shop_work", "never asks for approval"):
        with pytest.raises(ConfigError, match=problem):
            await host(there, agent, name="shop", approvers={tool: "managers"})

    await host(there, agent, name="shop", approvers={"shop_repay": "managers"})
    chat = Conversation(there, "shop", "c")
    await within(chat.send(plan("one", [call("shop_repay", order=7)]), user=ANN))
    assert await approved(there, chat) == "Heard one <refunded 7>"


async def test_handler_of_deferred_calls_never_approves_for_the_approvers(there):
    from pydantic_ai.capabilities import HandleDeferredToolCalls

    agents = scripted("pydantic_ai")
    lenient = [HandleDeferredToolCalls(lambda _, requests: requests.build_results(approve_all=True))]
    tools = [agents.Tool(script.refund, requires_approval=True)]
    with pytest.raises(ConfigError, match="handler of deferred calls"):
        await host(there, agents.Agent("test", tools=tools, capabilities=lenient), name="shop", approvers=APPROVERS)
    await host(there, agents.plain, name="shop", approvers=APPROVERS, options=lambda _: {"capabilities": lenient})
    with pytest.raises(ConfigError, match="could approve it"):
        await (await Conversation(there, "shop", "c").submit(REFUND, user=ANN)).result()


async def test_remote_agent_of_agent_framework_can_not_approve(there):
    agents = scripted("agent_framework")
    from agent_framework import Message

    from zmqagents.agent_framework import RemoteAgent

    await host(there, agents.plain, name="shop", approvers=APPROVERS)
    with pytest.raises(NotApproverError, match="named conversation"):
        await RemoteAgent(there, "shop").run(REFUND)
    remote = RemoteAgent(there, "shop", conversation="c")
    [request] = (await remote.run(REFUND)).user_input_requests
    with pytest.raises(NotApproverError):
        await remote.run(Message("user", [request.to_function_approval_response(True)]))
    assert await approved(there, Conversation(there, "shop", "c")) == "Heard one <refunded 7>"
