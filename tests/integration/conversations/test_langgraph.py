"""What is particular to LangGraph. conformance/ has what all frameworks share."""

import asyncio
import json
import operator
from dataclasses import dataclass
from typing import Annotated, TypedDict

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain.agents.structured_output import ToolStrategy
from langchain_core.language_models import FakeListChatModel, FakeMessagesListChatModel
from langchain_core.messages import AIMessage, RemoveMessage
from langgraph import errors
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.types import Command, RetryPolicy, Send, interrupt

from tests.integration.clusters import within
from zmqagents import Retry
from zmqagents.conversations import Conversation, File, InvalidAnswerError, ToolResult, ask, host
from zmqagents.langgraph import LangGraphAdapter
from zmqagents.langgraph.saver import TurnSaver

pytestmark = pytest.mark.integration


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


@pytest.fixture(autouse=True)
def _no_tracing(monkeypatch):
    monkeypatch.setenv("LANGSMITH_TRACING_V2", "false")


@pytest.fixture
def hosted(here, there):
    async def hosted(graph, **options):
        await host(there, graph, name="graph", **options)
        await here.wait_for_agents("graph")
        return Conversation(here, "graph", "ann")

    return hosted


@pytest.fixture
def ran():
    return []


@pytest.fixture
def note(ran):
    """Creates a node that notes its name, after it has failed the given number of times."""

    def note(name, failures=0):
        async def node(state):
            ran.append(name)
            if ran.count(name) <= failures:
                raise ConnectionError(name)
            return {"notes": [name]}

        return node

    return note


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


async def test_saver_passes_the_conformance_suite_of_langgraph():
    @checkpointer_test(name="TurnSaver")
    async def saver():
        yield TurnSaver()

    report = await validate(saver)

    assert [failure for result in report.results.values() for failure in result.failures] == []
    assert report.passed_all_base()
    assert sum(result.tests_passed for result in report.results.values()) >= 58


@pytest.mark.parametrize("is_called", [False, True], ids=["as a node", "called by a node"])
async def test_retry_repeats_no_finished_node_of_a_subgraph(hosted, note, ran, is_called):
    inner = chain(b=note("b"), c=note("c", failures=1))

    async def call(state):
        return await inner.ainvoke(state)

    chat = await hosted(chain(a=note("a"), inner=call if is_called else inner))
    assert (await retried(chat)).output == {"notes": ["a", "a", "b", "c"]}
    assert ran == ["a", "b", "c", "c"]


async def test_retry_takes_the_recorded_edges(hosted, note, ran):
    def fan_out(state):
        ran.append("route")
        return [Send("each", {"notes": [n]}) for n in range(3)]

    async def each(state):
        ran.append("each")
        await asyncio.sleep(0.01 * (3 - state["notes"][0]))
        return state

    builder = StateGraph(Notes).add_sequence([each, ("last", note("last", failures=1))])
    chat = await hosted(builder.add_conditional_edges(START, fan_out).compile())
    assert (await retried(chat)).output == {"notes": [0, 1, 2, "last"]}
    assert ran == ["route", "each", "each", "each", "last", "last"]


async def test_retry_replays_a_handoff_to_the_parent_graph(hosted, note, ran):
    async def hand_off(state):
        ran.append("hand off")
        return Command(graph=Command.PARENT, goto="b", update={"notes": ["handed off"]})

    builder = StateGraph(Notes).add_node("inner", chain(a=hand_off)).add_edge(START, "inner")
    chat = await hosted(builder.add_sequence([("b", note("b")), ("c", note("c", failures=1))]).compile())
    assert (await retried(chat)).output == {"notes": ["handed off", "b", "c"]}
    assert ran == ["hand off", "b", "c", "c"]


async def test_nodes_are_recorded_after_a_retry_policy_has_repeated_one(hosted, note, ran):
    builder = StateGraph(Notes).add_node("a", note("a", failures=1), retry_policy=RetryPolicy(0.001, jitter=False))
    builder.add_sequence([("b", note("b")), ("c", note("c", failures=1))]).add_edge(START, "a").add_edge("a", "b")
    assert (await retried(await hosted(builder.compile()))).output == {"notes": ["a", "b", "c"]}
    assert ran == ["a", "a", "b", "c", "c"]


