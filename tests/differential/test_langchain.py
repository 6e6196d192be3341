"""The patterns in the manuals of LangChain's agents, of its multi-agent libraries, and of deepagents."""

from dataclasses import dataclass
from importlib.metadata import version
from typing import Annotated

import pytest
from langchain.agents import AgentState, create_agent
from langchain.agents.middleware import (
    HumanInTheLoopMiddleware,
    LLMToolSelectorMiddleware,
    ModelCallLimitMiddleware,
    ModelFallbackMiddleware,
    PIIMiddleware,
    SummarizationMiddleware,
    TodoListMiddleware,
    ToolCallLimitMiddleware,
    before_agent,
    dynamic_prompt,
)
from langchain.agents.structured_output import ProviderStrategy, ToolStrategy
from langchain.tools import ToolRuntime, tool
from langchain_core.messages import ToolMessage
from langchain_core.tools import InjectedToolCallId
from langgraph.types import Command
from packaging.version import Version
from pydantic import BaseModel

from tests.differential.graphs import USAGE, call, logged_tool, model, unhosted
from tests.differential.harness import Answer, Patterns, Say, compare
from tests.differential.killing import compare_killed
from zmqagents.conversations import File, TextDelta, ToolCall
from zmqagents.langgraph import LangGraphAdapter

pytestmark = pytest.mark.integration

patterns = Patterns(LangGraphAdapter, unhosted, usage_per_call=USAGE)
AS_A_WHOLE = "persists a node or a task only as a whole"
REFUND = call("refund", order=7)


def agent(probe, *script, label="model", tools=("look_up", "refund"), **options):
    tools = [logged_tool(probe, one) if isinstance(one, str) else one for one in tools]
    return create_agent(model(probe, *script, label=label), tools, **options)


def reviewed(**options):
    return [HumanInTheLoopMiddleware({"refund": True}, **options)]


# -- tools and output --------------------------------------------------------------------------------------------


@patterns.add("Refund my orders", "Once more", is_killed=True)
def tools_in_turn_and_at_once(probe):
    return agent(probe, call("look_up", order=7), [REFUND, call("refund", order=8)])


@patterns.add("Refund it")
def invalid_tool_arguments(probe):
    return agent(probe, call("refund", order="seven"), REFUND)


@patterns.add("Refund it")
def tool_that_returns_directly(probe):
    return agent(probe, REFUND, tools=[logged_tool(probe, "refund").model_copy(update={"return_direct": True})])


@patterns.add("Who am I?", "And now?")
def tools_that_write_and_read_the_state(probe):
    class Known(AgentState):
        user: str

    @tool
    async def identify(call_id: Annotated[str, InjectedToolCallId]):
        """Identifies the user."""
        await probe.tool("identify")
        return Command(update={"user": "ann", "messages": [ToolMessage("identified", tool_call_id=call_id)]})

    @tool
    async def greet(runtime: ToolRuntime):
        """Greets the user."""
        await probe.tool("greet", user=runtime.state["user"])
        return f"Hello, {runtime.state['user']}"

    return agent(probe, call("identify"), call("greet"), tools=[identify, greet], state_schema=Known)


class Refund(BaseModel):
    order: int


class Refusal(BaseModel):
    reason: str


@patterns.add("Refund it")
def union_output_that_is_corrected(probe):
    script = [REFUND, call("Refund", order="seven"), call("Refund", order=7)]
    return agent(probe, *script, response_format=ToolStrategy(Refund | Refusal))


@patterns.add("Refund it")
def provider_output(probe):
    return agent(probe, REFUND, '{"order": 7}', response_format=ProviderStrategy(Refund))


@patterns.add(Say("Refund this", files=(File("image/png", bytes(range(256)) * 4),)), "Look again")
def photo(probe):
    return agent(probe, REFUND)


# -- approvals ---------------------------------------------------------------------------------------------------


@patterns.add("Refund it", Answer(True), is_killed=True)
def approval_beside_another_tool(probe):
    return agent(probe, [call("look_up", order=7), REFUND], middleware=reviewed())


def by_order(request):
    answers = {
        7: True,
        8: {"approved": False, "reason": "Over the limit"},
        9: {"approved": True, "arguments": {"order": 1}},
    }
    return answers[request.arguments["order"]]


@patterns.add("Refund them", Answer(by_order))
def approval_denial_and_edit(probe):
    return agent(probe, [call("refund", order=order) for order in (7, 8, 9)], middleware=reviewed())


