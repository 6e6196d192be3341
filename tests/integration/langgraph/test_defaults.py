"""What a graph gets without options: no context, and models that stream."""

import re
from contextlib import asynccontextmanager
from dataclasses import dataclass

import pytest
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langgraph.graph import START, MessagesState, StateGraph
from pydantic import BaseModel
from typing_extensions import TypedDict

from tests.integration.langgraph.graphs import chain
from tests.support.processes import ROOT
from zmqagents.conversations import Conversation, Usage

pytestmark = pytest.mark.integration


@dataclass
class Record:
    tone: str = "dry"


class Validated(BaseModel):
    tone: str = "dry"


class Loose(TypedDict, total=False):
    tone: str


def saying(schema, read=repr):
    def say(state, runtime):
        return {"messages": [("ai", read(runtime.context))]}

    return StateGraph(MessagesState, schema).add_node(say).add_edge(START, "say").compile()


@pytest.mark.parametrize("schema", [Record, Validated, Loose])
async def test_context_is_none_as_unhosted_whatever_the_caller_sends(hosted, schema):
    unhosted = await saying(schema).ainvoke({"messages": "Hi"})
    response = await (await hosted(saying(schema))).send("Hi", context={"tone": "rude"})
    assert response.text == unhosted["messages"][-1].text == "None"


@pytest.mark.parametrize("schema", [Record, Loose])
async def test_error_for_a_missing_context_names_the_option(hosted, schema):
    chat = await hosted(saying(schema, lambda context: context["tone"] if schema is Loose else context.tone))
    with pytest.raises((AttributeError, TypeError), match=rf"runtime\.context is None.*options=.*{schema.__name__}"):
        await chat.send("Hi")


async def test_guide_keeps_each_users_memories_across_conversations_and_restarts(cluster, store, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    recipe = (ROOT / "examples/langgraph_app/README.md").read_text()
    blocks = re.findall(r"```python\n(.*?)```", recipe, flags=re.DOTALL)
    [code] = [block for block in blocks if "AsyncSqliteStore" in block]
    texts = []
    for number, user in enumerate(["ann@example.com", "ann@example.com", "ann"]):
        names = {"__name__": __name__}
        exec(code, names)
        runtime = await cluster.host(state=store)
        async with asynccontextmanager(names["setup"])(runtime):
            texts.append((await Conversation(runtime, "agent", str(number)).send("Hi", user=user)).text)
            await runtime.close()
    assert texts == ["Memories: 1", "Memories: 2", "Memories: 1"]


class Gateway(BaseChatModel):
    """As ``ChatOpenAI`` with a ``base_url``, it reports the tokens of a stream only on request."""

    stream_usage: bool = False

    @property
    def _llm_type(self):
        return "gateway"

    def _generate(self, *args, **options):
        return ChatResult(generations=[ChatGeneration(message=AIMessage("ok", usage_metadata=TOKENS))])

    def _stream(self, *args, **options):
        yield ChatGenerationChunk(message=AIMessageChunk("ok", usage_metadata=TOKENS if self.stream_usage else None))


TOKENS = {"input_tokens": 100, "output_tokens": 10, "total_tokens": 110}


@pytest.mark.parametrize(
    ("stream_usage", "stream", "usage", "warnings"),
    [(False, True, Usage(), 1), (True, True, Usage(100, 10), 0), (False, False, Usage(100, 10), 0)],
)
async def test_stream_counts_its_tokens_or_warns_once(hosted, caplog, stream_usage, stream, usage, warnings):
    def respond(state, config):
        return {"messages": [Gateway(stream_usage=stream_usage).invoke("Hi", config)]}

    chat = await hosted(chain(MessagesState, respond=respond), stream=stream)
    assert [(await (await chat.submit("Hi")).result()).usage for _ in range(2)] == [usage] * 2
    assert caplog.text.count("stream_usage=True, or pass stream=False") == warnings
