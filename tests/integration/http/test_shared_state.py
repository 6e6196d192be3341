"""Which keys of an agent's state a client sees and writes."""

import asyncio
import json
import operator
from functools import partial
from typing import Annotated, TypedDict

import pytest
from ag_ui.core import StateDeltaEvent, StateSnapshotEvent
from langchain.agents import create_agent
from langchain.agents.middleware import TodoListMiddleware
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph, add_messages
from langgraph.types import interrupt
from pydantic import BaseModel, Field
from pydantic_ai import Agent, RunContext, ToolReturn
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.ui import StateDeps

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.http.ag_ui_clients import ag_ui_client, texts
from tests.integration.http.servers import all_events, problem
from tests.integration.langgraph.graphs import Model, calling, chain
from tests.support.clusters import within
from zmqagents import User
from zmqagents.conversations import Conversation, SharedStateError, ask, host
from zmqagents.errors import ConfigError
from zmqagents.http.access import user_key

pytestmark = pytest.mark.integration


@pytest.fixture
async def client(serve, worker):
    return await serve(worker, conversations=["cook"])


@pytest.fixture
async def run(client):
    async with ag_ui_client() as page:
        yield partial(page.ask, "run", url=f"{client.base_url}/ag-ui/cook", token="ann")


def say(text):
    return {"id": text, "content": text}


def body(text, **members):
    return {"threadId": "c", "runId": "r", "messages": [{**say(text), "role": "user"}], **members}


def approved(result):
    return [{"interruptId": one["id"], "status": "resolved", "payload": True} for one in result["interrupts"]]


class Kitchen(BaseModel):
    items: list[str] = Field(default=[], max_length=5)
    role: str = "guest"


def cook(failures=()):
    """Its model calls the tool that the message names, and then reports the state from its instructions."""
    failures = list(failures)

    def respond(messages, info):
        last = messages[-1].parts[-1]
        if last.part_kind == "user-prompt" and last.content != "look":
            return ModelResponse([ToolCallPart(last.content)])
        if failures and (failure := failures.pop()):
            raise failure
        return ModelResponse([TextPart(info.instructions)])

    def mutate(ctx: RunContext):
        ctx.deps.state.items.append("salt")

    def snapshot(ctx: RunContext):
        return StateSnapshotEvent(snapshot={"items": [*ctx.deps.state.items, "salt"], "role": "chef"})

    def delta():
        patch = [{"op": "add", "path": "/items/-", "value": "salt"}, {"op": "add", "path": "/role", "value": "chef"}]
        return ToolReturn("Added", metadata=[StateDeltaEvent(delta=patch)])

    def both(ctx: RunContext):
        mutate(ctx)
        return delta()

    async def confirm(ctx: RunContext):
        await ask("Salt?", kind="approval")
        mutate(ctx)

    def instructions(ctx):
        return f"{ctx.deps.state.role} has {' '.join(ctx.deps.state.items)}"

    tools = [mutate, snapshot, delta, both, confirm]
    return Agent(FunctionModel(respond), deps_type=StateDeps[Kitchen], tools=tools, instructions=instructions)


@pytest.mark.parametrize("tool", ["mutate", "snapshot", "delta", "both"])
async def test_tool_changes_the_pages_state_once_and_only_if_its_turn_succeeds(worker, run, tool):
    await host(worker, cook([ConnectionError()]), name="cook", shared_state=["items"])
    failed = await run(open="c", state={"items": ["rice"], "role": "admin"}, add=say(tool))
    assert (failed["outcome"], failed["state"]) == ("failed", {"items": ["rice"]})
    assert (await run())["state"] == {"items": ["rice", "salt"]}  # the tool is replayed
    assert (await run(open="c"))["state"] == {"items": ["rice", "salt"]}
    assert texts(await run(open="c", add=say("look")))[-1] == "guest has rice salt"


async def test_page_retains_its_edit_while_a_tool_asks(worker, run):
    await host(worker, cook(), name="cook", shared_state=["items"])
    asked = await run(open="c", state={"items": ["rice"]}, add=say("confirm"))
    assert asked["state"] == (await run(open="c"))["state"] == {"items": ["rice"]}
    assert (await run(resume=approved(asked)))["state"] == {"items": ["rice", "salt"]}


