"""An agent whose tools keep long notes in the run's data."""

from base64 import b64encode
from copy import deepcopy
from dataclasses import dataclass, field
from importlib import import_module
from random import Random

from tests.integration.conversations import carts, shops
from tests.integration.conversations.conformance.script import Log, call, plan
from zmqagents.conversations import Conversation, ask, host

FRAMEWORKS = ["pydantic_ai", "openai_agents", "langgraph"]
NOTE, COUNT, FILE = call("note"), call("count"), call("file")
NOTE_CHARS = 10_000


@dataclass
class Notebook:
    notes: list[str] = field(default_factory=list)


def page(number):
    return b64encode(Random(number).randbytes(NOTE_CHARS * 3 // 4)).decode()


async def note(notebook):
    Log().add(f"did note {len(notebook.notes)}")
    notebook.notes.append(page(len(notebook.notes)))
    return "noted"


async def count(notebook):
    is_whole = notebook.notes == list(map(page, range(len(notebook.notes))))
    return f"<{len(notebook.notes)} {'notes' if is_whole else 'damaged'}>"


async def file(notebook):
    await ask("File them?", kind="approval")
    Log().add("did file")
    return await count(notebook)


def graph_of(tools):
    def adapted(tool):
        async def call_tool() -> str:
            """Calls the tool."""
            return await tool(import_module("langgraph.runtime").get_runtime().context)

        call_tool.__name__ = tool.__name__
        return call_tool

    module = shops.scripted("langgraph")
    return module.create_agent(module.Model(), list(map(adapted, tools)), context_schema=Notebook)


def graph_with_notes_in_its_state(tools):
    """Each call replaces the whole value."""
    graphs, by_name = import_module("langgraph.graph"), {tool.__name__: tool for tool in tools}

    class State(graphs.MessagesState):
        notebook: dict

    async def model(state):
        return {"messages": [await shops.scripted("langgraph").Model().ainvoke(state["messages"])]}

    async def call_tool(state):
        [called] = state["messages"][-1].tool_calls
        notebook = Notebook(**deepcopy(state.get("notebook", {})))
        result = {"role": "tool", "tool_call_id": called["id"], "content": await by_name[called["name"]](notebook)}
        return {"messages": [result], "notebook": vars(notebook)}

    builder = graphs.StateGraph(State).add_node(model).add_node(call_tool).set_entry_point("model")
    builder.add_conditional_edges("model", lambda state: "call_tool" if state["messages"][-1].tool_calls else "__end__")
    return builder.add_edge("call_tool", "model").compile()


GRAPHS = {"langgraph": graph_of, "langgraph_state": graph_with_notes_in_its_state}


async def host_notebook(runtime, framework, tools=(note, count, file), name="notebook", **options):
    def run_options(_turn):
        limit = {"max_turns": 100} if framework == "openai_agents" else {}
        return {"deps" if framework == "pydantic_ai" else "context": Notebook(), **limit}

    agent = GRAPHS[framework](tools) if framework in GRAPHS else carts.agent_of(framework, tools)
    await host(runtime, agent, name=name, options=run_options, **options)
    return Conversation(runtime, name, "ann")


def notes_then(number, *calls, **options):
    return plan("hi", *[[NOTE]] * number, *([one] for one in calls), **options)


def effects(folder, key="ann"):
    return [line.removeprefix("did ") for line in Log(folder / key).lines() if line.startswith("did ")]
