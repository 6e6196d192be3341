"""The table's rows: each kind of code that can send a message, in each framework. Their models are scripted."""

import asyncio
import json
import operator
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any

import pytest
from autogen_agentchat.agents import AssistantAgent
from autogen_core import FunctionCall
from autogen_core.models import CreateResult, RequestUsage
from autogen_ext.models.replay import ReplayChatCompletionClient
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Send, interrupt
from pydantic_ai import Agent, ModelResponse, ModelRetry, TextPart, Tool, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from zmqagents import step, wait_for_signal
from zmqagents.conversations import FunctionAdapter, recorded


@dataclass(frozen=True)
class Sender:
    build: Callable
    """Takes a ``Story``, and returns an agent to host, or a job's function."""
    options: dict = field(default_factory=dict)
    """For ``host``."""
    lacks: tuple[str, ...] = ()
    """The orders and disturbances that it can't have. For example, a single node is never handed over."""
    acts_in_step: bool = True
    asks_again: bool = False
    """Whether a retry asks its model again for the first act."""
    is_job: bool = False
    has_threads: bool = False


SENDERS = {}


def sender(**fields):
    def add(build):
        SENDERS[build.__name__] = Sender(build, **fields)
        return build

    return add


# -- tools and output functions


@sender(options={"stream": False})
def pydantic_ai_tools(story):
    async def model(messages, info):
        text, calls = await story.respond(messages)
        return ModelResponse([ToolCallPart(call.name, call.arguments, call.id) for call in calls] or [TextPart(text)])

    tool, guarded = story.tools()
    return Agent(FunctionModel(model), tools=[tool, Tool(guarded, requires_approval=True)])


@sender(options={"stream": False}, lacks=("parallel", "approval"), acts_in_step=False)
def pydantic_ai_output(story):
    async def model(messages, info):
        _, calls = await story.respond(messages)
        arguments = calls[0].arguments if calls else {"number": 2}
        arguments = {**arguments, "earlier": messages[-1].parts[0].content}
        return ModelResponse([ToolCallPart(info.output_tools[0].name, arguments)])

    async def conclude(number: int, earlier: str) -> str:
        await story.ask_before(number)
        receipts = await story.act(number)
        if number <= 1:
            raise ModelRetry(receipts)
        return earlier + receipts

    return Agent(FunctionModel(model), output_type=conclude, retries=2)


@sender()
def openai_agents_tools(story):
    agents = pytest.importorskip("agents")
    from agents.testing import assistant_message, function_call
    from openai.types.responses import Response, ResponseCompletedEvent

    class Model(agents.Model):
        get_response = None

        async def stream_response(self, instructions, items, *args, **options):
            text, calls = await story.respond(items)
            output = [function_call(call.name, call.arguments, call_id=call.id) for call in calls]
            response = Response.construct(id="1", output=output or [assistant_message(text, item_id=uuid.uuid4().hex)])
            yield ResponseCompletedEvent.construct(type="response.completed", response=response)

    agents.set_tracing_disabled(disabled=True)
    tool, guarded = story.tools()
    tools = [agents.function_tool(tool), agents.function_tool(guarded, needs_approval=True)]
    return agents.Agent("shop", model=Model(), tools=tools)


@sender(lacks=("approval",))
def agentchat_tools(story):
    class Model(ReplayChatCompletionClient):
        async def create(self, messages, **options):
            text, calls = await story.respond(messages)
            content = text or [FunctionCall(call.id, json.dumps(call.arguments), call.name) for call in calls]
            return CreateResult(finish_reason="stop", content=content, usage=RequestUsage(1, 1), cached=False)

    info = {**Model([]).model_info, "function_calling": True}
    return lambda: AssistantAgent("shop", Model([], model_info=info), tools=[story.tools()[0]], max_tool_iterations=9)


@sender()
def agent_framework_tools(story):
    framework = pytest.importorskip("agent_framework")
    content = framework.Content

    class Client(framework.FunctionInvocationLayer, framework.ChatMiddlewareLayer, framework.BaseChatClient):
        def _inner_get_response(self, *, messages, **options):
            return self._build_response_stream(self._updates(messages))

        async def _updates(self, messages):
            text, calls = await story.respond([message.to_dict() for message in messages])
            contents = [content.from_function_call(call.id, call.name, arguments=call.arguments) for call in calls]
            yield framework.ChatResponseUpdate(role="assistant", contents=contents or [content.from_text(text)])

    tool, guarded = story.tools()
    return framework.Agent(Client(), tools=[tool, framework.tool(guarded, approval_mode="always_require")])


