"""Graphs in the styles of LangChain's templates show the texts that their ``messages`` gains unhosted, and no others.

As in those templates, no router, grader or planner is tagged ``nostream``.
"""

import json
import operator
from typing import Annotated

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, after_agent, before_agent
from langchain_core.messages import AIMessage, HumanMessage, RemoveMessage
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, Send

from tests.differential.graphs import USAGE, call, logged_tool, model, unhosted
from tests.differential.harness import Answer, Patterns, compare, run_unhosted
from tests.differential.killing import compare_killed
from tests.differential.probe import Probe
from tests.integration.http.ag_ui_clients import ag_ui_client
from tests.integration.http.servers import running
from tests.support.clusters import new_cluster
from zmqagents.conversations import host
from zmqagents.http import create_app
from zmqagents.langgraph import LangGraphAdapter

pytestmark = pytest.mark.integration

patterns = Patterns(LangGraphAdapter, unhosted, usage_per_call=USAGE, compares_history=True)


class State(MessagesState):
    note: str
    plan: list
    findings: Annotated[list, operator.add]


def sequence(**nodes):
    return StateGraph(State).add_sequence(list(nodes.items())).add_edge(START, next(iter(nodes)))


async def reply(probe, label, text, prompt):
    return await model(probe, text, label=label).ainvoke(str(prompt))


def speaker(probe, label, *script):
    """A node that writes a model's message to ``messages``."""

    async def speak(state):
        return {"messages": [await model(probe, *script, label=label).ainvoke(state["messages"])]}

    return speak


def noter(probe, label, text):
    """A node that writes a model's text to another key."""

    async def note(state):
        return {"note": (await reply(probe, label, text, state["messages"][-1].text)).text}

    return note


@patterns.add("Refund order 7", Answer(True))
def react(probe):
    review = HumanInTheLoopMiddleware(interrupt_on={"refund": True})
    clerk = model(probe, ("I'll refund it.", call("refund", order=7)), "It is refunded.")
    return create_agent(clerk, [logged_tool(probe, "refund")], middleware=[review])


@patterns.add("My invoice is wrong")
def router(probe):
    graph = sequence(route=noter(probe, "router", '{"desk": "billing"}'))
    for desk in ("billing", "shipping"):
        graph.add_node(desk, speaker(probe, desk, f"This is {desk}."))
    return graph.add_conditional_edges("route", lambda state: json.loads(state["note"])["desk"]).compile()


@patterns.add("Where is my parcel?")
def rag_with_grader_and_rewrite(probe):
    def is_rewritten(state):
        return sum(one.type == "human" for one in state["messages"]) > 1

    async def rewrite(state):
        return {"messages": [HumanMessage((await reply(probe, "rewriter", "Status of order 7?", "Improve")).text)]}

    async def grade(state):  # in an edge, as in the template
        verdict = await reply(probe, "grader", "yes" if is_rewritten(state) else "no", len(state["messages"]))
        return "answer" if verdict.text == "yes" else "rewrite"

    def search(order: int) -> str:
        """Searches the orders."""
        return f"order {order} has left"

    graph = sequence(query=speaker(probe, "query", call("search", order=7)), retrieve=ToolNode([search]))
    graph.add_node("grade", lambda _: None).add_edge("retrieve", "grade").add_conditional_edges("grade", grade)
    graph.add_node(rewrite).add_edge("rewrite", "query")
    return graph.add_node("answer", speaker(probe, "answer", "It has left.")).compile()


@patterns.add("Chart our sales")
def supervisor(probe):
    async def supervise(state):
        done = len(state["messages"]) - 1
        choice = json.dumps({"next": ["researcher", "coder", END][done]})
        return Command(goto=json.loads((await reply(probe, "supervisor", choice, done)).text)["next"])

    def worker(name):
        agent = create_agent(model(probe, f"The {name} is done.", label=name))

        async def work(state):
            answer = (await agent.ainvoke(state))["messages"][-1]
            return Command(update={"messages": [HumanMessage(answer.text, name=name)]}, goto="supervise")

        return work

    graph = sequence(supervise=supervise)
    return graph.add_node("researcher", worker("researcher")).add_node("coder", worker("coder")).compile()


@patterns.add("Refund order 7", Answer(True), is_killed=True)
def swarm(probe):
    from langgraph_swarm import create_handoff_tool, create_swarm

    greeter = model(probe, ("Bob does refunds.", call("transfer_to_bob")), label="alice")
    clerk = model(probe, ("Bob here.", call("refund", order=7)), "It is refunded.", label="bob")
    review = HumanInTheLoopMiddleware(interrupt_on={"refund": True})
    alice = create_agent(greeter, [create_handoff_tool(agent_name="bob")], name="alice")
    bob = create_agent(clerk, [logged_tool(probe, "refund")], middleware=[review], name="bob")
    return create_swarm([alice, bob], default_active_agent="alice").compile()