async def test_messages_keep_their_ids_in_a_retry(hosted, note):
    def trim(state):
        return {"messages": [*(RemoveMessage(one.id) for one in state["messages"]), ("ai", "summary")]}

    def count(state):
        return {"messages": [AIMessage(" ".join(one.text for one in state["messages"]))]}

    def draft(state):
        return {"messages": {"role": "ai", "content": "draft"}}

    graph = chain(MessagesState, draft=draft, trim=trim, flaky=note("flaky", failures=1), count=count)
    assert (await retried(await hosted(graph), "Hello")).text == "summary"


async def test_subgraph_with_its_own_memory_keeps_a_replayed_turn(hosted, note):
    inner = chain(Notes, {"checkpointer": True}, remember=note("x"))

    async def call(state):
        return {"notes": [len((await inner.ainvoke({"notes": []}))["notes"])]}

    chat = await hosted(chain(call=call, flaky=note("flaky", failures=1)))
    await retried(chat)
    assert (await chat.send(data={"notes": []})).output == {"notes": [1, "flaky", 2, "flaky"]}


async def test_retry_does_not_apply_an_answer_to_the_next_question(hosted, ran):
    async def twice(state):
        first = interrupt("First?")
        ran.append(first)
        if len(ran) == 1:
            raise ConnectionError
        return {"notes": [first, interrupt({"second": True})]}

    chat = await hosted(chain(inner=chain(twice=twice)))
    (first,) = (await chat.send(data={"notes": []})).requests
    (second,) = (await retried(chat, answers={first.id: "yes"})).requests
    assert (first.kind, first.text, second.arguments) == ("question", "First?", {"second": True})
    assert (await chat.send(answers={second.id: "no"})).output == {"notes": ["yes", "no"]}


async def test_each_node_gets_the_answer_to_its_own_ask(hosted):
    async def asking(state):
        return {"notes": [await ask("Well?")]}

    chat = await hosted(chain(a=asking, b=asking))
    response = await chat.send(data={"notes": []})
    for answer in ("one", "two"):
        response = await chat.send(answers={response.requests[0].id: answer})
    assert response.output == {"notes": ["one", "two"]}


async def test_breakpoint_is_an_approval_and_its_denial_rolls_back(hosted, note, ran):
    chat = await hosted(chain(Notes, {"interrupt_before": ["pay"]}, plan=note("plan"), pay=note("pay")))
    for answer in (False, True):
        (request,) = (await chat.send(data={"notes": []})).requests
        response = await chat.send(answers={request.id: answer})
    assert (request.kind, request.text) == ("approval", "Continue with pay?")
    assert (response.output, ran) == ({"notes": ["plan", "pay"]}, ["plan", "plan", "pay"])


async def test_sync_node_can_call_a_subgraph_that_interrupts_and_streams(hosted, caplog):
    model = FakeListChatModel(responses=["ok"])
    inner = chain(ask=lambda state: {"notes": [interrupt("Well?"), model.invoke("Hi").text]})

    def call(state):
        return inner.invoke(state)

    chat = await hosted(chain(call=call))
    (request,) = (await chat.send(data={"notes": []})).requests
    *parts, response = [part async for part in chat.stream(answers={request.id: 7})]
    assert ([part.text for part in parts], response.output) == (["o", "k"], {"notes": [7, "ok"]})
    assert "the subgraph that the sync node 'call' calls" in caplog.text


async def test_entrypoint_remembers_and_is_reported_as_one_step(hosted, caplog):
    @task
    async def shout(text):
        return text.upper()

    @entrypoint()
    async def main(text, *, previous=None):
        return (previous or "") + await shout(text)

    chat = await hosted(main)
    assert [(await (await chat.submit(text)).result()).text for text in "ab"] == ["A", "AB"]
    assert "the tasks of the entrypoint" in caplog.text


