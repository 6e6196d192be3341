"""The patterns of LangGraph's own manual: its graph API and its functional API."""

import asyncio
import operator
import time
from dataclasses import dataclass
from typing import Annotated

import pytest
from langchain_core.callbacks import adispatch_custom_event
from langchain_core.messages import RemoveMessage, ToolMessage
from langchain_core.runnables import RunnableLambda
from langgraph.cache.memory import InMemoryCache
from langgraph.channels import DeltaChannel, UntrackedValue
from langgraph.config import get_stream_writer
from langgraph.errors import GraphRecursionError
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.managed import RemainingSteps
from langgraph.prebuilt import ToolNode, ToolRuntime, tools_condition
from langgraph.store.memory import InMemoryStore
from langgraph.types import CachePolicy, Command, RetryPolicy, Send, interrupt
from pydantic import BaseModel
from typing_extensions import TypedDict

from tests.differential.graphs import USAGE, call, logged_tool, model, unhosted
from tests.differential.harness import Answer, Patterns, Say, compare
from tests.differential.killing import compare_killed
from zmqagents.conversations import CustomEvent, TextDelta
from zmqagents.langgraph import LangGraphAdapter

pytestmark = pytest.mark.integration

patterns = Patterns(LangGraphAdapter, unhosted, usage_per_call=USAGE)
NOTES = Say(data={"notes": ["start"]})
AS_A_WHOLE = "persists a node or a task only as a whole"


class Notes(TypedDict):
    notes: Annotated[list, operator.add]


def chain(state=Notes, options=None, /, **nodes):
    builder = StateGraph(state).add_sequence(list(nodes.items())).add_edge(START, next(iter(nodes)))
    return builder.compile(**options or {})


def writer(probe, name):
    """A node that notes what a model says about the last note."""

    async def write(state):
        return {"notes": [(await model(probe, label=name).ainvoke(str(state["notes"][-1]))).text]}

    return write


def sync_writer(probe, name):
    return lambda state: {"notes": [model(probe, label=name).invoke(state["notes"][-1]).text]}


def responder(probe, *script, **fields):
    async def respond(state):
        return {"messages": [await model(probe, *script, **fields).ainvoke(state["messages"])]}

    return respond


def asking(question):
    return lambda state: {"notes": [interrupt(question)]}


def texts_in(parts):
    sources = {part.source for part in parts if isinstance(part, TextDelta)}
    return {
        one: "".join(part.text for part in parts if type(part) is TextDelta and part.source == one) for one in sources
    }


def streams(expected):
    def check(parts_by_turn):
        assert texts_in(parts_by_turn[0]) == expected

    return check


# -- states ------------------------------------------------------------------------------------------------------


@patterns.add("Hello", "And again")
def chatbot(probe):
    return chain(MessagesState, respond=responder(probe))


@patterns.add(NOTES, NOTES)
def prompt_chain(probe):
    return chain(a=writer(probe, "a"), b=writer(probe, "b"), c=sync_writer(probe, "c"))


@patterns.add(Say(data={"question": "Why?"}))
def input_and_output_schemas(probe):
    class Question(TypedDict):
        question: str

    class Result(TypedDict):
        answer: str

    class Research(Question, Result, MessagesState):
        pass

    def ask_model(state):
        return {"messages": [model(probe).invoke(state["question"])]}

    def conclude(state):
        return {"answer": state["messages"][-1].text}

    builder = StateGraph(Research, input_schema=Question, output_schema=Result)
    builder.add_node(ask_model, input_schema=Research).add_node(conclude, input_schema=Research)
    return builder.add_edge(START, "ask_model").add_edge("ask_model", "conclude").compile()


@patterns.add(Say("Hola", data={"language": "es"}), "Otra vez")
def key_beside_messages(probe):
    class Chat(MessagesState):
        language: str

    async def respond(state):
        return {"messages": [await model(probe).ainvoke([("system", state["language"]), *state["messages"]])]}

    return chain(Chat, respond=respond)