async def test_conversations_do_not_share_the_deps_from_the_options_and_replacing_rolls_back(worker):
    deps = StateDeps(Kitchen(items=["oil"], role="chef"))
    await host(worker, cook(), name="cook", shared_state=["items"], options=lambda _: {"deps": deps})
    ann, bob = (Conversation(worker, "cook", name) for name in ("ann", "bob"))
    assert (await ann.send("mutate", turn_id="m1")).text == "chef has oil salt"
    assert (await bob.send("look")).text == "chef has oil"
    await ann.send("look", replaces="m1", force=True)
    assert await ann.shared_state() == {"items": ["oil"]}


class Dish(TypedDict):
    minutes: int


class Pantry(MessagesState):
    items: Annotated[list[str], operator.add]
    dish: Dish
    role: str


class PantryModel(BaseModel):
    messages: Annotated[list, add_messages] = []
    items: Annotated[list[str], operator.add] = Field(default=[], max_length=5)
    role: str = "guest"


def graph(schema=Pantry):
    def season(state):
        role = dict(state).get("role", "guest")
        return {"items": ["salt"], "role": "secret prompt", "messages": [("ai", f"Is admin: {role == 'admin'}")]}

    def confirm(state):
        if dict(state)["messages"][-2].content == "confirm":
            interrupt("Serve?")

    return StateGraph(schema).add_sequence([season, confirm]).add_edge(START, "season").compile()


@pytest.mark.parametrize("schema", [Pantry, PantryModel])
async def test_page_replaces_a_reduced_key_of_a_graph_and_writes_no_other(worker, run, schema):
    await host(worker, graph(schema), name="cook", shared_state=["items"])
    first = await run(open="c", state={"items": ["rice"], "role": "admin"}, add=say("a"))
    assert (first["state"], texts(first)[-1]) == ({"items": ["rice", "salt"]}, "Is admin: False")
    assert (await run(add=say("b")))["state"] == {"items": ["rice", "salt", "salt"]}
    asked = await run(state={"items": ["tea"]}, add=say("confirm"))
    assert (await run(resume=approved(asked)))["state"] == (await run(open="c"))["state"] == {"items": ["tea", "salt"]}
    asked = await run(add={"id": "again", "content": "confirm"})
    assert (await run(state={"items": ["oil"]}, resume=approved(asked)))["state"] == {"items": ["oil"]}


@pytest.mark.parametrize("make", [cook, graph])
async def test_regenerating_undoes_the_agents_changes_but_not_the_pages(worker, run, make):
    await host(worker, make(), name="cook", shared_state=["items"])
    await run(open="c", state={"items": ["rice"]}, add=say("mutate"))
    regenerate = partial(run, until="mutate", forwardedProps={"replaces": "mutate", "force": True})
    for _ in range(2):
        assert (await regenerate())["state"] == {"items": ["rice", "salt"]}
    assert (await regenerate(state={"items": ["tea"]}))["state"] == {"items": ["tea", "salt"]}


@pytest.mark.parametrize("make", [cook, graph])
async def test_editing_an_earlier_message_restores_the_state_that_came_with_it(worker, run, make):
    await host(worker, make(), name="cook", shared_state=["items"], max_replaceable=3)
    await run(open="c", state={"items": ["rice"]}, add=say("mutate"))
    await run(state={"items": ["tea"]}, add={"id": "later", "content": "mutate"})
    edited = await run(until="mutate", forwardedProps={"replaces": "mutate", "through": "later", "force": True})
    assert edited["state"] == {"items": ["rice", "salt"]}


async def test_message_after_a_kept_failure_leaves_that_turns_changes(worker, run):
    await host(worker, cook([ConnectionError(), None]), name="cook", shared_state=["items"])
    await run(open="c", state={"items": ["rice"]}, add={"id": "first", "content": "look"})
    assert (await run(add=say("mutate")))["state"] == {"items": ["rice"]}
    assert (await run(add=say("look")))["state"] == {"items": ["rice", "salt"]}


async def test_dismissing_the_first_turn_rolls_the_page_back(worker, run):
    await host(worker, graph(), name="cook", shared_state=["items"])
    [request] = (await run(open="c", add=say("confirm")))["interrupts"]
    assert (await run(resume=[{"interruptId": request["id"], "status": "cancelled"}]))["state"] == {}


@pytest.fixture
async def slow_cook(worker):
    """Its tool ``simmer`` adds water once this event is set."""
    agent, is_ready = cook(), asyncio.Event()

    @agent.tool
    async def simmer(ctx: RunContext):
        await is_ready.wait()
        ctx.deps.state.items.append("water")

    await host(worker, agent, name="cook", shared_state=["items"])
    return is_ready


