"""What a graph's turn goes on from after a retry, an ``ask``, or a stop. tests/differential has the common patterns."""

import asyncio
import json
import os
import threading
from typing import Annotated, Any

import pytest
from langchain.agents import create_agent
from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.channels import UntrackedValue
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Send, interrupt

from tests.integration.langgraph.graphs import (
    Model,
    Notes,
    calling,
    chain,
    refund,
    retried,
)
from tests.support.clusters import eventually, within
from zmqagents import Retry, step, wait_for_signal
from zmqagents.conversations import Conversation, File, ask, host
from zmqagents.langgraph import LangGraphAdapter

pytestmark = pytest.mark.integration


# -- steps and questions in nodes --------------------------------------------------------------------------------


async def test_step_in_a_node_never_gets_the_result_of_a_skipped_node(hosted, ran):
    def charging(name, *, fails=False):
        async def node(state):
            receipt = await step("charge", lambda: ran.append(name) or name)
            if fails and "failed" not in ran:
                ran.append("failed")
                raise ConnectionError
            return {"notes": [receipt]}

        return node

    inner = chain(b=charging("b"))

    async def around(state):
        notes = (await inner.ainvoke({"notes": []}))["notes"]
        return {"notes": [*notes, *(await charging("c", fails=True)(state))["notes"]]}

    chat = await hosted(chain(a=charging("a"), around=around, d=charging("d")))
    assert (await retried(chat)).output == {"notes": ["a", "b", "c", "d"]}
    assert ran == ["a", "b", "c", "failed", "d"]


async def test_wait_in_a_node_is_refused(hosted):
    async def waiting(state):
        await wait_for_signal("go")

    turn = await (await hosted(chain(waiting=waiting))).submit(data={"notes": []}, retry=Retry(attempts=1))
    with pytest.raises(RuntimeError, match="inside step"):
        await within(turn.result())


@pytest.mark.parametrize("method", ["send", "submit"])
async def test_ask_in_parallel_subagents_gets_its_own_answer_and_repeats_nothing(hosted, note, ran, method):
    async def asking(state):
        topic = state["notes"][0]
        answer = await ask(f"About {topic}?")
        return {"notes": [f"{topic}: {answer}"]}

    inner = chain(before=note("before"), asking=asking)

    async def consult(state):
        return {"notes": (await inner.ainvoke(state))["notes"][-1:]}

    async def take(**given):
        taken = await getattr(chat, method)(**given)
        return taken if method == "send" else await taken.result()

    builder = StateGraph(Notes).add_node(consult)
    chat = await hosted(
        builder.add_conditional_edges(START, lambda _: [Send("consult", {"notes": [n]}) for n in "xy"]).compile()
    )
    requests = (await take(data={"notes": []})).requests
    response = await take(answers={request.id: request.text for request in requests})
    assert (response.output, ran) == ({"notes": ["x: About x?", "y: About y?"]}, ["before"] * 2)


async def test_turn_that_answers_an_ask_streams_nothing_again(hosted):
    async def close(order: int) -> str:
        """Closes."""
        return await ask("Why?")

    model = Model(responses=[calling("refund", order=7), calling("close", order=7), AIMessage("Done")])
    chat = await hosted(create_agent(model, [refund, close]))
    (request,) = (await (await chat.submit("Close it")).result()).requests
    *parts, _ = [part async for part in chat.stream(answers={request.id: "Lost"})]
    assert [getattr(part, "text", None) or part.result for part in parts] == ["Lost", "Done"]


async def test_ask_after_an_interrupt_keeps_both_answers(hosted, note, ran):
    async def both(state):
        return {"notes": [interrupt("First?"), await ask("Second?")]}

    chat = await hosted(chain(a=note("a"), both=both))
    response = await chat.send(data={"notes": []})
    for answer in ("one", "two"):
        response = await chat.send(answers={response.requests[0].id: answer})
    assert (response.output, ran) == ({"notes": ["a", "one", "two"]}, ["a"])


