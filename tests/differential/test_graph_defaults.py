"""A graph whose empty context has its schema's defaults, as in LangGraph's project templates."""

from dataclasses import dataclass, field

import pytest
from langgraph.graph import START, MessagesState, StateGraph

from tests.differential.graphs import USAGE, model, unhosted
from tests.differential.harness import Patterns, Say, compare
from zmqagents.langgraph import LangGraphAdapter

pytestmark = pytest.mark.integration


@dataclass
class Context:
    prompt: str = "Be brief."
    drafts: list = field(default_factory=list)


class Chat(MessagesState):
    language: str


def with_empty_context(graph):
    take = unhosted(graph)
    return lambda turn: take(Say(turn.text, data=turn.data, context={}))


EMPTY_CONTEXT = {"options": lambda turn: {"context": {}}}
patterns = Patterns(LangGraphAdapter, with_empty_context, usage_per_call=USAGE, options=EMPTY_CONTEXT)


@patterns.add(Say("Hello", data={"language": "es"}), "Again")
def default_context_and_an_input_key(probe):
    async def draft(state, runtime):
        prompt = f"{runtime.context.prompt} {state['language']} {state['messages'][-1].text}"
        runtime.context.drafts.append((await model(probe, label="draft").ainvoke(prompt)).content)

    async def respond(state, runtime):
        return {"messages": [await model(probe).ainvoke(repr(runtime.context.drafts))]}

    return StateGraph(Chat, Context).add_sequence([draft, respond]).add_edge(START, "draft").compile()


@pytest.mark.parametrize("pattern", patterns, ids=str)
async def test_hosted_graph_behaves_as_unhosted(pattern):
    await compare(pattern)
