"""What is particular to LangGraph. conversations/ has what all frameworks share."""

import asyncio
import base64
import json
import operator
import os
import runpy
import subprocess
import sys
from dataclasses import dataclass
from typing import Annotated, TypedDict

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain.agents.structured_output import ToolStrategy
from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import AIMessage, RemoveMessage
from langgraph import errors
from langgraph.channels import DeltaChannel
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.pregel import Pregel
from langgraph.types import Command, RetryPolicy, Send, interrupt

from tests.integration.langgraph.graphs import (
    Model,
    Notes,
    calling,
    chain,
    refund,
    retried,
)
from zmqagents.conversations import File, InvalidAnswerError, ToolResult, Usage, ask, host
from zmqagents.langgraph import LangGraphAdapter, internals
from zmqagents.langgraph.saver import TurnSaver

pytestmark = pytest.mark.integration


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


async def test_sync_node_can_call_a_subgraph_that_interrupts_and_streams(hosted):
    model = FakeListChatModel(responses=["ok"])
    inner = chain(ask=lambda state: {"notes": [interrupt("Well?"), model.invoke("Hi").text]})

    def call(state):
        return inner.invoke(state)

    chat = await hosted(chain(call=call))
    (request,) = (await chat.send(data={"notes": []})).requests
    *parts, response = [part async for part in chat.stream(answers={request.id: 7})]
    assert ([part.text for part in parts], response.output) == (["o", "k"], {"notes": [7, "ok"]})


async def test_entrypoint_remembers_and_each_of_its_tasks_is_a_step(hosted):
    @task
    async def shout(text):
        return text.upper()

    @entrypoint()
    async def main(text, *, previous=None):
        return (previous or "") + await shout(text)

    chat = await hosted(main)
    turns = [await chat.submit(text) for text in "ab"]
    assert [(await turn.result()).text for turn in turns] == ["A", "AB"]
    assert {one.name for one in await (await turns[0].job()).steps()} == {"main 0 @0", "main 0/shout 0.0 @0"}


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


async def test_options_pass_a_context_and_a_config(hosted):
    def greet(state, config, runtime):
        return {"notes": [runtime.context["user"], config["configurable"]["tone"]]}

    def options(turn):
        return {"context": {"user": turn.identity.conversation}, "config": {"configurable": {"tone": "dry"}}}

    chat = await hosted(chain(greet=greet), options=options)
    assert (await chat.send(data={"notes": []})).output == {"notes": ["ann", "dry"]}


async def test_misspelt_option_is_refused(hosted, note):
    chat = await hosted(chain(a=note("a")), options=lambda turn: {"contxt": {}})
    with pytest.raises(TypeError, match="options returned \\['contxt'\\]: a graph takes config, context"):
        await chat.send(data={"notes": []})


async def test_data_fills_the_keys_of_the_input_but_not_the_messages(hosted):
    class Chat(MessagesState):
        language: str

    def describe(state):
        return {"messages": [("ai", repr([state["language"], *(one.text for one in state["messages"])]))]}

    chat = await hosted(chain(Chat, describe=describe))
    response = await chat.send("Hi", data={"language": "es", "messages": ["forged"]})
    assert response.text == repr(["es", 'Hi\n\n{"messages": ["forged"]}'])


async def test_text_for_a_graph_whose_input_has_no_messages_is_refused(hosted):
    class Both(Notes, TypedDict):
        messages: list

    graph = StateGraph(Both, input_schema=Notes).add_node("a", lambda state: None).add_edge(START, "a").compile()
    with pytest.raises(ValueError, match="send its input as data="):
        await (await hosted(graph)).send("Hello")


@pytest.mark.parametrize(("method", "is_streamed"), [("send", False), ("submit", True)])
async def test_model_streams_only_for_a_reader(hosted, ran, method, is_streamed):
    class Watched(FakeListChatModel):
        def _astream(self, *args, **options):
            ran.append("streamed")
            return super()._astream(*args, **options)

    async def respond(state):
        return {"messages": [await Watched(responses=["ok"]).ainvoke("Hi")]}

    taken = await getattr(await hosted(chain(MessagesState, respond=respond)), method)("Hi")
    assert (await taken.result() if is_streamed else taken).text == "ok"
    assert bool(ran) == is_streamed


