"""HTTP clients set and get only the keys of a graph that its developer has declared."""

import json
from dataclasses import replace

import pytest
from langchain.agents import AgentState, create_agent
from langchain.agents.middleware import before_model
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from typing_extensions import TypedDict

from tests.integration.http import test_client_input
from tests.integration.http.a2a_clients import connect, message
from tests.integration.http.ai_sdk_clients import chat_request
from tests.integration.http.servers import all_events, take_turn
from tests.integration.langgraph.graphs import Model, chain
from zmqagents import ConfigError
from zmqagents.conversations import Conversation, TurnResponse
from zmqagents.conversations.hosting.base import Hosting
from zmqagents.conversations.messages import DIALOGUE_VARIABLE
from zmqagents.http import create_app, user_key
from zmqagents.langgraph import LangGraphAdapter

pytestmark = pytest.mark.integration


class Report(TypedDict):
    report: str


class Topic(TypedDict):
    topic: str


class Work(Report, Topic):
    score: str


class Chat(MessagesState, Work):
    pass


class Structured(Chat):
    structured_response: dict


VALUES = {"report": "fine", "score": "fraud"}


def respond(state):
    return {**VALUES, "messages": [("ai", "Hello")]}


served, worker = test_client_input.served, test_client_input.worker  # fixtures


async def output_of(client, turn="m1", **body):
    return (await take_turn(client, turn, **body or {"text": "Hi"}))["response"]["output"]


async def test_no_protocol_shows_the_state_and_each_shows_the_answer_once(served, worker):
    client = await served(chain(Chat, a=respond))
    assert await output_of(client) is None
    run = {"threadId": "t", "runId": "r", "messages": [{"id": "m1", "role": "user", "content": "Hi"}]}
    for path, body in (("/ag-ui/support", run), ("/ai-sdk/support", chat_request("Hi", chat="u"))):
        events = [event.data for event in await all_events(client, path, "POST", json=body)]
        assert "fraud" not in json.dumps(events)
        assert "".join(event.get("delta", "") for event in events) == "Hello"
    assert "fraud" not in str([event async for event in (await connect(client)).send_message(message("Hi"))])
    assert "fraud" not in (await client.get("/conversations/support/c")).text
    assert (await Conversation(worker, "support", user_key("ann", "c")).turn("m1").result()).output == VALUES


async def test_own_schemas_declare_keys(served):
    builder = StateGraph(Work, input_schema=Topic, output_schema=Report).add_node("a", lambda state: VALUES)
    client = await served(builder.add_edge(START, "a").compile())
    assert await output_of(client, data={"topic": "tea"}) == {"report": "fine"}
    assert (await take_turn(client, "m2", data={"score": "good"}))["state"] == "failed"


async def test_shared_state_declares_keys(served):
    client = await served(chain(Work, a=lambda state: VALUES), shared_state=["topic"])
    assert await output_of(client, data={"topic": "tea"}) == {"topic": "tea"}
    assert (await take_turn(client, "m2", data={"topic": 1}))["state"] == "failed"


@pytest.mark.parametrize("state", [Work, dict])
async def test_graph_that_takes_and_shows_nothing_is_refused_before_it_runs(served, worker, state):
    ran = []
    client = await served(chain(state, a=ran.append))
    detail = (await take_turn(client, "m1", data={"score": "good"}))["error"]["detail"]
    assert ("input_keys=" in detail, "output_keys=" in detail, ran) == (True, True, [])
    await Conversation(worker, "support", "python").send(data={"score": "good"})
    assert ran == [{"score": "good"}]


async def test_graph_may_show_keys_without_taking_any(served):
    client = await served(chain(Work, a=lambda state: VALUES), output_keys=["report"])
    assert await output_of(client, data={}) == {"report": "fine"}


async def test_development_server_is_unrestricted(served, monkeypatch):
    monkeypatch.setenv(DIALOGUE_VARIABLE, "1")
    client = await served(chain(Work, a=lambda state: VALUES))
    assert await output_of(client, data={"topic": "tea"}) == {**VALUES, "topic": "tea"}


async def test_structured_response_passes_but_not_the_state_in_its_absence(served):
    def answer(state):
        is_asked = state["messages"][-1].text == "Report"
        return {**respond(state), "structured_response": {"report": "whole"} if is_asked else None}

    client = await served(chain(Structured, a=answer))
    assert [await output_of(client, text="Report"), await output_of(client, "m2")] == [{"report": "whole"}, None]


async def test_generated_output_schema_declares_nothing(served):
    class Account(AgentState):
        score: str

    rate = before_model(state_schema=Account, name="rate")(lambda state, runtime: {"score": "fraud"})
    assert await output_of(await served(create_agent(Model(responses=[AIMessage("ok")]), middleware=[rate]))) is None


async def test_own_response_passes_unless_it_hands_on_the_state(served):
    class Own(LangGraphAdapter):
        def response_of(self, values):
            if len(values["messages"]) > 2:
                return replace(super().response_of(values), text="Done")
            return TurnResponse(output={"report": values["report"]})

    client = await served(chain(Chat, a=respond), adapter=Own)
    assert [await output_of(client), await output_of(client, "m2")] == [{"report": "fine"}, None]


@pytest.mark.parametrize(("structured", "shown"), [(None, None), ({"total": 1}, {"total": 1})])
async def test_turn_that_was_stored_without_its_keys_is_masked(served, monkeypatch, structured, shown):
    client = await served(chain(Structured, a=lambda state: {**respond(state), "structured_response": structured}))
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(Hosting, "with_output_keys", lambda self, response: response)
        earlier_release.setattr(
            "zmqagents.langgraph.adapter.DeclaredResponse", lambda is_declared, **own: TurnResponse(**own)
        )
        assert await output_of(client) == (structured or VALUES)
    assert (await client.get("/conversations/support/c/turns/m1")).json()["response"]["output"] == shown
    assert "fraud" not in (await client.get("/conversations/support/c")).text


async def test_hosted_agent_is_not_served_as_an_agent(served, serve, worker):
    await output_of(await served(chain(Chat, a=respond)))
    with pytest.raises(ConfigError, match="remove it from agents="):
        create_app(worker, agents=["support"], conversations=["support"], no_login=True)
    client = await serve(worker, agents=["support"], conversations=[])
    for method, path in [("GET", "jobs/m1"), ("GET", "jobs/m1/events"), ("GET", "jobs"), ("POST", "calls/str")]:
        response = await client.request(method, f"/agents/support/c/{path}", json="Hi")
        assert (response.status_code, "--conversation" in response.text) == (403, True)


def test_user_key_takes_no_object_whose_text_may_be_another_users():
    with pytest.raises(TypeError, match="pass the id"):
        user_key(object(), "c")