@patterns.add("Refund them", Answer(by_order))
def approval_denial_and_edit_per_call(probe):
    calls = [call("look_up", order=7), *(call("refund", order=order) for order in (7, 8, 9))]
    return agent(probe, calls, middleware=reviewed(interrupt_mode="per_call"))


# -- middleware --------------------------------------------------------------------------------------------------


@patterns.add("Refund it", "Once more")
def summarization(probe):
    summarizer = model(probe, "A refund was made.", label="summarizer")
    middleware = SummarizationMiddleware(summarizer, trigger=("messages", 5), keep=("messages", 1))
    return agent(probe, REFUND, middleware=[middleware])


def address_is_not_streamed(parts_by_turn):
    assert "@" not in repr(parts_by_turn)


@patterns.add(
    "I am ann@example.com",
    check_parts=address_is_not_streamed,
    is_supported=Version(version("langchain")) >= Version("1.7"),
)
def redaction(probe):
    @tool
    async def contact():
        """Returns an address."""
        await probe.tool("contact")
        return "bob@example.com"

    guardrail = PIIMiddleware("email", apply_to_output=True, apply_to_tool_results=True)
    return agent(probe, call("contact"), "Write to eve@example.com", tools=[contact], middleware=[guardrail])


@patterns.add("Refund it", "Forbidden words")
def guardrail_that_ends_the_run(probe):
    @before_agent(can_jump_to=["end"])
    async def guard(state, runtime):
        await probe.tool("guard", text=state["messages"][-1].text)
        return {"messages": [("ai", "No.")], "jump_to": "end"} if "Forbidden" in state["messages"][-1].text else None

    return agent(probe, REFUND, middleware=[guard])


@patterns.add("Refund them")
def limit_of_model_calls(probe):
    return agent(
        probe, *(call("refund", order=n) for n in range(4)), middleware=[ModelCallLimitMiddleware(run_limit=2)]
    )


@patterns.add("Refund them")
def limit_of_tool_calls(probe):
    return agent(probe, *(call("refund", order=n) for n in range(3)), middleware=[ToolCallLimitMiddleware(run_limit=2)])


def fallback_has_its_own_source(parts_by_turn):
    texts = [(part.source, part.text) for part in parts_by_turn[0] if isinstance(part, TextDelta)]
    assert {source for source, text in texts if "Half" in text} == {"model"}
    assert "".join(text for source, text in texts if source == "model #2") == "Seen: refund 7: done"


@patterns.add(
    "Refund it", repeats=("broken",), warning=AS_A_WHOLE, check_parts=fallback_has_its_own_source, usage_per_call=None
)
def fallback_after_a_broken_stream(probe):
    broken = model(probe, ConnectionError(), label="broken", breaks_stream=True)
    return create_agent(
        broken, [logged_tool(probe, "refund")], middleware=[ModelFallbackMiddleware(model(probe, REFUND))]
    )


@patterns.add("Refund it")
def todo_list(probe):
    plan = call("write_todos", todos=[{"content": "Refund", "status": "in_progress"}])
    return agent(probe, plan, REFUND, middleware=[TodoListMiddleware()])


@patterns.add("Refund it", repeats=("selector",), warning=AS_A_WHOLE)
def tool_selector(probe):
    selector = model(probe, call("ToolSelectionResponse", tools=["refund"]), label="selector")
    return agent(probe, REFUND, middleware=[LLMToolSelectorMiddleware(model=selector)])


@patterns.add(
    Say("Refund it", context={"locale": "de"}),
    options={"options": lambda turn: {"context": dict(turn.identity.context)}},
)
def prompt_from_the_context(probe):
    @dynamic_prompt
    def localized(request):
        return f"Respond in {request.runtime.context['locale']}."

    return agent(probe, REFUND, middleware=[localized])


@dataclass
class Budget:
    left: int


@patterns.add(
    Say("Pay twice", context={"left": 100}),
    is_killed=True,
    options={"options": lambda turn: {"context": dict(turn.identity.context)}},
)
def budget_in_the_context(probe):
    @tool
    async def spend(amount: int, runtime: ToolRuntime[Budget]):
        """Pays within the budget."""
        await probe.tool("spend", amount=amount, left=runtime.context.left)
        runtime.context.left -= amount
        return f"{runtime.context.left} left"

    return agent(probe, call("spend", amount=80), call("spend", amount=5), tools=[spend], context_schema=Budget)