async def test_sync_graph_that_blocks_the_event_loop_is_recorded(hosted, ran):
    def once(name, failures=0):
        def node(state):
            ran.append(name)
            if ran.count(name) <= failures:
                raise ConnectionError
            return {"notes": [name]}

        return node

    builder = StateGraph(Notes).add_node("last", once("last", failures=1))
    for name in ("left", "right"):
        builder.add_node(name, once(name)).add_edge(START, name)
    inner = builder.add_edge(["left", "right"], "last").compile()

    async def blocking(state):
        return inner.invoke(state)

    assert (await retried(await hosted(chain(blocking=blocking)))).output == {"notes": ["left", "right", "last"]}
    assert sorted(ran) == ["last", "last", "left", "right"]


async def test_graph_that_a_node_starts_in_the_background_outlives_the_turn(hosted, note, ran):
    may_go_on, started = asyncio.Event(), []

    async def waiting(state):
        await may_go_on.wait()

    async def start(state):
        started.append(asyncio.create_task(chain(waiting=waiting, late=note("late")).ainvoke(state)))

    await within((await (await hosted(chain(start=start))).submit(data={"notes": []})).result())
    may_go_on.set()
    assert await within(started[0]) == {"notes": ["late"]}


async def test_sync_subgraph_starts_no_node_after_its_turn_is_cancelled(hosted, ran):
    may_go_on = threading.Event()

    def slow(state):
        ran.append("a")
        may_go_on.wait()

    inner = chain(a=slow, b=lambda state: ran.append("b"))

    def consult(state):
        try:
            inner.invoke(state)
        finally:
            ran.append("ended")

    chat = await hosted(chain(consult=consult))
    turn = await chat.submit(data={"notes": []})
    try:
        await eventually(lambda: ran)
        await within(turn.cancel(keep=True))
    finally:
        may_go_on.set()
    await eventually(lambda: "ended" in ran)
    assert ran == ["a", "ended"]


# -- deploys -----------------------------------------------------------------------------------------------------


async def test_stopping_worker_finishes_a_node_with_its_subgraph_and_steps_and_hands_over(cluster, store, here):
    ran, may_go_on = [], asyncio.Event()

    def graph_on(name):
        def noting(node):
            return lambda state: ran.append(f"{node} on {name}")

        async def slow(state):
            ran.append("slow")
            await may_go_on.wait()
            await step("pay", ran.append, f"pay on {name}")

        return chain(a=noting("a"), inner=chain(slow=slow, b=noting("b")), c=noting("c"))

    old, new = await cluster.host(state=store, drain_timeout_s=3_600), await cluster.host(state=store)
    await host(old, graph_on("old"), name="graph")
    await here.wait_for_agents("graph")
    turn = await Conversation(here, "graph", "ann").submit(data={"notes": []})
    await eventually(lambda: "slow" in ran)
    await host(new, graph_on("new"), name="graph")
    await old.wait_for_agents("graph", 2)
    stopping = asyncio.ensure_future(old.stop())
    await eventually(lambda: any(peer.draining for peer in here.peers()))
    may_go_on.set()
    await within(asyncio.gather(turn.result(), stopping))
    assert ran == ["a on old", "slow", "pay on old", "b on old", "c on new"]


@pytest.mark.parametrize("is_nested", [False, True])
async def test_retry_at_a_node_that_a_deploy_has_renamed_fails(hosted, there, cluster, store, note, is_nested):
    def graph_with(name):
        graph = chain(a=note("a"), **{name: note("b", failures=1)})
        return chain(inner=graph) if is_nested else graph

    turn = await (await hosted(graph_with("old"))).submit(data={"notes": []}, retry=Retry(attempts=1))
    with pytest.raises(ConnectionError):
        await within(turn.result())
    await there.close()
    await host(deployed := await cluster.host(state=store), graph_with("new"), name="graph")
    turn = Conversation(deployed, "graph", "ann").turn(turn.id)
    await turn.retry()
    with pytest.raises(RuntimeError, match="no longer has the node 'old'"):
        await within(turn.result())