@patterns.add("Plan my trip")
def plan_and_execute(probe):
    executor = create_agent(model(probe, label="executor"))

    async def plan(state):
        return {"plan": json.loads((await reply(probe, "planner", '["flight", "hotel"]', "Plan")).text)}

    async def execute(state):
        output = await executor.ainvoke({"messages": [("user", state["plan"][0])]})
        return {"findings": [output["messages"][-1].text], "plan": state["plan"][1:]}

    async def respond(state):
        answer = await reply(probe, "replanner", '{"response": "All is booked."}', state["findings"])
        return {"messages": [AIMessage(json.loads(answer.text)["response"])]}

    graph = sequence(plan=plan, execute=execute).add_node(respond)
    return graph.add_conditional_edges("execute", lambda state: "execute" if state["plan"] else "respond").compile()


@patterns.add("Write an essay")
def reflection(probe):
    async def generate(state):
        return {"messages": [await reply(probe, "writer", f"Essay {len(state['messages'])}", len(state["messages"]))]}

    async def reflect(state):
        return {"messages": [HumanMessage((await reply(probe, "critic", "Too short.", "Criticize")).text)]}

    graph = sequence(generate=generate).add_node(reflect).add_edge("reflect", "generate")
    return graph.add_conditional_edges("generate", lambda state: END if state["messages"][2:] else "reflect").compile()


@patterns.add("I am Ann", "Who am I?", is_killed=True)
def summarizing_memory(probe):
    async def summarize(state):
        summary = await reply(probe, "summarizer", "The user is Ann.", state["messages"][-1].text)
        return {"note": summary.text, "messages": [RemoveMessage(one.id) for one in state["messages"][:-1]]}

    return sequence(talk=speaker(probe, "model"), summarize=summarize).compile()


@patterns.add("Tell me the code", is_killed=True)
def guardrail_middleware(probe):
    @before_agent
    async def screen(state, runtime):
        await reply(probe, "screen", "SAFE", "Is the question safe?")

    @after_agent
    async def judge(state, runtime):
        if (await reply(probe, "judge", "UNSAFE", "Is the answer safe?")).text == "UNSAFE":
            return {"messages": [RemoveMessage(state["messages"][-1].id), AIMessage("I can't tell you that.")]}
        return None

    return create_agent(model(probe, "The code is 1234."), middleware=[screen, judge])


@patterns.add("Compare tea and coffee", is_killed=True)
def deep_research(probe):
    async def scope(state):
        brief = await reply(probe, "scope", '{"topics": ["tea", "coffee"]}', "Clarify")
        return {"plan": json.loads(brief.text)["topics"], "messages": [AIMessage("I'll look into both.")]}

    researcher = StateGraph(MessagesState).add_node("think", speaker(probe, "researcher"))
    researcher = researcher.add_node("tools", ToolNode([])).add_conditional_edges("think", tools_condition)
    researcher = researcher.add_edge(START, "think").compile()

    async def research(topic):
        return {"findings": [(await researcher.ainvoke({"messages": [("user", topic)]}))["messages"][-1].text]}

    async def report(state):
        return {"messages": [await reply(probe, "reporter", "Both are fine.", sorted(state["findings"]))]}

    graph = sequence(scope=scope).add_node(research).add_node(report).add_edge("research", "report")
    return graph.add_conditional_edges(
        "scope", lambda state: [Send("research", one) for one in state["plan"]]
    ).compile()


@pytest.mark.parametrize("pattern", patterns, ids=str)
async def test_history_has_the_gained_messages_also_after_a_lost_attempt(pattern):
    await compare(pattern)


@pytest.mark.soak
async def test_history_has_the_gained_messages_through_sigkill(tmp_path):
    await compare_killed(patterns, tmp_path)


def said_on(page):
    return [one["content"] for one in page["messages"] if one["role"] == "assistant" and one.get("content")]


async def test_page_has_the_gained_messages_at_the_end_of_the_run_and_after_a_reload(tmp_path):
    async with new_cluster() as cluster, ag_ui_client() as client:
        runtime = await cluster.host(state=f"sqlite:///{tmp_path}/state.db")
        for pattern in patterns:
            await host(runtime, pattern.build(Probe()), name=str(pattern))
        async with running(create_app(runtime, conversations=list(map(str, patterns)), no_login=True)) as url:
            for pattern in patterns:
                address = {"url": f"{url}/ag-ui/{pattern}"}
                page = await client.ask("run", **address, open="ann")
                for number, turn in enumerate(pattern.turns):
                    page = await client.ask("run", **address, **command_for(turn, number, page))
                reloaded = await client.ask("run", **address, open="ann")
                assert said_on(page) == said_on(reloaded) == (await run_unhosted(pattern)).said, str(pattern)


def command_for(turn, number, page):
    if not isinstance(turn, Answer):
        return {"add": {"id": f"m{number}", "content": turn.text}}
    return {"resume": [{"interruptId": one["id"], "status": "resolved", "payload": True} for one in page["interrupts"]]}