# -- several agents ----------------------------------------------------------------------------------------------


def delegation_to(clerk):
    @tool
    async def ask_clerk(request: str):
        """Delegates."""
        return (await clerk.ainvoke({"messages": [("user", request)]}))["messages"][-1].text

    return ask_clerk


def clerk_is_streamed_within_its_call(parts_by_turn):
    shown = [(type(part).__name__, part.source) for part in parts_by_turn[0]]
    assert list(dict.fromkeys(shown)) == [
        ("ToolCall", "tools"),
        ("ToolCall", "ask_clerk/tools"),
        ("ToolResult", "ask_clerk/tools"),
        ("TextDelta", "ask_clerk/model"),
        ("ToolResult", "tools"),
        ("TextDelta", "model"),
    ]


@patterns.add("Refund it", check_parts=clerk_is_streamed_within_its_call, is_killed=True)
def subagent_in_a_tool(probe):
    return agent(probe, call("ask_clerk", request="Refund"), tools=[delegation_to(agent(probe, REFUND, label="clerk"))])


def each_clerk_has_its_own_source(parts_by_turn):
    sources = {part.source for part in parts_by_turn[0] if isinstance(part, ToolCall) and part.name == "refund"}
    assert sources == {"ask_clerk/tools", "ask_clerk[1]/tools"}


@patterns.add("Refund them", check_parts=each_clerk_has_its_own_source)
def parallel_subagents(probe):
    clerk = agent(probe, lambda messages: call("refund", order=int(messages[-1].text)), label="clerk")
    return agent(probe, [call("ask_clerk", request=order) for order in "78"], tools=[delegation_to(clerk)])


@patterns.add("Refund it", Answer(True))
def sync_subagent_with_an_approval(probe):
    clerk = agent(probe, call("look_up", order=7), REFUND, label="clerk", middleware=reviewed())

    @tool
    def ask_clerk():
        """Delegates."""
        return clerk.invoke({"messages": [("user", "Refund")]})["messages"][-1].text

    return agent(probe, call("ask_clerk"), tools=[ask_clerk])


@patterns.add("Refund it", "Once more")
def swarm(probe):
    from langgraph_swarm import create_handoff_tool, create_swarm

    desk = agent(
        probe, call("transfer_to_clerk"), label="desk", tools=[create_handoff_tool(agent_name="clerk")], name="desk"
    )
    return create_swarm(
        [desk, agent(probe, REFUND, label="clerk", name="clerk")], default_active_agent="desk"
    ).compile()


@patterns.add("Refund it")
def supervisor(probe):
    from langgraph_supervisor import create_supervisor

    boss = model(probe, call("transfer_to_clerk"), label="boss")
    clerk = agent(probe, REFUND, label="clerk", name="clerk")
    return create_supervisor([clerk], model=boss, add_handoff_back_messages=False).compile()


@patterns.add("Refund it", Answer(True))
def deep_agent_with_a_subagent_and_an_approval(probe):
    from deepagents import create_deep_agent

    clerk = {
        "name": "clerk",
        "description": "Refunds.",
        "system_prompt": "Refund.",
        "model": model(probe, call("look_up", order=7), REFUND, label="clerk"),
        "tools": [logged_tool(probe, "look_up"), logged_tool(probe, "refund")],
        "interrupt_on": {"refund": True},
    }
    return create_deep_agent(model(probe, call("task", description="Refund", subagent_type="clerk")), subagents=[clerk])


@patterns.add("Take a note", "Read it")
def deep_agent_with_files(probe):
    from deepagents import create_deep_agent

    def use_file(messages):
        if messages[-1].text == "Read it":
            return call("read_file", file_path="/note.md")
        return call("write_file", file_path="/note.md", content="Order 7")

    graph = create_deep_agent(model(probe, use_file))
    graph.output_channels = ["messages"]  # files have the time of their creation
    return graph


@pytest.mark.filterwarnings("ignore:create_react_agent has been moved")  # by the supervisor library
@pytest.mark.parametrize("pattern", patterns, ids=str)
async def test_hosted_agent_behaves_as_unhosted(pattern):
    await compare(pattern)


async def test_hosted_agent_behaves_as_unhosted_through_sigkill(tmp_path):
    await compare_killed(patterns, tmp_path)