async def last_state(response):
    events = [json.loads(line[5:]) async for line in response.aiter_lines() if line.startswith("data:")]
    return [one["snapshot"] for one in events if "snapshot" in one][-1]


async def test_queued_message_does_not_undo_the_turn_before_it(client, slow_cook):
    start, state = partial(client.stream, "POST", "/ag-ui/cook"), {"items": ["rice"]}
    await all_events(client, "/ag-ui/cook", "POST", json=body("look", state=state))
    async with start(json=body("simmer", state=state)), start(json=body("mutate", state=state)) as queued:
        slow_cook.set()
        assert await last_state(queued) == {"items": ["rice", "water", "salt"]}


async def test_page_retains_its_edit_if_its_turn_is_cancelled(client, slow_cook):
    async with client.stream("POST", "/ag-ui/cook", json=body("simmer", state={"items": ["rice"]})) as running:
        await client.delete("/conversations/cook/c/turns/simmer")
        assert await last_state(running) == {"items": ["rice"]}


async def test_page_retains_the_changes_of_a_turn_that_is_stopped_and_kept(worker, client):
    is_waiting = asyncio.Event()

    async def wait(state):
        is_waiting.set()
        await asyncio.Event().wait()

    await host(
        worker, chain(Pantry, season=lambda _: {"items": ["salt"]}, wait=wait), name="cook", shared_state=["items"]
    )
    async with client.stream("POST", "/ag-ui/cook", json=body("a", state={"items": ["rice"]})) as running:
        await within(is_waiting.wait())
        await client.delete("/conversations/cook/c/turns/a?keep=true")
        assert await last_state(running) == {"items": ["rice", "salt"]}


async def test_result_of_a_frontend_tool_brings_the_pages_state(worker, run):
    await host(worker, cook(), name="cook", shared_state=["items"], frontend_tools=True)
    run = partial(run, tools=[{"name": "shop", "description": "Runs in the page"}])
    [call_id] = (await run(open="c", add=say("shop")))["pending"]
    result = await run(
        state={"items": ["tea"]}, add={"id": "r", "role": "tool", "toolCallId": call_id, "content": "ok"}
    )
    assert (texts(result)[-1], result["state"]) == ("guest has tea", {"items": ["tea"]})


async def test_answer_changes_no_state_that_an_approver_decides_on(worker):
    agent = cook()
    agent.tool_plain(name="order", requires_approval=True)(lambda: "Ordered")
    await host(worker, agent, name="cook", shared_state=["items"], approvers={"order": "chefs"})
    ann = Conversation(worker, "cook", "ann")
    [request] = (await ann.send("order", context={"state": {"items": ["rice"]}}, user="ann")).requests
    answer = {"answers": {request.id: True}, "context": {"state": {"items": ["caviar"]}}}
    assert (await ann.send(**answer, user=User("bob", groups={"chefs"}))).text == "guest has rice"


async def test_fields_are_shared_by_their_aliases(worker):
    class Guest(BaseModel):
        first_name: str = Field(alias="firstName")

    class Table(BaseModel):
        main_guest: Guest | None = Field(None, alias="mainGuest")

    def shout(ctx: RunContext):
        ctx.deps.state.main_guest.first_name += "!"

    await host(
        worker, Agent("test", deps_type=StateDeps[Table], tools=[shout]), name="cook", shared_state=["mainGuest"]
    )
    ann = Conversation(worker, "cook", "ann")
    await ann.send("Hi", context={"state": {"mainGuest": {"firstName": "Ann"}}})
    assert await ann.shared_state() == {"mainGuest": {"firstName": "Ann!"}}


async def test_key_that_is_no_input_is_read_only_and_a_commands_message_is_its_result(worker):
    todos = [{"content": "Shop", "status": "pending"}]
    model = Model(responses=[calling("write_todos", todos=todos), AIMessage("Planned"), AIMessage("Hello")])
    await host(worker, create_agent(model, middleware=[TodoListMiddleware()]), name="cook", shared_state=["todos"])
    ann = Conversation(worker, "cook", "ann")
    await ann.send("Plan")
    assert "Shop" in (await ann.history())[-1].messages[0].result
    await ann.send("Hi", context={"state": {"todos": []}})
    assert await ann.shared_state() == {"todos": todos}