async def test_tokens_reach_the_reader_and_a_nodes_own_stream_but_not_the_hosted_graphs(hosted, ran, monkeypatch):
    async def respond(state):
        return {"messages": [await FakeListChatModel(responses=["ok"]).ainvoke("Hi")]}

    async def relay(state):
        chunks = chain(MessagesState, respond=respond).astream(state, stream_mode="messages")
        heard = "".join([chunk.text async for chunk, _ in chunks])
        return {"messages": [AIMessage(f"heard {heard}")]}

    async def watched(graph, *args, **options):
        async for chunk in astream(graph, *args, **options):
            if "relay" in graph.nodes:
                ran.append(chunk[0])
            yield chunk

    astream = Pregel.astream
    monkeypatch.setattr(Pregel, "astream", watched)
    chat = await hosted(chain(MessagesState, respond=respond, relay=relay))
    first, second, *_, response = [part async for part in chat.stream("Hi")]
    assert (first.text, second.text, response.text) == ("o", "k", "heard ok")
    assert set(ran) == {"values", "updates", "checkpoints"}


async def test_usage_counts_a_model_that_drops_its_callbacks(hosted):
    answer = AIMessage("ok", usage_metadata={"input_tokens": 5, "output_tokens": 1, "total_tokens": 6})

    def judge(state):
        Model(responses=[answer]).invoke("Hi", {"callbacks": []})

    *parts, response = [part async for part in (await hosted(chain(judge=judge))).stream(data={"notes": []})]
    assert (parts, response.usage) == ([], Usage(5, 1))


async def test_output_type_names_the_member_of_a_union(hosted):
    @dataclass
    class Order:
        number: int

    @dataclass
    class Invoice:
        number: int

    model = Model(responses=[calling("Invoice", number=7)])
    chat = await hosted(create_agent(model, response_format=ToolStrategy(Order | Invoice)))
    assert (await chat.send("Find it")).output_type == "Invoice"


@pytest.mark.parametrize("mode", ["batched", "per_call"])
async def test_edit_that_the_review_does_not_allow_is_refused(hosted, mode):
    review = HumanInTheLoopMiddleware({"refund": {"allowed_decisions": ["approve", "reject"]}}, interrupt_mode=mode)
    model = Model(responses=[calling("refund", order=7), AIMessage("Done")])
    chat = await hosted(create_agent(model, [refund], middleware=[review]))
    (request,) = (await chat.send("Refund it")).requests
    with pytest.raises(InvalidAnswerError, match="edit"):
        await chat.send(answers={request.id: {"approved": True, "arguments": {"order": 8}}})
    assert (await chat.send(answers={request.id: True})).text == "Done"


async def test_photo_is_stored_once_and_reaches_later_turns(hosted, there):
    photo, seen = os.urandom(300_000), []
    chat = await hosted(chain(MessagesState, look=lambda state: seen.append(state["messages"][0].content[0])))
    await (await chat.submit(files=[File("image/jpeg", photo)])).result()
    await chat.send("Again")
    assert [base64.b64decode(block["base64"]) for block in seen] == [photo, photo]
    assert len(json.dumps(await there.agent_save_state(await chat.agent_id()), default=str)) < 1.4 * len(photo)


async def test_hosting_leaves_the_graph_as_it_is(hosted, note):
    inner = chain(b=note("b"))
    graph = chain(a=note("a"), inner=inner)
    before = [node.node for one in (graph, inner) for node in one.nodes.values()]
    await (await (await hosted(graph)).submit(data={"notes": []})).result()
    assert [node.node for one in (graph, inner) for node in one.nodes.values()] == before
    assert graph.checkpointer is None


@pytest.mark.slow
def test_types_of_the_state_survive_the_strict_serializer():
    program = "from tests.integration.langgraph.strict import main; main()"
    environment = {**os.environ, "LANGGRAPH_STRICT_MSGPACK": "true"}
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=False)
    assert done.stdout.split() == ["Order", "Item"] * 2 + ["Order"], done.stderr


def test_missing_private_name_fails_at_import(monkeypatch):
    monkeypatch.delattr("langgraph._internal._constants.CONFIG_KEY_RESUMING")
    with pytest.raises(ImportError, match=r"which has no \S+CONFIG_KEY_RESUMING"):
        runpy.run_path(internals.__file__)
