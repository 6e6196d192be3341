"""A person can read a workflow's question, and answer it with a text."""

from dataclasses import dataclass
from datetime import date
from typing import Any

import pytest
from pydantic import BaseModel

pytest.importorskip("agent_framework_orchestrations")

from agent_framework import (
    AgentResponse,
    AgentResponseUpdate,
    ChatResponse,
    ChatResponseUpdate,
    Content,
    Executor,
    Message,
    WorkflowBuilder,
    WorkflowContext,
    handler,
    response_handler,
)

from tests.integration.agent_framework.asking_teams import FEEDBACK, REVIEWS, SECRET, factory, handoff, magentic
from tests.support.clusters import within
from zmqagents.conversations import Conversation, host

pytestmark = pytest.mark.integration


@dataclass
class Draft:
    content: Any


class Quote(BaseModel):
    content: Any


@pytest.fixture
def ann(there):
    return Conversation(there, "team", "ann")


async def ask_with(runtime, data):
    class Desk(Executor):
        @handler
        async def start(self, messages: list[Message], context: WorkflowContext) -> None:
            await context.request_info(data, str)

        @response_handler(request=type(data), response=str)
        async def hear(self, request, answer, context) -> None:
            pass

    await host(runtime, factory(lambda: WorkflowBuilder(start_executor=Desk("desk"))), name="team")
    [request] = (await within(Conversation(runtime, "team", "ann").send("Hi"))).requests
    return request


@pytest.mark.parametrize("kind", REVIEWS)
async def test_review_shows_the_proposal_takes_feedback_and_is_approved_by_an_empty_text(there, ann, kind):
    await host(there, factory(REVIEWS[kind]), name="team")
    [request] = (await within(ann.send("Plan my trip"))).requests
    assert "the palace" in request.text
    assert request.arguments["zmqagents.review"] is True
    assert " object at 0x" not in repr(request)
    [request] = (await within(ann.send(answers={request.id: FEEDBACK}))).requests
    assert "the hostel" in request.text
    assert (await within(ann.send(answers={request.id: ""}))).requests == ()
    assert SECRET not in repr(await ann.history())


async def test_review_after_a_stall_says_so_and_takes_the_frameworks_own_approval(there, ann):
    await host(there, factory(magentic, is_stalling=True), name="team")
    [request] = (await within(ann.send("Plan my trip"))).requests
    assert "stalled" not in request.text
    [request] = (await within(ann.send(answers={request.id: {"review": []}}))).requests
    assert request.text.startswith("The team has stalled.")
    assert request.arguments["current_progress"]["is_in_loop"] == {"reason": "It is full", "answer": True}


async def test_handoff_asks_for_the_next_message_and_ends_with_an_empty_list(there, ann):
    await host(there, factory(handoff), name="team")
    [request] = (await within(ann.send("Plan my trip"))).requests
    assert (request.text, request.arguments) == ("", {"agent_response": "Book **the palace**"})
    [request] = (await within(ann.send(answers={request.id: FEEDBACK}))).requests
    assert request.arguments == {"agent_response": "Book **the hostel**"}
    assert (await within(ann.send(answers={request.id: []}))).requests == ()


@pytest.mark.parametrize("holder", [Draft, Quote, dict])
async def test_question_has_only_the_texts_of_users_and_assistants(there, holder):
    hidden = [Message(role, [SECRET]) for role in ("system", "developer", "tool")]
    said = [Message("user", ["A"]), Message("assistant", ["B"])]
    updates = [
        kind(role=role, contents=[Content.from_text(text)])
        for kind in (AgentResponseUpdate, ChatResponseUpdate)
        for role, text in (("system", SECRET), ("assistant", "C"), (None, "D"))
    ]
    responses = [kind(messages=[*hidden, said[1]]) for kind in (AgentResponse, ChatResponse)]
    request = await ask_with(there, holder(content=[hidden, said, responses, updates]))
    assert request.arguments == {"content": [["", "", ""], ["A", "B"], ["B", "B"], ["", "C", "D"] * 2]}


@pytest.mark.parametrize(
    ("data", "text", "arguments"),
    [
        ("Why?", "Why?", "Why?"),
        ({"plan": "Go", "is_stalled": False}, "", {"plan": "Go", "is_stalled": False}),
        (Draft((date(2030, 1, 2), b"\xff\xfe", float("nan"))), "", {"content": ["2030-01-02", "__4=", None]}),
        (date(2030, 1, 2), "", "2030-01-02"),
    ],
)
async def test_other_data_of_a_question_arrives_as_json(there, data, text, arguments):
    request = await ask_with(there, data)
    assert (request.text, request.arguments) == (text, arguments)