async def test_state_streams_before_the_turn_ends(worker, client):
    await host(worker, cook(), name="cook", shared_state=["items"])
    events = [one.data for one in await all_events(client, "/ag-ui/cook", "POST", json=body("mutate"))]
    kinds = [one["type"] for one in events]
    assert events[kinds.index("TEXT_MESSAGE_START") - 1] == {"type": "STATE_SNAPSHOT", "snapshot": {"items": ["salt"]}}


@pytest.mark.parametrize(
    ("make", "state"),
    [
        (cook, {"items": [5]}),
        (cook, {"items": ["a"] * 6}),
        (graph, {"items": "rice"}),
        (graph, {"dish": {"minutes": "long"}}),
        (partial(graph, PantryModel), {"items": ["a"] * 6}),
    ],
)
async def test_invalid_value_is_refused_before_the_turn_begins(worker, client, make, state):
    await host(worker, make(), name="cook", shared_state=list(state))
    refused = await client.post("/ag-ui/cook", json=body("look", state=state))
    assert problem(refused) == (422, "invalid-request")
    assert refused.json()["detail"].startswith(f"state.{next(iter(state))}")
    assert problem(await client.get("/conversations/cook/c/turns/look")) == (404, "not-found")
    with pytest.raises(SharedStateError):
        await Conversation(worker, "cook", "bob").send("look", context={"state": state})


async def test_agent_framework_shares_keys_of_its_session(worker, run):
    import agent_framework as af

    class Seasoning(af.ContextProvider):
        async def before_run(self, *, session, **_):
            session.state["items"].append(session.state.get("role", "salt"))

    class Client(af.BaseChatClient):
        async def _inner_get_response(self, **_):
            return af.ChatResponse(messages=[af.Message("assistant", ["Done"])])

    agent = af.Agent(Client(), name="cook", context_providers=[Seasoning("seasoning")])
    await host(worker, agent, shared_state=["items"], stream=False)
    await run(open="c", state={"items": ["rice"], "role": "admin"}, add=say("a"))
    assert (await run(open="c", add=say("b")))["state"] == {"items": ["rice", "salt", "salt"]}


@pytest.mark.parametrize(
    ("make", "options", "text"),
    [
        (graph, {"shared_state": ["messages"]}, "can't share 'messages'"),
        (graph, {"shared_state": "items"}, "write a list"),
        (graph, {"output_keys": ["itmes"]}, "can't have 'itmes'"),
        (cook, {"shared_state": ["itmes"]}, r"it can share \['items', 'role'\]"),
        (partial(Agent, "test"), {"shared_state": ["items"]}, "deps_type=StateDeps"),
        (PlainAgent, {"shared_state": ["items"], "adapter": PlainAdapter}, "no key"),
    ],
)
async def test_host_refuses_a_key_that_the_agent_lacks(worker, make, options, text):
    with pytest.raises(ConfigError, match=text):
        await host(worker, make(), name="cook", **options)


@pytest.mark.parametrize(
    ("keys", "output"),
    [([], None), (["role"], {"role": "chef"}), (["structured_response"], {"items": [], "role": "chef"})],
)
async def test_output_keys_select_a_structured_response_or_its_fields(worker, client, keys, output):
    agent = create_agent(Model(responses=[calling("Kitchen", role="chef")]), response_format=Kitchen)
    await host(worker, agent, name="cook", output_keys=keys)
    assert (await all_events(client, "/ag-ui/cook", "POST", json=body("a")))[-1].data.get("result") == output


async def test_clients_of_every_protocol_get_only_the_output_keys(worker, client):
    await host(worker, graph(), name="cook", output_keys=["items"])
    own = Conversation(worker, "cook", user_key("ann", "c"))
    assert (await own.send("a", turn_id="a")).output["role"] == "secret prompt"
    message = {"messageId": "m", "contextId": "c", "role": "ROLE_USER", "parts": [{"text": "m"}]}

    async def by_json():
        await client.put("/conversations/cook/c/turns/b", json={"text": "b"})
        return (await all_events(client, "/conversations/cook/c/turns/b/events"))[-1].data

    seen = [
        await by_json(),
        [one.data for one in await all_events(client, "/ag-ui/cook", "POST", json=body("c"))],
        (await client.post("/a2a/cook/message:send", json={"message": message}, headers={"a2a-version": "1.0"})).json(),
        *[(await client.get(f"/conversations/cook/c{path}")).json() for path in ("", "/turns/a", "/turns/b")],
    ]
    assert [("salt" in text, "secret" in text) for text in map(json.dumps, seen)] == [(True, False)] * 6
    assert (await own.history())[-1].data["role"] == "secret prompt"