# -- the log -----------------------------------------------------------------------------------------------------


async def test_log_has_no_copy_of_the_state_or_of_a_photo(hosted):
    sizes = []

    class Measuring(LangGraphAdapter):
        async def run(self, turn):
            result = await super().run(turn)
            sizes.append(len(json.dumps(await turn.read_log())))
            return result

    class Reading(MessagesState):
        document: str

    def respond(state):
        return {
            "messages": [AIMessage("Yes.")],
            **({} if "document" in state else {"document": os.urandom(100_000).hex()}),
        }

    chat = await hosted(
        chain(Reading, a=respond, inner=chain(Reading, b=respond, c=respond), d=respond), adapter=Measuring
    )
    await (await chat.submit(os.urandom(100_000).hex())).result()
    await (await chat.submit("Look", files=[File("image/jpeg", os.urandom(200_000))])).result()
    assert sizes[0] < 2 * 400_000 * 4 / 3
    assert sizes[1] < 30_000


async def test_value_that_is_not_serializable_ends_the_recording_of_its_graph(hosted, note, ran, caplog):
    class Locked(Notes):
        lock: Any

    inner = chain(Locked, lock=lambda state: {"lock": threading.Lock()}, b=note("b"), c=note("c", failures=1))
    chat = await hosted(chain(a=note("a"), inner=inner))
    assert (await retried(chat)).output == {"notes": ["a", "a", "b", "c"]}
    assert ran == ["a", "b", "c", "b", "c"]
    assert "repeats the nodes after a write to 'lock'" in caplog.text


async def test_state_that_is_not_serializable_fails_the_turn(hosted):
    chat = await hosted(chain(a=lambda state: {"notes": [threading.Lock()]}))
    with pytest.raises(TypeError, match="not msgpack serializable"):
        await chat.send(data={"notes": []})


async def test_untracked_value_that_is_not_serializable_is_lost_with_a_warning(hosted, note, ran, caplog):
    class Locked(Notes):
        lock: Annotated[Any, UntrackedValue]

    graph = chain(Locked, lock=lambda state: {"lock": threading.Lock()}, a=note("a"), b=note("b", failures=1))
    assert (await retried(await hosted(graph))).output == {"notes": ["a", "b"]}
    assert ran == ["a", "b", "b"]
    assert "resumes without its untracked value 'lock'" in caplog.text


async def test_writes_that_are_too_large_end_the_recording(cluster, store, note, ran, caplog):
    class Large(Notes):
        draft: str

    graph = chain(
        Large,
        a=note("a"),
        draft=lambda state: {"draft": os.urandom(1 << 20).hex()},
        b=note("b"),
        c=note("c", failures=1),
        clear=lambda state: {"draft": ""},
    )
    runtime = await cluster.host(state=store, max_message_bytes=1 << 20)
    await host(runtime, graph, name="graph")
    assert (await retried(Conversation(runtime, "graph", "ann"))).output == {"notes": ["a", "b", "c"], "draft": ""}
    assert ran == ["a", "b", "c", "b", "c"]
    assert "repeats the nodes after one with large writes" in caplog.text


# -- invalid answers ---------------------------------------------------------------------------------------------


def parsing_graph(kind, model, note):
    async def generate(state):
        return {"notes": [(await model.ainvoke("A number?")).text]}

    def parse(state):
        return {"notes": [json.loads(state["notes"][-1]) if kind != "quoted" else int(state["notes"][-1])]}

    async def both(state):
        generated = await generate(state)
        return {"notes": generated["notes"] + parse(generated)["notes"]}

    @entrypoint()
    async def main(state):
        await task(note("pay"))(state)
        return {"notes": [json.loads((await task(generate)(state))["notes"][-1])]}

    if kind == "entrypoint":
        return main
    if kind == "one node":
        return chain(pay=note("pay"), both=both)
    if kind == "subgraph":
        return chain(inner=chain(pay=note("pay"), generate=generate), parse=parse)
    return chain(pay=note("pay"), generate=generate, parse=parse)