class Order(BaseModel):
    number: int
    remarks: list[str] = []


@patterns.add(Say(data={"number": 7}))
def pydantic_state(probe):
    async def remark(order):
        return {"remarks": [*order.remarks, (await model(probe).ainvoke(repr(order))).text]}

    return chain(Order, first=remark, second=remark)


@patterns.add(Say(data={"number": 7}))
def pydantic_state_that_is_returned_whole(probe):
    class Checked(Order):
        remarks: Annotated[list[str], operator.add] = []
        verdict: str | None = None
        draft: Annotated[str, UntrackedValue] = ""

    async def judge(order):
        return {"verdict": (await model(probe).ainvoke(repr(order))).text}

    def copy(order):
        return Checked(number=order.number, draft="new")

    return chain(Checked, copy=copy, first=judge, second=judge, third=judge)


@patterns.add(Say(data={"notes": ["start"], "secret": "outer"}))
def subgraph_whose_input_schema_omits_a_shared_key(probe):
    class Private(Notes):
        secret: str

    async def tell(state: Private):
        return {"notes": [(await model(probe).ainvoke(f"{state.get('secret')} {len(state['notes'])}")).text]}

    builder = StateGraph(Private, input_schema=Notes).add_sequence([("first", tell), ("second", tell)])
    builder.add_node("beside", writer(probe, "beside")).add_edge(START, "beside")
    return chain(Private, inner=builder.add_edge(START, "first").compile())


@patterns.add("One", "Two", "Three")
def trimmed_messages(probe):
    def trim(state):
        return {"messages": [RemoveMessage(old.id) for old in state["messages"][:-2]]}

    return chain(MessagesState, draft=responder(probe, label="draft"), trim=trim, respond=responder(probe))


@patterns.add("One", "Two", "Three", "Four")
def long_history_that_a_node_changes_in_place(probe):
    def edit(state):
        messages = state["messages"]
        if len(messages) == 1:
            return {"messages": [("user", str(number)) for number in range(70)]}
        messages[len(messages) % 64].additional_kwargs["edited"] = (len(messages),)
        return {}

    async def respond(state):
        edits = [message.additional_kwargs.get("edited") for message in state["messages"][:-1]]
        return {"messages": [await model(probe).ainvoke(str([list(edit) for edit in edits if edit]))]}

    return chain(MessagesState, edit=edit, respond=respond)


@patterns.add(NOTES, NOTES, NOTES)
def delta_channel(probe):
    class Deltas(TypedDict):
        notes: Annotated[
            list,
            DeltaChannel(
                lambda state, writes: [*state, *(one for write in writes for one in write)], snapshot_frequency=4
            ),
        ]

    return chain(Deltas, a=writer(probe, "a"), b=writer(probe, "b"))


@patterns.add(Say(data={"notes": ["start"], "given": "input"}))
def untracked_values(probe):
    class Scratch(Notes):
        given: Annotated[str, UntrackedValue]
        draft: Annotated[str, UntrackedValue]

    async def draft(state):
        return {"draft": (await model(probe, label="draft").ainvoke("Draft")).text}

    async def use(state):
        return {"notes": [(await model(probe).ainvoke(f"{state['given']} {state['draft']} {state['notes']}")).text]}

    return chain(Scratch, write=draft, use=use, again=use)


@patterns.add(
    Say("Hello", context={"user": "ann"}),
    Say("Again", context={"user": "ann"}),
    options={"options": lambda turn: {"context": dict(turn.identity.context)}},
    is_shareable=True,
)
def context_and_store(probe):
    @dataclass
    class Context:
        user: str

    if not hasattr(probe, "store"):  # it outlives an attempt, as a database would
        probe.store = InMemoryStore()

    async def remember(state, runtime):
        await runtime.store.aput((runtime.context.user,), state["messages"][-1].text, {})

    async def respond(state, runtime):
        known = sorted(item.key for item in await runtime.store.asearch((runtime.context.user,)))
        return {"messages": [await model(probe).ainvoke(f"{runtime.context.user} said {known}")]}

    builder = StateGraph(MessagesState, Context).add_sequence([remember, respond])
    return builder.add_edge(START, "remember").compile(store=probe.store)