@sender(lacks=("parallel",))
def agent_framework_workflow(story):
    framework = pytest.importorskip("agent_framework")

    async def begin(messages: list[framework.Message], ctx: framework.WorkflowContext[str]) -> None:
        await ctx.send_message(await story.act(1))

    class Model(framework.Executor):
        @framework.handler
        async def think(self, receipts: str, ctx: framework.WorkflowContext[str]) -> None:
            await story.think()
            if story.needs("approval", 2):
                await ctx.request_info(receipts, bool)
            else:
                await ctx.send_message(receipts)

        @framework.response_handler
        async def go_on(self, original_request: str, response: bool, ctx: framework.WorkflowContext[str]) -> None:
            await ctx.send_message(original_request)

    async def end(receipts: str, ctx: framework.WorkflowContext[str, str]) -> None:
        await story.ask_before(2)
        await ctx.yield_output(receipts + await story.act(2))

    def build():
        executors = [framework.executor(begin), Model("model"), framework.executor(end)]
        return framework.WorkflowBuilder(start_executor=executors[0]).add_chain(executors).build().as_agent(name="shop")

    return build


# -- graphs

graph = partial(sender, acts_in_step=False)


class GraphModel(BaseChatModel):
    story: Any

    @property
    def _llm_type(self):
        return "scripted"

    def bind_tools(self, tools, **options):
        return self

    def _generate(self, *args, **options):
        raise NotImplementedError

    async def _agenerate(self, messages, *args, **options):
        text, calls = await self.story.respond(messages)
        calls = [{"id": call.id, "name": call.name, "args": call.arguments} for call in calls]
        return ChatResult(generations=[ChatGeneration(message=AIMessage(text, tool_calls=calls))])


class State(MessagesState):
    receipts: Annotated[set, operator.or_]


def chain(**nodes):
    return StateGraph(State).add_sequence(list(nodes.items())).add_edge(START, next(iter(nodes)))


async def ask_in_graph(story, number):
    await story.ask_before(number)
    if story.needs("approval", number):
        interrupt("Go on?")


def graph_of(story, node_for, *, route=lambda number: f"act{number}"):
    """A graph with a node for each act."""

    async def model(state):
        await story.think()

    async def fan_out(state):
        return [route(number) for number in story.run.later_acts]

    async def answer(state):
        return {"messages": [AIMessage("".join(state["receipts"]))]}

    builder = chain(act1=node_for(1), model=model).add_conditional_edges("model", fan_out).add_node(answer)
    for number in story.run.later_acts:
        builder.add_node(f"act{number}", node_for(number)).add_edge(f"act{number}", "answer")
    return builder.compile()


def node_of(story, act, number):
    async def node(state):
        own = state.get("number", number)
        await ask_in_graph(story, own)
        return {"receipts": {await act(own)}}

    return node


def in_step(story):
    return partial(step, "act", story.act)


def around(subgraph):
    """A graph whose only node runs another in a step."""

    async def delegate():
        return (await subgraph.ainvoke({"messages": []}))["messages"][-1].content

    async def work(state):
        return {"messages": [AIMessage(await step("delegate", delegate))]}

    return chain(work=work).compile()


@graph()
def langchain_tools(story):
    approvals = HumanInTheLoopMiddleware({"guarded": True})
    return create_agent(GraphModel(story=story), story.tools(), middleware=[approvals])


@graph()
def graph_tool_node(story):
    async def model(state):
        return {"messages": [await GraphModel(story=story).ainvoke(state["messages"])]}

    async def guarded(number: int) -> str:
        """Interrupts the graph."""
        interrupt("Go on?")
        return await story.act(number)

    builder = chain(model=model).add_node(ToolNode([story.tools()[0], guarded]))
    return builder.add_conditional_edges("model", tools_condition).add_edge("tools", "model").compile()


@graph()
def graph_nodes(story):
    return graph_of(story, partial(node_of, story, story.act))


@graph(has_threads=True, lacks=("ask",))
def graph_sync_nodes(story):
    def node(number, state):
        if story.needs("approval", number):
            interrupt("Go on?")
        return {"receipts": {asyncio.run_coroutine_threadsafe(story.act(number), story.loop).result()}}

    return graph_of(story, lambda number: partial(node, number))