@pytest.mark.parametrize("kind", ["one node", "next node", "quoted", "subgraph", "entrypoint"])
async def test_invalid_answer_is_asked_for_again(hosted, note, ran, kind):
    chat = await hosted(parsing_graph(kind, FakeListChatModel(responses=["seven", "7"]), note))
    turn = await chat.submit(data={"notes": []}, retry=Retry(attempts=2, backoff_s=0.01))
    assert (await within(turn.result())).output["notes"][-1] == 7
    assert ran == ["pay"]


async def test_answer_is_kept_if_the_next_node_fails_for_another_reason(hosted, ran):
    model = FakeListChatModel(responses=["first", "second"])

    def flaky(state):
        ran.append("flaky")
        if len(ran) == 1:
            raise ValueError("not yet")

    chat = await hosted(chain(generate=lambda state: {"notes": [model.invoke("Hi").text]}, flaky=flaky))
    turn = await chat.submit(data={"notes": []}, retry=Retry(attempts=2, backoff_s=0.01))
    assert (await within(turn.result())).output == {"notes": ["first"]}


# -- stopping ----------------------------------------------------------------------------------------------------

BOTH = AIMessage("", tool_calls=[*calling("refund", order=7).tool_calls, *calling("ship").tool_calls])
STOPPED = "The user stopped the turn before this call returned a result."
FAILED = "The turn failed before this call returned a result. The call may have had its effect."


def desk(kind, ship, prompts):
    """It calls ``refund`` and ``ship`` for the first message, and notes its prompt for any other."""

    class Scripted(Model):
        def _generate(self, messages, *args, **options):
            if messages[-1].text != "Refund it":
                prompts.append(messages)
                self.responses = [AIMessage("Done")]
            return super()._generate(messages, *args, **options)

    if kind == "agent":
        return create_agent(Scripted(responses=[BOTH]), [refund, ship])
    if kind == "subgraph":
        return chain(MessagesState, clerk=desk("agent", ship, prompts))
    if kind == "subagent":
        clerk = desk("agent", ship, prompts)

        @tool
        async def delegate():
            """Delegates."""
            await clerk.ainvoke({"messages": [("user", "Refund it")]})

        return create_agent(Scripted(responses=[calling("delegate")]), [delegate])
    model = Scripted(responses=[BOTH])
    return chain(
        MessagesState,
        model=lambda state: {"messages": [model.invoke(state["messages"])]},
        tools=ToolNode([refund, ship]),
    )


def results_in(prompt):
    """Asserts that each call is followed by its result."""
    open_calls, results = set(), {}
    for message in prompt:
        if message.type == "tool":
            open_calls.remove(message.tool_call_id)
            results[message.name] = message.text
        else:
            assert not open_calls
            open_calls = {call["id"] for call in getattr(message, "tool_calls", ())}
    return results


@pytest.mark.parametrize("has_failed", [False, True], ids=["running", "failed"])
@pytest.mark.parametrize(
    ("kind", "closed"), [("agent", "ship"), ("tool node", "ship"), ("subagent", "delegate"), ("subgraph", None)]
)
async def test_model_remembers_the_finished_tools_of_a_stopped_turn(hosted, kind, closed, has_failed):
    prompts, may_fail = [], asyncio.Event()

    async def ship():
        """Ships."""
        await may_fail.wait()
        raise ConnectionError

    async def until_refunded():
        while not any("refund" in one.name for one in await (await turn.job()).steps()):  # noqa: ASYNC110
            await asyncio.sleep(0.005)

    chat = await hosted(desk(kind, ship, prompts))
    turn = await chat.submit("Refund it", retry=Retry(attempts=1))
    await within(until_refunded())
    if has_failed:
        may_fail.set()
        with pytest.raises(ConnectionError):
            await within(turn.result())
    await within(turn.cancel(keep=True))
    await within(chat.send("Well?"))
    assert [message.text for message in prompts[0] if message.type == "human"] == ["Refund it", "Well?"]
    missing = FAILED if has_failed else STOPPED
    assert results_in(prompts[0]) == {"refund": "refunded 7", **({closed: missing} if closed else {})}