# -- control flow ------------------------------------------------------------------------------------------------


@patterns.add(NOTES, check_parts=streams({"poem": "Seen: start", "story": "Seen: start", "join": "Seen: Seen: start"}))
def parallel_branches(probe):
    builder = StateGraph(Notes).add_node("join", writer(probe, "join"), defer=True)
    for name in ("poem", "story"):
        builder.add_node(name, writer(probe, name)).add_edge(START, name).add_edge(name, "join")
    return builder.compile()


@patterns.add(
    NOTES, check_parts=streams({"each": "Seen: 0", "each[1]": "Seen: 1", "each[2]": "Seen: 2", "best": "Seen: Seen: 2"})
)
def map_reduce(probe):
    builder = StateGraph(Notes).add_sequence([("each", writer(probe, "each")), ("best", writer(probe, "best"))])
    return builder.add_conditional_edges(START, lambda _: [Send("each", {"notes": [n]}) for n in range(3)]).compile()


@patterns.add(NOTES, check_parts=streams({"__start__": "story", "story": "Seen: start"}))
def router_in_an_edge(probe):
    async def route(state):
        return (await model(probe, "story", label="router").ainvoke("Which?")).text

    builder = StateGraph(Notes).add_node("poem", writer(probe, "poem")).add_node("story", writer(probe, "story"))
    return builder.add_conditional_edges(START, route).compile()


@patterns.add(NOTES)
def evaluator_and_optimizer(probe):
    async def judge(state):
        verdict = "good" if len(state["notes"]) > 3 else "bad"
        verdict = await model(probe, verdict, label="judge").ainvoke(state["notes"][-1])
        return Command(goto=END if verdict.text == "good" else "write", update={"notes": [f"{verdict.text} work"]})

    return chain(write=writer(probe, "write"), judge=judge)


@patterns.add(NOTES)
def loop_that_watches_its_remaining_steps(probe):
    class Counted(Notes):
        left: RemainingSteps

    async def work(state):
        await probe.tool("work", left=state["left"])
        return Command(goto="work" if state["left"] > 2 else END)

    return chain(Counted, work=work).with_config(recursion_limit=6)


@patterns.add(NOTES)
def loop_that_exceeds_its_recursion_limit(probe):
    async def work(state):
        await probe.tool("work", count=len(state["notes"]))
        return Command(goto="work", update={"notes": ["more"]})

    loop = chain(work=work)

    async def bounded(state):
        with pytest.raises(GraphRecursionError):
            await loop.ainvoke(state, {"recursion_limit": 3})

    return chain(bounded=bounded, last=writer(probe, "last"))


@patterns.add("Refund 7 and 8")
def own_tool_node(probe):
    builder = StateGraph(MessagesState).add_node("tools", ToolNode([logged_tool(probe, "refund")]))
    builder.add_node("model", responder(probe, [call("refund", order=7), call("refund", order=8)]))
    builder.add_conditional_edges("model", tools_condition)
    return builder.add_edge(START, "model").add_edge("tools", "model").compile()


@patterns.add(
    NOTES, repeats=("first",), warning=AS_A_WHOLE, check_parts=streams({"both": "Seen: 1", "both #2": "Seen: 2"})
)
def parallel_models_in_one_node(probe):
    async def both(state):
        answers = await asyncio.gather(
            model(probe, label="first").ainvoke("1"), model(probe, label="second").ainvoke("2")
        )
        return {"notes": [answer.text for answer in answers]}

    return chain(both=both)


def progress_is_streamed(parts_by_turn):
    events = [(part.source, part.data) for part in parts_by_turn[0] if isinstance(part, CustomEvent)]
    assert events == [("a", {"done": 1}), ("inner/b", {"done": 2}), ("inner/b", {"name": "half", "data": 0.5})]


