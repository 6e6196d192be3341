"""What the tests of LangGraph share."""

import operator
from typing import Annotated, TypedDict

import pytest
from langchain_core.language_models import FakeMessagesListChatModel
from langchain_core.messages import AIMessage
from langgraph.graph import START, StateGraph

from tests.support.clusters import within
from zmqagents import Retry


class Notes(TypedDict):
    notes: Annotated[list, operator.add]


class Model(FakeMessagesListChatModel):
    def bind_tools(self, tools, **options):
        return self


def calling(name, **arguments):
    return AIMessage("", tool_calls=[{"name": name, "args": arguments, "id": name}])


def refund(order: int) -> str:
    """Refunds."""
    return f"refunded {order}"


def chain(state=Notes, options=None, /, **nodes):
    builder = StateGraph(state).add_sequence(list(nodes.items())).add_edge(START, next(iter(nodes)))
    return builder.compile(**options or {})


async def retried(chat, text="", **given):
    """The response of a turn whose first attempt fails."""
    if not text and "answers" not in given:
        given["data"] = {"notes": []}
    turn = await chat.submit(text, retry=Retry(attempts=1), **given)
    with pytest.raises(ConnectionError):
        await within(turn.result())
    await turn.retry()
    return await within(turn.result())