@pytest.mark.parametrize("kind", ["agent", "subgraph"])
@pytest.mark.parametrize("asks", [False, True], ids=["interrupt", "ask"])
async def test_model_remembers_the_finished_tools_of_a_dismissed_turn(hosted, kind, asks):
    async def ship():
        """Ships."""
        return await ask("Ship?") if asks else interrupt("Ship?")

    chat = await hosted(desk(kind, ship, prompts := []))
    assert (await chat.send("Refund it")).requests
    assert await within(chat.dismiss(keep=True))
    await within(chat.send("Well?"))
    assert results_in(prompts[0]) == {"refund": "refunded 7", **({"ship": STOPPED} if kind == "agent" else {})}


async def test_stopped_turn_keeps_a_message_that_no_node_has_seen(hosted):
    entered = asyncio.Event()

    async def route(state):
        if state["messages"][-1].text == "First":
            entered.set()
            await asyncio.Event().wait()
        return "list"

    builder = StateGraph(MessagesState).add_conditional_edges(START, route)
    builder.add_node("list", lambda state: {"messages": [("ai", " ".join(one.text for one in state["messages"]))]})
    chat = await hosted(builder.compile())
    turn = await chat.submit("First")
    await within(entered.wait())
    await within(turn.cancel(keep=True))
    assert (await within(chat.send("Second"))).text == "First [This turn was stopped.] Second"


# -- failed answers, and the context -----------------------------------------------------------------------------


@pytest.mark.parametrize("is_job", [True, False])
@pytest.mark.parametrize("is_kept", [True, False])
async def test_tool_that_asked_pays_once_though_its_answer_fails(hosted, ran, is_job, is_kept):
    @tool
    async def pay():
        """Pays if the user agrees."""
        ran.append(await ask("Pay?", kind="approval"))
        return "paid"

    async def report(state):
        if "failed" not in ran:
            ran.append("failed")
            raise ConnectionError
        return {"messages": [("ai", " ".join(one.text for one in state["messages"] if one.type == "tool"))]}

    async def plan(state):
        return {"messages": [AIMessage("") if ran else calling("pay")]}

    async def answer():
        answers = {request.id: True}
        return await within((await chat.answer(answers)).result() if is_job else chat.send(answers=answers))

    chat = await hosted(chain(MessagesState, plan=plan, tools=ToolNode([pay]), report=report))
    [request] = (await chat.send("Pay.")).requests
    with pytest.raises(ConnectionError):
        await answer()
    if is_kept:
        assert await within(chat.dismiss(keep=True))

    assert (await (chat.send("Well?") if is_kept else answer())).text == "paid"
    assert ran == [True, "failed"]


async def test_retry_replays_a_subgraphs_change_to_the_context_and_reports_one_that_it_cannot(hosted, note, caplog):
    async def spend(state, runtime):
        runtime.context["spent"].append(80)

    async def connect(state, runtime):
        runtime.context["client"] = threading.Lock()

    async def report(state, runtime):
        return {"notes": runtime.context["spent"]}

    graph = chain(inner=chain(spend=spend), connect=connect, flaky=note("flaky", failures=1), report=report)
    chat = await hosted(graph, options=lambda turn: {"context": {"spent": []}})

    assert (await retried(chat)).output == {"notes": ["flaky", 80]}
    assert "change of context.client is not made again: this lock can't be rebuilt" in caplog.text
    assert "twice" not in caplog.text