@patterns.add(NOTES, check_parts=progress_is_streamed)
def custom_stream_events(probe):
    def first(state):
        get_stream_writer()({"done": 1})
        probe.tool_sync("a")

    async def second(state):
        get_stream_writer()({"done": 2})
        await adispatch_custom_event("half", 0.5)
        await probe.tool("b")

    return chain(a=first, inner=chain(b=second, c=writer(probe, "c")))


@patterns.add(NOTES)
def cached_node(probe):
    if not hasattr(probe, "cache"):
        probe.cache = InMemoryCache()
    builder = StateGraph(Notes).add_node(
        "look_up", writer(probe, "look_up"), cache_policy=CachePolicy(key_func=lambda _: "key")
    )
    builder.add_node("use", writer(probe, "use")).add_edge(START, "look_up").add_edge("look_up", "use")
    builder.add_conditional_edges("use", lambda state: "look_up" if len(state["notes"]) < 4 else END)
    return builder.compile(cache=probe.cache)


# -- failures that the graph handles -----------------------------------------------------------------------------


@patterns.add(NOTES)
def retry_policy(probe):
    async def flaky(state, runtime):
        if runtime.execution_info.node_attempt == 1:
            raise ConnectionError
        return await writer(probe, "flaky")(state)

    builder = StateGraph(Notes).add_node(flaky, retry_policy=RetryPolicy(0.0, jitter=False))
    builder.add_sequence([("b", writer(probe, "b")), ("c", writer(probe, "c"))])
    return builder.add_edge(START, "flaky").add_edge("flaky", "b").compile()


@patterns.add(NOTES)
def error_handler(probe):
    async def charge(state):
        await probe.tool("charge")
        raise ValueError("declined")

    async def compensate(state):
        await probe.tool("compensate")
        return Command(update={"notes": ["compensated"]}, goto="a")

    builder = StateGraph(Notes).add_node(charge, error_handler=compensate).add_edge(START, "charge")
    return builder.add_sequence([("a", writer(probe, "a")), ("b", writer(probe, "b"))]).compile()


@patterns.add(NOTES)
def node_timeout(probe):
    async def slow(state, runtime):
        if runtime.execution_info.node_attempt == 1:
            await asyncio.Event().wait()
        return {"notes": ["in time"]}

    policy = RetryPolicy(0.0, jitter=False, max_attempts=20, retry_on=Exception)
    builder = StateGraph(Notes).add_node(slow, timeout=0.02, retry_policy=policy)
    builder.add_node("a", writer(probe, "a"), timeout=600).add_node("b", writer(probe, "b"))
    return builder.add_edge(START, "slow").add_edge("slow", "a").add_edge("a", "b").compile()


# -- subgraphs ---------------------------------------------------------------------------------------------------


@patterns.add(NOTES, is_killed=True)
def nested_subgraphs(probe):
    innermost = chain(b=writer(probe, "b"), c=writer(probe, "c"))
    return chain(a=writer(probe, "a"), inner=chain(innermost=innermost, d=writer(probe, "d")), e=writer(probe, "e"))


@patterns.add(NOTES)
def two_subgraphs_in_turn(probe):
    graphs = [chain(a=writer(probe, f"a{n}"), b=writer(probe, f"b{n}")) for n in range(2)]

    async def both(state):
        return await graphs[1].ainvoke(await graphs[0].ainvoke(state))

    return chain(both=both)


@patterns.add(NOTES)
def two_subgraphs_at_once(probe):
    inner = chain(a=writer(probe, "a"), b=writer(probe, "b"))

    async def both(state):
        outputs = await asyncio.gather(*(inner.ainvoke({"notes": [topic]}) for topic in ("cats", "dogs")))
        return {"notes": [output["notes"][-1] for output in outputs]}

    return chain(both=both)


@patterns.add(NOTES)
def sync_subgraphs_in_a_sync_node(probe):
    innermost = chain(b=sync_writer(probe, "b"), c=sync_writer(probe, "c"))
    inner = chain(a=sync_writer(probe, "a"), deeper=lambda state: innermost.invoke(state))  # noqa: PLW0108
    return chain(outer=lambda state: inner.invoke(state))  # noqa: PLW0108


