"""A reader of the stream gets an answer once, also if no model has streamed it."""

import pytest
from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import AIMessage, RemoveMessage
from langgraph.graph import MessagesState
from langgraph.types import interrupt

from tests.integration.langgraph.graphs import chain
from zmqagents.conversations import TextDelta

pytestmark = pytest.mark.integration


def written(state):
    return {"messages": [("ai", "Nine.")]}


def model(*tags):
    return lambda state: {"messages": [FakeListChatModel(responses=["PIN 1."], tags=list(tags)).invoke("When?")]}


def redact(state):
    return {"messages": [AIMessage("PIN *.", id=state["messages"][-1].id)]}


def block(state):
    return {"messages": [RemoveMessage(state["messages"][-1].id), ("ai", "No.")]}


@pytest.mark.parametrize(
    ("nodes", "streamed", "recorded"),
    [
        ([written], "Nine.", ["Nine."]),
        ([model("nostream")], "PIN 1.", ["PIN 1."]),
        ([model(), written], "PIN 1.Nine.", ["PIN 1.", "Nine."]),
        ([written, model()], "PIN 1.", ["Nine.", "PIN 1."]),
        ([model("nostream"), redact], "PIN *.", ["PIN *."]),
        ([model("nostream"), block], "No.", ["No."]),
        ([model(), redact], "PIN 1.PIN *.", ["PIN *."]),
        ([written, lambda state: interrupt("Sure?")], "Nine.", ["Nine."]),
    ],
)
async def test_reader_gets_the_accepted_answer_once(hosted, nodes, streamed, recorded):
    chat = await hosted(chain(MessagesState, **{f"node{number}": node for number, node in enumerate(nodes)}))
    parts = [part.message async for part in (await chat.submit("When?")).parts()]
    assert "".join(part.text for part in parts if isinstance(part, TextDelta)) == streamed
    assert [message.text for message in (await chat.history())[-1].messages] == recorded