async def test_delta_channel_keeps_its_history_and_drops_ancestors_before_a_snapshot(hosted, note, there):
    def extend(state, writes):
        return [*state, *(item for write in writes for item in write)]

    class Deltas(TypedDict):
        notes: Annotated[list, DeltaChannel(extend, snapshot_frequency=7)]

    chat = await hosted(chain(Deltas, a=note("a")))
    for number in range(20):
        response = await chat.send(data={"notes": [number]})
    assert response.output == {"notes": [item for number in range(20) for item in (number, "a")]}
    state = await there.agent_save_state(await chat.agent_id())
    assert len(state["agent"]["checkpoints"][""]) <= 7


async def test_state_has_only_the_latest_checkpoint(hosted, note, there):
    chat = await hosted(chain(a=note("a"), inner=chain(b=lambda state: None)))
    for _ in range(3):
        await chat.send(data={"notes": []})
    state = json.loads(json.dumps(await there.agent_save_state(await chat.agent_id())))
    assert {name: len(records) for name, records in state["agent"]["checkpoints"].items()} == {"": 1}


async def test_hosted_graph_still_runs_by_itself(hosted):
    graph = chain(a=lambda state: {"notes": ["a"]})
    await (await hosted(graph)).send(data={"notes": ["hosted"]})
    assert graph.invoke({"notes": []}) == await graph.ainvoke({"notes": []}) == {"notes": ["a"]}
    assert END in graph.get_graph().nodes


async def test_files_and_data_reach_the_graph_in_one_message(hosted):
    seen = []
    chat = await hosted(chain(MessagesState, look=lambda state: seen.extend(state["messages"][0].content)))
    await chat.send("Look", files=[File("image/png", b"\xff")], data={"n": 1})
    assert seen == [
        {"type": "text", "text": 'Look\n\n{"n": 1}'},
        {"type": "image", "mime_type": "image/png", "base64": "/w=="},
    ]


async def test_text_for_a_graph_without_messages_is_refused(hosted, note):
    with pytest.raises(ValueError, match="send its input as data="):
        await (await hosted(chain(a=note("a")))).send("Hello")


async def test_transcript_channel_is_refused(hosted):
    channel = pytest.importorskip("langgraph.channels.transcript", reason="came with LangGraph 1.3").TranscriptChannel

    class State(TypedDict):
        messages: Annotated[list, channel(list)]

    with pytest.raises(TypeError, match="'messages' is a TranscriptChannel"):
        await hosted(chain(State, a=lambda state: None))


async def test_structured_response_of_an_earlier_turn_is_not_repeated(hosted):
    @dataclass
    class Order:
        number: int

    model = Model(responses=[calling("Order", number=7), calling("refund", order=7)])
    approvals = HumanInTheLoopMiddleware({"refund": True})
    chat = await hosted(create_agent(model, [refund], response_format=ToolStrategy(Order), middleware=[approvals]))
    first, second = await chat.send("Find it"), await chat.send("Refund it")
    assert (first.text, first.output) == ("", {"number": 7})
    assert (second.output, [request.tool for request in second.requests]) == (None, ["refund"])


async def test_breakpoint_shows_the_tool_calls_and_their_steps_are_named_after_them(hosted):
    model = Model(responses=[calling("refund", order=7), AIMessage("Done")])
    chat = await hosted(create_agent(model, [refund], interrupt_before=["tools"]))
    (request,) = (await chat.send("Refund it")).requests
    assert request.arguments == {"tool_calls": [{"name": "refund", "args": {"order": 7}}]}
    turn = await chat.answer({request.id: True})
    assert (await turn.result()).text == "Done"
    assert (await (await turn.job()).steps())[0].name.startswith("tools refund ")