@patterns.add(NOTES, NOTES)
def subgraph_with_its_own_memory(probe):
    inner = chain(Notes, {"checkpointer": True}, a=writer(probe, "a"), b=writer(probe, "b"))

    async def consult(state):
        await asyncio.sleep(0.01)
        await probe.pause_if_due()  # so that an attempt is lost after the sibling, but before the subgraph
        return {"notes": [len((await inner.ainvoke({"notes": [len(state["notes"])]}))["notes"])]}

    builder = StateGraph(Notes).add_node("beside", writer(probe, "beside")).add_node(consult)
    builder.add_node("last", writer(probe, "last")).add_edge(["beside", "consult"], "last")
    return builder.add_edge(START, "beside").add_edge(START, "consult").compile()


@patterns.add(NOTES, repeats=("a",), warning="the graph that 'inner' calls: it has checkpointer=False")
def subgraph_without_a_checkpointer(probe):
    return chain(inner=chain(Notes, {"checkpointer": False}, a=writer(probe, "a"), b=writer(probe, "b")))


@patterns.add(NOTES, repeats=("a",), warning="the graph that 'consult' calls: .* a thread of its own")
def graph_with_a_thread_of_its_own(probe):
    other = chain(a=writer(probe, "a"), b=writer(probe, "b"))

    async def consult(state):
        return await other.ainvoke(state, {"configurable": {"thread_id": "other"}})

    return chain(consult=consult, c=writer(probe, "c"))


@patterns.add(NOTES)
def handoff_to_the_parent_graph(probe):
    async def hand_off(state):
        await probe.tool("hand_off")
        return Command(graph=Command.PARENT, goto="b", update={"notes": ["handed off"]})

    builder = StateGraph(Notes).add_node("inner", chain(a=writer(probe, "a"), hand_off=hand_off))
    return builder.add_node("b", writer(probe, "b")).add_edge(START, "inner").compile()


# -- interrupts --------------------------------------------------------------------------------------------------


@patterns.add(NOTES, Answer("yes"), Answer("no"))
def interrupts_in_a_subgraph(probe):
    inner = chain(a=writer(probe, "a"), first=asking("First?"), b=writer(probe, "b"), second=asking("Second?"))
    return chain(inner=inner, c=writer(probe, "c"))


@patterns.add(NOTES, Answer("yes"), Answer("no"))
def two_interrupts_in_a_node_beside_another(probe):
    async def slow(state):
        return await writer(probe, "slow")({"notes": [interrupt("Go on?")]})

    builder = StateGraph(Notes).add_node("form", lambda _: {"notes": [interrupt("First?"), interrupt("Second?")]})
    builder.add_node(slow).add_node("last", writer(probe, "last")).add_edge(["form", "slow"], "last")
    return builder.add_edge(START, "form").add_edge(START, "slow").compile()


@patterns.add(NOTES, Answer(lambda request: f"About {request.text}"))
def parallel_interrupts(probe):
    builder = StateGraph(Notes).add_node("beside", writer(probe, "beside")).add_edge(START, "beside")
    for name in ("left", "right"):
        builder.add_node(name, chain(ask=asking(name), write=writer(probe, name))).add_edge(START, name)
    return builder.compile()


@patterns.add(NOTES, Answer(True), Answer(True), is_killed=True)
def breakpoints(probe):
    nodes = {name: writer(probe, name) for name in ("plan", "pay", "report", "archive")}
    return chain(Notes, {"interrupt_before": ["pay"], "interrupt_after": ["report"]}, **nodes)


@patterns.add("Hello", Answer("More"), Answer("Bye"))
def chat_loop(probe):
    def human(state):
        said = interrupt("Your turn")
        return Command(update={"messages": [("user", said)]}, goto="farewell" if said == "Bye" else "respond")

    builder = StateGraph(MessagesState).add_sequence([("respond", responder(probe)), human])
    return builder.add_node("farewell", responder(probe, label="farewell")).add_edge(START, "respond").compile()