@graph(acts_in_step=True)
def graph_steps(story):
    return graph_of(story, partial(node_of, story, in_step(story)))


@graph()
def graph_subgraphs(story):
    return graph_of(story, lambda number: chain(inner=node_of(story, story.act, number)).compile())


@graph()
def graph_sends(story):
    return graph_of(story, partial(node_of, story, story.act), route=lambda number: Send("act2", {"number": number}))


@graph(lacks=("hand_over",))
def graph_tasks(story):
    @task
    async def act(number):
        await ask_in_graph(story, number)
        return await story.act(number)

    @task
    async def think():
        await story.think()

    async def work(state):
        first = await act(1)
        await think()
        later = await asyncio.gather(*map(act, story.run.later_acts))
        return {"messages": [AIMessage(first + "".join(later))]}

    return chain(work=work).compile()


@graph(acts_in_step=True, lacks=("hand_over",))
def graph_nodes_in_a_step(story):
    return around(graph_nodes(story))


@graph(acts_in_step=True, lacks=("hand_over",))
def graph_steps_in_a_step(story):
    return around(graph_steps(story))


# These nodes run their first act again in any retry, so only another answer tells them from the rows above.
asking_node = partial(graph, asks_again=True)
OTHER_DISTURBANCES = (
    *("retry", "manual_retry", "crash_before", "crash_after", "stop", "hand_over", "move", "ask", "approval"),
)


@asking_node(lacks=OTHER_DISTURBANCES)
def graph_supervisor(story):
    """Its model words a task for a subgraph."""
    subagent = graph_nodes(story)

    async def supervise(state):
        wording = "Please go on." if story.answers_differently() else "Go on."
        return {"messages": (await subagent.ainvoke({"messages": [wording]}))["messages"][-1:]}

    return chain(supervise=supervise).compile()


@asking_node(lacks=OTHER_DISTURBANCES)
def graph_loop_in_a_node(story):
    """One node calls its model and a ``ToolNode`` by turns."""
    tools = ToolNode([story.tools()[0]])

    async def work(state):
        messages = list(state["messages"])
        while (answer := await GraphModel(story=story).ainvoke(messages)).tool_calls:
            messages += [answer, *await tools.ainvoke([answer])]
        return {"messages": [answer]}

    return chain(work=work).compile()


# -- functions and jobs. A bare one acts outside steps.

function = partial(sender, options={"adapter": FunctionAdapter}, lacks=("approval",))
job = sender(is_job=True, lacks=("ask", "overtaken"))


def function_of(story, act):
    async def work(text: str) -> str:
        first = await act(1)
        await step("think", story.think)
        await step("plan", int)  # a hand-over needs two steps
        await story.ask_before(story.run.acts[-1])
        if story.run.disturbance == "approval":
            await wait_for_signal("go")
        if story.run.order == "serial":
            return first + await act(2)
        return first + "".join(await asyncio.gather(*map(act, story.run.later_acts)))

    return work


@function()
def function_steps(story):
    return function_of(story, in_step(story))


@function(lacks=("approval", "overtaken"))  # a function that has submitted a job can't be retried after a later turn
def bare_function(story):
    return function_of(story, story.act)


@job
def job_steps(story):
    return function_of(story, in_step(story))


@job
def bare_job(story):
    return function_of(story, story.act)


@job
def job_recorded_tools(story):
    async def model(messages, info):
        [part] = messages[-1].parts
        if len(messages) > 1:
            return ModelResponse([TextPart(part.content)])
        return ModelResponse([ToolCallPart("tool", {"number": part.content}, "1")])

    async def run(number):
        return (await agent.run(str(number))).output

    agent = Agent(FunctionModel(model), tools=[story.tools()[0]])
    return function_of(story, lambda number: recorded(f"run {number}", run, number))


@job
def job_recorded_output(story):
    async def model(messages, info):
        return ModelResponse([ToolCallPart(info.output_tools[0].name, {"number": messages[0].parts[0].content}, "1")])

    async def run(number):
        return (await agent.run(str(number))).output

    agent = Agent(FunctionModel(model), output_type=story.tools()[0])
    return function_of(story, lambda number: recorded(f"run {number}", run, number))