async def test_review_can_be_edited_if_it_is_no_approval(hosted):
    class Editing(LangGraphAdapter):
        reviews_as_approvals = False

    model = Model(responses=[calling("refund", order=7), AIMessage("Done")])
    agent = create_agent(model, [refund], middleware=[HumanInTheLoopMiddleware({"refund": True})])
    chat = await hosted(agent, adapter=Editing)
    (request,) = (await chat.send("Refund it")).requests
    edit = {"type": "edit", "edited_action": {"name": "refund", "args": {"order": 8}}}
    parts = [part async for part in chat.stream(answers={request.id: {"decisions": [edit]}})]
    assert [part.result for part in parts if isinstance(part, ToolResult)] == ["refunded 8"]


@pytest.mark.skipif(not hasattr(errors, "is_invalid_resume"), reason="needs a later LangGraph")
async def test_question_has_its_response_schema_and_stays_open_after_an_invalid_answer(hosted):
    def form(state):
        return {"notes": [interrupt("How many?", response_schema=int), interrupt("Sure?", response_schema=bool)]}

    chat = await hosted(chain(form=form))
    (request,) = (await chat.send(data={"notes": []})).requests
    assert request.arguments == {"value": "How many?", "response_schema": {"type": "integer"}}
    with pytest.raises(InvalidAnswerError, match="response_schema"):
        await chat.send(answers={request.id: "many"})
    (request,) = (await chat.send(answers={request.id: 3})).requests
    assert request.kind == "approval"
    assert (await chat.send(answers={request.id: False})).output == {"notes": [3, False]}


async def test_migrate_renames_a_key_of_a_waiting_graph(hosted, here, there, cluster, store, note):
    class Renamed(TypedDict):
        remarks: Annotated[list, operator.add]
        other: int

    def migrate(state, version):
        assert (state.keys(), version) == ({"notes"}, 1)
        return {"remarks": state["notes"]}

    chat = await hosted(chain(Notes, {"interrupt_before": ["b"]}, a=note("a"), b=note("b")))
    (request,) = (await chat.send(data={"notes": []})).requests
    await there.close()
    graph = chain(Renamed, a=lambda state: None, b=lambda state: {"other": 1})
    await host(await cluster.host(state=store), graph, name="graph", version=2, migrate=migrate)
    await here.wait_for_agents("graph")
    assert (await chat.send(answers={request.id: True})).output == {"remarks": ["a"], "other": 1}
    assert (await chat.send(data={"remarks": ["c"]})).output == {"remarks": ["a", "c"], "other": 1}


async def test_answer_for_a_node_that_a_deploy_has_renamed_is_refused(hosted, here, there, cluster, store):
    def asking(state):
        return {"notes": [interrupt("Well?")]}

    chat = await hosted(chain(old=asking))
    (request,) = (await chat.send(data={"notes": []})).requests
    await there.close()
    await host(await cluster.host(state=store), chain(new=asking), name="graph")
    await here.wait_for_agents("graph")
    with pytest.raises(InvalidAnswerError, match="no longer has the node"):
        await chat.send(answers={request.id: "yes"})
    assert await chat.dismiss()
    assert (await chat.send(data={"notes": []})).requests


async def test_conversation_of_another_framework_is_refused(hosted, there, note):
    chat = await hosted(chain(a=note("a")))
    await there.agent_load_state(await chat.agent_id(), {"agent": {"messages": []}})
    with pytest.raises(ValueError, match="stored by another framework"):
        await chat.send(data={"notes": []})


async def test_uncompiled_graph_is_refused(hosted):
    with pytest.raises(TypeError, match=r"pass graph\.compile"):
        await hosted(StateGraph(Notes))


async def test_subclass_passes_a_context(hosted):
    @dataclass
    class Context:
        user: str

    class WithUser(LangGraphAdapter):
        def run_options(self, turn):
            return {"context": Context(turn.identity.conversation), "config": {"configurable": {"tone": "dry"}}}

    def greet(state, config, runtime):
        return {"notes": [runtime.context.user, config["configurable"]["tone"]]}

    graph = StateGraph(Notes, Context).add_node(greet).add_edge(START, "greet").compile()
    chat = await hosted(graph, adapter=WithUser)
    assert (await chat.send(data={"notes": []})).output == {"notes": ["ann", "dry"]}