def with_tools(probe, tools, *calls, node=None):
    builder = StateGraph(MessagesState).add_node("tools", node or ToolNode(tools))
    builder.add_node("model", responder(probe, list(calls))).add_conditional_edges("model", tools_condition)
    return builder.add_edge(START, "model").add_edge("tools", "model").compile()


@patterns.add("Pay", Answer("yes"))
def tool_whose_question_contains_the_time(probe):
    async def pay(order: int):
        """Pays."""
        await probe.tool("pay", order=order, answer=interrupt(f"Pay order {order}? It is {time.time()}."))

    return with_tools(probe, [pay], call("pay", order=7))


@patterns.add("Refund 7 and 8", is_killed=True)
def tool_node_with_a_command_and_subgraphs(probe):
    clerk = chain(a=writer(probe, "a"))

    async def note(runtime: ToolRuntime):
        """Notes."""
        await probe.tool("note")
        return Command(update={"messages": [ToolMessage("noted", tool_call_id=runtime.tool_call_id)]})

    async def consult(order: int):
        """Consults."""
        return (await clerk.ainvoke({"notes": [order]}))["notes"][-1]

    return with_tools(probe, [note, consult], call("note"), call("consult", order=7), call("consult", order=8))


@patterns.add("Refund 7 and 8")
def tasks_in_the_calls_of_a_sync_tool_node(probe):
    @task
    def book(order):
        probe.tool_sync("book", order=order)
        return f"booked {order}"

    def refund(order: int):
        """Refunds."""
        return book(order).result()

    node = RunnableLambda(ToolNode([refund]).invoke)
    return with_tools(probe, [], call("refund", order=7), call("refund", order=8), node=node)


# -- the functional API ------------------------------------------------------------------------------------------


def asking_task(probe):
    @task
    async def ask_model(text):
        return (await model(probe).ainvoke(text)).text

    return ask_model


@patterns.add(Say(data="a"), Say(data="b"), is_killed=True)
def entrypoint_with_tasks_and_memory(probe):
    ask_model = asking_task(probe)

    @entrypoint()
    async def main(text, *, previous=None):
        first = await ask_model(f"{previous} {text}")
        both = await asyncio.gather(ask_model(f"{first} 1"), ask_model(f"{first} 2"))
        return entrypoint.final(value=" ".join(both), save=text)

    return main


@patterns.add(Say(data="a"), Answer("yes"))
def sync_entrypoint_with_an_interrupt(probe):
    @task
    def ask_model(text):
        return model(probe).invoke(text).text

    @entrypoint()
    def main(text):
        draft = ask_model(text).result()
        checked = ask_model(f"{draft} {interrupt('Good?')}").result()
        return {"final": ask_model(checked).result()}

    return main


@patterns.add(
    NOTES,
    check_parts=streams(
        {"work/ask_model": "Seen: 1", "work/ask_model[1]": "Seen: Seen: 1", "last": "Seen: Seen: Seen: 1"}
    ),
)
def tasks_in_a_node(probe):
    ask_model = asking_task(probe)

    async def work(state):
        return {"notes": [await ask_model(await ask_model("1"))]}

    return chain(work=work, last=writer(probe, "last"))


@patterns.add(Say(data="a"))
def graph_in_a_task(probe):
    inner = chain(a=writer(probe, "a"), b=writer(probe, "b"))

    @task
    async def consult(text):
        return (await inner.ainvoke({"notes": [text]}))["notes"][-1]

    @entrypoint()
    async def main(text):
        return await consult(await consult(text))

    return main


@pytest.mark.parametrize("pattern", patterns, ids=str)
async def test_hosted_graph_behaves_as_unhosted(pattern):
    await compare(pattern)


@pytest.mark.soak  # test_langchain.py has a sample that always runs
async def test_hosted_graph_behaves_as_unhosted_through_sigkill(tmp_path):
    await compare_killed(patterns, tmp_path)
