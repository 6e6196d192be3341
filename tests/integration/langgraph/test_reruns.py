"""What a node gets when an answer or a retry runs it again: its own answers, subgraphs and finished calls."""

import asyncio
import itertools
import sys
import threading
import time
from datetime import datetime, timedelta
from unittest import mock

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, wrap_tool_call
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.tools import tool
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.managed import RemainingSteps
from langgraph.prebuilt import ToolNode, ToolRuntime
from langgraph.types import Command, RetryPolicy, Send, interrupt

from tests.integration.langgraph.graphs import Model, Notes, calling, chain, retried
from tests.support.clusters import within
from tests.support.timeouts import DEADLINE_S
from zmqagents import JobError, JobFailedError, QuestionChangedError, Retry, step
from zmqagents.conversations import ask, host
from zmqagents.langgraph import LangGraphAdapter, error_delay
from zmqagents.langgraph.run import GraphRun

pytestmark = pytest.mark.integration

START_DATA = {"data": {"notes": []}}


class Race:
    """Lookups of which the leader's ends first."""

    def __init__(self, leader):
        self.restart(leader)

    def restart(self, leader):
        self._leader, self._has_led = leader, asyncio.Event()

    async def look_up(self, item):
        if item == self._leader:
            self._has_led.set()
        else:
            await self._has_led.wait()
            for _ in range(50):  # the leader's way to its question or subgraph
                await asyncio.sleep(0)


class UpgradedBeforeTheLastAnswer(LangGraphAdapter):
    """A message, and the answers "old" and None, leave a state as release 0.4.0 does."""

    async def run(self, turn):
        if not set((turn.input.answers or {}).values()) <= {"old", None}:
            return await super().run(turn)
        with mock.patch.object(GraphRun, "_hooks", return_value=None):
            result = await super().run(turn)
        result.state.pop("memos", None)
        return result


def clock():
    return (datetime(2030, 1, 1) + timedelta(minutes=minutes) for minutes in itertools.count())  # noqa: DTZ001


def with_calls(node, *calls):
    """A graph that makes these calls, each a name and its arguments, and responds with their results."""
    planned = [{"name": name, "args": args, "id": f"call{n}"} for n, (name, args) in enumerate(calls)]

    def respond(state):
        return {"messages": [AIMessage("; ".join(one.text for one in state["messages"] if one.type == "tool"))]}

    return chain(
        MessagesState, plan=lambda _: {"messages": [AIMessage("", tool_calls=planned)]}, tools=node, respond=respond
    )


async def answered(chat, response, answer):
    """The next response, and its turn's warnings."""
    turn = await chat.answer({one.id: answer(one) if callable(answer) else answer for one in response.requests})
    return await within(turn.result()), await warnings_of(turn)


async def warnings_of(turn):
    return " ".join((await turn.status()).warnings)


async def finished(chat, response, answer, *, before=lambda: None):
    """The last response, and the texts of all requests."""
    shown = []
    while response.requests:
        shown += [request.text for request in response.requests]
        assert len(shown) < 8, shown
        before()
        response, _ = await answered(chat, response, answer)
    return response, shown


# -- answers -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("adapter", [LangGraphAdapter, UpgradedBeforeTheLastAnswer])
@pytest.mark.parametrize("shape", ["tool node", "gather", "gathered tools", "subgraphs", "tasks"])
async def test_approval_never_goes_to_a_concurrent_request(hosted, ran, shape, adapter):
    race, amounts = Race(5), (5, 9000)

    def confirm(amount):
        if interrupt(f"Pay {amount}?"):
            ran.append(amount)

    async def pay(amount: int):
        """Pays."""
        await race.look_up(amount)
        confirm(amount)

    inner = chain(confirm=lambda state: confirm(state["notes"][0]))

    @task
    async def confirm_in_task(amount):
        confirm(amount)

    async def branch(amount):
        if shape == "gather":
            return await pay(amount)
        if shape == "gathered tools":
            return await tool(pay).ainvoke({"amount": amount})
        await race.look_up(amount)
        return await (inner.ainvoke({"notes": [amount]}) if shape == "subgraphs" else confirm_in_task(amount))

    async def gather(state):
        for outcome in await asyncio.gather(*map(branch, amounts), return_exceptions=True):
            if isinstance(outcome, Exception):
                raise outcome

    node = ToolNode([pay]) if shape == "tool node" else gather
    chat = await hosted(with_calls(node, *(("pay", {"amount": one}) for one in amounts)), adapter=adapter)
    response = await chat.send("Pay.")
    race.restart(9000)
    assert [request.text for request in response.requests][:1] == ["Pay 5?"]
    await answered(chat, response, lambda request: request.text == "Pay 5?")
    assert 9000 not in ran
    assert ran == [5] or (shape in ("subgraphs", "tasks") and adapter is not LangGraphAdapter)  # numbered by order


async def test_calls_of_a_tool_node_ask_once_and_pay_once_in_any_order(hosted, ran):
    race = Race(1)

    async def pay(amount: int):
        """Pays."""
        await race.look_up(amount)
        if interrupt("Pay?" if amount < 3 else "Pay much?"):
            ran.append(amount)
        return str(amount)

    def lead_with_an_unpaid_one():
        race.restart(max({1, 2, 3} - set(ran)))

    chat = await hosted(with_calls(ToolNode([pay]), *(("pay", {"amount": one}) for one in (1, 2, 3))))
    response, shown = await finished(chat, await chat.send("Pay."), True, before=lead_with_an_unpaid_one)
    assert (response.text, sorted(ran), sorted(shown)) == ("1; 2; 3", [1, 2, 3], ["Pay much?", "Pay?", "Pay?"])


async def test_concurrent_question_that_differs_only_in_a_time_gets_no_other_answer(hosted, ran):
    race, slots = Race("10:00:00"), ("10:00:00", "11:00:00")

    async def book(slot):
        await race.look_up(slot)
        ran.append((slot, interrupt(f"Book {slot}?")))

    async def both(state):
        await asyncio.gather(*map(book, slots))

    chat = await hosted(chain(both=both))
    response = await chat.send(**START_DATA)
    await finished(chat, response, lambda request: request.text, before=lambda: race.restart("11:00:00"))
    assert set(ran) == {(slot, f"Book {slot}?") for slot in slots}


async def test_equal_concurrent_questions_give_a_warning(hosted):
    async def confirm():
        return interrupt("Sure?")

    async def both(state):
        await asyncio.gather(confirm(), confirm())

    chat = await hosted(chain(both=both))
    response, warnings = await answered(chat, await chat.send(**START_DATA), "yes")
    assert len(response.requests) == 1
    assert "may be swapped" in warnings


async def test_changed_question_asks_again(hosted, ran, caplog):
    prices = iter([5, 9000, 9000])

    def pay(state):
        price = next(prices)
        return {"notes": [price, interrupt({"price": price})]}

    chat = await hosted(chain(pay=pay))
    response, _ = await answered(chat, await chat.send(**START_DATA), True)
    assert [request.arguments for request in response.requests] == [{"price": 9000}]
    assert "asks again" in caplog.text
    response, warnings = await answered(chat, response, False)
    assert (response.output, warnings) == ({"notes": [9000, False]}, "")


@pytest.mark.parametrize(
    ("shape", "adapter"),
    [
        *((shape, LangGraphAdapter) for shape in ["node", "async node", "send", "subgraph", "task", "tool", "agent"]),
        ("tool", UpgradedBeforeTheLastAnswer),
    ],
)
async def test_question_with_the_time_finishes_with_a_warning(hosted, ran, shape, adapter):
    times = clock()

    def confirm(state=None):
        ran.append(interrupt(f"Go on? It is {next(times)}."))

    async def confirm_async(state):
        confirm()

    def go_on():
        """Asks."""
        confirm()

    def in_task(state):
        task(go_on)().result()

    fan_out = StateGraph(MessagesState).add_node(confirm).add_conditional_edges(START, lambda _: [Send("confirm", {})])
    graph = {
        "node": lambda: chain(MessagesState, confirm=confirm),
        "async node": lambda: chain(MessagesState, confirm=confirm_async),
        "send": fan_out.compile,
        "subgraph": lambda: chain(MessagesState, inner=chain(MessagesState, confirm=confirm)),
        "task": lambda: chain(MessagesState, in_task=in_task),
        "tool": lambda: with_calls(ToolNode([go_on]), ("go_on", {})),
        "agent": lambda: create_agent(Model(responses=[calling("go_on"), AIMessage("Done.")]), [go_on]),
    }[shape]()
    chat = await hosted(graph, adapter=adapter)
    response, warnings = await answered(chat, await chat.send("Go."), "yes")
    assert (response.requests, ran) == ((), ["yes"])
    assert "another value to interrupt() than was shown" in warnings


@pytest.mark.parametrize("clock", [time.time, time.time_ns, time.monotonic, lambda: int(time.time() * 1_000)])
async def test_question_with_a_reading_of_a_clock_finishes(hosted, clock):
    ticks = itertools.count()
    chat = await hosted(chain(review=lambda _: {"notes": [interrupt({"at": clock() + next(ticks)})]}))
    response, warnings = await answered(chat, await chat.send(**START_DATA), "yes")
    assert response.output == {"notes": ["yes"]}
    assert "another value" in warnings


@pytest.mark.parametrize(
    ("first", "change"),
    [(5, 1), (5_000_000_000.5, 1), (timedelta(hours=1), timedelta(hours=1)), (next(clock()), timedelta(days=1))],
    ids=["amount", "long amount", "duration", "due date"],
)
async def test_value_that_changes_in_every_run_never_gets_an_answer(hosted, ran, first, change, caplog):
    values = (first + runs * change for runs in itertools.count())
    chat = await hosted(chain(pay=lambda _: ran.append(interrupt(f"Pay {next(values)}?"))))
    response = await chat.send(**START_DATA)
    for later in (1, 3):
        response, _ = await answered(chat, response, True)
        assert [request.text for request in response.requests] == [f"Pay {first + later * change}?"]
        with pytest.raises(QuestionChangedError):
            await answered(chat, response, True)
    assert ran == []
    assert "in an earlier node or in a @task" in caplog.text


@pytest.mark.parametrize("adapter", [LangGraphAdapter, UpgradedBeforeTheLastAnswer])
async def test_equal_questions_in_sequence_get_their_answers_in_order(hosted, adapter):
    @entrypoint()
    def form(text):
        return [interrupt("Next?") for _ in range(3)]

    chat, answers = await hosted(form, adapter=adapter), iter(["old", None, "new"])
    response, _ = await finished(chat, await chat.send("Go."), lambda _: next(answers))
    assert response.output == ["old", None, "new"]


async def test_reviews_of_parallel_subagents_cover_their_own_calls(hosted, ran):
    race = Race(5)

    def pay(amount: int):
        """Pays."""
        ran.append(amount)

    class Clerk(Model):
        def _generate(self, messages, *args, **options):
            answer = calling("pay", amount=int(messages[0].text)) if len(messages) == 1 else AIMessage(messages[0].text)
            return Model(responses=[answer])._generate(messages)

    clerk = create_agent(Clerk(responses=[]), [pay], middleware=[HumanInTheLoopMiddleware({"pay": True})])

    async def delegate(amount: int):
        """Delegates."""
        await race.look_up(amount)
        return (await clerk.ainvoke({"messages": [("user", str(amount))]}))["messages"][-1].text

    chat = await hosted(with_calls(ToolNode([delegate]), ("delegate", {"amount": 5}), ("delegate", {"amount": 9000})))
    response = await chat.send("Pay.")
    race.restart(9000)
    response, shown = await finished(chat, response, lambda request: request.arguments == {"amount": 5})
    assert (response.text, ran, len(shown)) == ("5; 9000", [5], 2)


# -- finished calls ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("way", "is_command"), [("interrupt", True), ("ask", False), ("retry", True), ("retry policy", False)]
)
async def test_call_that_ends_after_its_sibling_has_stopped_the_node_is_not_repeated(hosted, ran, way, is_command):
    has_stopped = threading.Event()

    def mail(runtime: ToolRuntime):
        """Mails."""
        assert has_stopped.wait(10)
        ran.append("mail")
        message = ToolMessage("sent", tool_call_id=runtime.tool_call_id)
        return Command(update={"messages": [message]}) if is_command else "sent"

    async def refund():
        """Refunds."""
        is_first = not has_stopped.is_set()
        asyncio.get_running_loop().call_later(0.05, has_stopped.set)  # by then the turn would have ended
        if way.startswith("retry") and is_first:
            raise ConnectionError
        return "done" if way.startswith("retry") else interrupt("Sure?") if way == "interrupt" else await ask("Sure?")

    graph = with_calls(ToolNode([mail, refund]), ("mail", {}), ("refund", {}))
    if way == "retry policy":
        graph.nodes["tools"].retry_policy = [RetryPolicy(0.0, jitter=False)]
    chat = await hosted(graph)
    response = await retried(chat, "Go.") if way == "retry" else await within(chat.send("Go."))
    response, _ = await finished(chat, response, "done")
    assert (response.text, ran) == ("sent; done", ["mail"])


async def test_skipped_call_shifts_no_step_task_or_subgraph_of_another_and_keeps_its_change(hosted, ran):
    has_finished, inner = asyncio.Event(), chain(echo=lambda state: {"notes": [ran.append("graph") or "graph"]})

    @task
    async def book(order):
        return order

    async def refund(order: int, runtime: ToolRuntime[dict]):
        """Refunds."""
        if order == 8 and "failed" not in ran:
            await has_finished.wait()
        notes = (await inner.ainvoke({"notes": [order]}))["notes"]
        result = f"{await step('charge', lambda: order)} {await book(order)} {notes[0]}"
        if order == 8 and "failed" not in ran:
            ran.append("failed")
            raise ConnectionError
        runtime.context["refunded"].append(order)
        has_finished.set()
        return f"{result} {runtime.context['refunded']}"

    graph = with_calls(ToolNode([refund]), ("refund", {"order": 7}), ("refund", {"order": 8}))
    chat = await hosted(graph, options=lambda _: {"context": {"refunded": []}})
    assert (await retried(chat, "Go.")).text == "7 7 7 [7]; 8 8 8 [7, 8]"
    assert ran == ["graph", "graph", "failed"]


async def test_dismissal_that_keeps_the_turn_keeps_its_finished_call(hosted):
    tools = [
        tool("mail", description="Mails.")(lambda: "sent"),
        tool("sure", description="Asks.")(lambda: interrupt(1)),
    ]
    graph = with_calls(ToolNode(tools), ("mail", {}), ("sure", {}))
    seen = []
    chat = await hosted(chain(MessagesState, look=lambda state: seen.append(state["messages"]), inner=graph))
    await chat.send("Go.")
    await chat.dismiss(keep=True)
    await chat.send("Again.")
    assert [message.text for message in seen[-1] if message.type == "tool"] == ["sent"]


@pytest.mark.parametrize("way", ["interrupt", "retry"])
@pytest.mark.parametrize("shape", ["own node", "opaque artifact", "no checkpointer"])
async def test_finished_tool_that_must_be_repeated_gives_a_warning(hosted, ran, shape, way):
    @tool(response_format="content_and_artifact")
    def mail():
        """Mails."""
        ran.append("mail")
        return "sent", threading.Lock() if shape == "opaque artifact" else None

    tools = ToolNode([mail])
    inner = chain(MessagesState, {"checkpointer": False}, tools=tools)

    async def node(state):
        await (
            mail.ainvoke({}) if shape == "own node" else (inner if shape == "no checkpointer" else tools).ainvoke(state)
        )
        if way == "interrupt":
            interrupt("Go on?")
        elif len(ran) == 1:
            raise ConnectionError

    chat = await hosted(with_calls(node, ("mail", {})))
    turn = await chat.submit("Go.", retry=Retry(attempts=2, on=ConnectionError, backoff_s=0.001))
    response = await within(turn.result())
    warnings = (await answered(chat, response, "yes"))[1] if way == "interrupt" else await warnings_of(turn)
    assert ran == ["mail", "mail"]
    assert "the tool 'mail' runs again" in warnings


async def test_tool_whose_worker_stops_before_its_result_is_saved_gives_no_warning(cluster, store, there, hosted, ran):
    has_returned = asyncio.Event()

    def mail():
        """Mails."""
        ran.append("mail")

    @wrap_tool_call
    async def hold_first_result(request, handler):
        result = await handler(request)
        if not has_returned.is_set():
            has_returned.set()
            await asyncio.Event().wait()
        return result

    middleware = [HumanInTheLoopMiddleware(interrupt_on={"mail": True}), hold_first_result]
    agent = create_agent(Model(responses=[calling("mail"), AIMessage("Sent.")]), [mail], middleware=middleware)
    chat = await hosted(agent)
    [request] = (await chat.send("Go.")).requests
    turn = await chat.answer({request.id: True})
    await within(has_returned.wait())
    await there.close()
    await host(await cluster.host(state=store), agent, name="graph")
    assert (await within(turn.result())).text == "Sent."
    assert (ran, await warnings_of(turn)) == (["mail", "mail"], "")


async def test_calls_that_an_earlier_release_has_interrupted_give_a_warning(hosted):
    graph = with_calls(ToolNode([tool("sure", description="Asks.")(lambda: interrupt(1))]), ("sure", {}), ("sure", {}))
    chat = await hosted(graph, adapter=UpgradedBeforeTheLastAnswer)
    assert "may repeat finished calls" in (await answered(chat, await chat.send("Go."), "yes"))[1]


# -- @tasks ------------------------------------------------------------------------------------------------------


async def test_concurrent_tasks_get_their_own_results_in_any_order(hosted, ran):
    race = Race("Ann")

    @task
    async def fetch(name):
        ran.append(name)
        return f"about {name}"

    async def report(name):
        await race.look_up(name)
        return await fetch(name)

    @entrypoint()
    async def main(text):
        reports = await asyncio.gather(report("Ann"), report("Bob"))
        interrupt("Good?")
        return reports

    chat = await hosted(main)
    response = await chat.send("Go.")
    race.restart("Bob")
    response, warnings = await answered(chat, response, "yes")
    assert (response.output, ran, warnings) == (["about Ann", "about Bob"], ["Ann", "Bob"], "")


async def test_finished_task_with_other_arguments_is_not_repeated_and_gives_a_warning(hosted):
    numbers, echo = itertools.count(), task(lambda number: number)
    chat = await hosted(entrypoint()(lambda _: [echo(next(numbers)).result(), interrupt("Good?")]))
    response, warnings = await answered(chat, await chat.send("Go."), "yes")
    assert response.output == [0, "yes"]
    assert "with other arguments" in warnings


# -- subgraphs ---------------------------------------------------------------------------------------------------


def analyst(ran, **options):
    """Fails once, after it has fetched."""

    def write(state):
        if "failed" not in ran:
            ran.append("failed")
            raise ConnectionError

    def fetch(state):
        ran.append(state["notes"][-1])
        return {"notes": [f"about {state['notes'][-1]}"]}

    return chain(Notes, options, fetch=fetch, write=write)


async def test_concurrent_subgraphs_resume_for_their_own_inputs(hosted, ran):
    race, inner = Race("Ann"), analyst(ran)

    async def report(name):
        await race.look_up(name)
        return (await inner.ainvoke({"notes": [name]}))["notes"][-1]

    async def both(state):
        reports = await asyncio.gather(report("Ann"), report("Bob"), return_exceptions=True)
        race.restart("Bob")
        if errors := [one for one in reports if isinstance(one, Exception)]:
            raise errors[0]
        return {"notes": reports}

    assert (await retried(await hosted(chain(both=both)))).output == {"notes": ["about Ann", "about Bob"]}
    assert sorted(ran) == ["Ann", "Bob", "failed"]


@pytest.mark.parametrize("checkpointer", [None, True])
async def test_subgraph_starts_anew_for_another_input(hosted, ran, checkpointer):
    names, inner = iter(["Ann", "Bob"]), analyst(ran, checkpointer=checkpointer)

    async def report(state):
        return {"notes": (await inner.ainvoke({"notes": [next(names)]}))["notes"][-1:]}

    chat = await hosted(chain(report=report))
    turn = await chat.submit(**START_DATA, retry=Retry(attempts=2, on=ConnectionError, backoff_s=0.001))
    assert (await within(turn.result())).output == {"notes": ["about Bob"]}
    assert "starts anew" in await warnings_of(turn)


@pytest.mark.parametrize("is_sync", [False, True])
async def test_subgraph_that_has_run_a_tool_starts_anew_only_when_resumed(hosted, ran, is_sync):
    words = itertools.chain(["Pay"], itertools.repeat("Please pay"))
    pay = tool("pay", description="Pays.")(lambda: ran.append("paid"))
    inner = chain(pay=lambda _: pay.invoke({}), confirm=lambda _: {"notes": [interrupt("Good?")]})

    async def consult(state):
        await inner.ainvoke({"notes": [next(words)]})

    chat = await hosted(chain(consult=(lambda _: inner.invoke({"notes": [next(words)]})) if is_sync else consult))
    answers = {request.id: True for request in (await chat.send(**START_DATA)).requests}
    with pytest.raises(JobError, match="would repeat its finished tools"):
        await within(chat.send(answers=answers))
    turn = await chat.answer(answers)
    for changed in (None, "run"):
        with pytest.raises(JobFailedError, match="would repeat its finished tools"):
            await within(turn.result())
        assert ran == ["paid"]
        await turn.resume(changed=changed)
    await within(turn.result())
    assert ran == ["paid", "paid"]


async def test_subgraph_whose_input_contains_the_time_repeats_nothing_after_an_answer(hosted, ran, note):
    times, inner = clock(), chain(pay=note("pay"), confirm=lambda _: {"notes": [interrupt("Good?")]})

    async def consult(state):
        return {"notes": (await inner.ainvoke({"notes": [f"It is {next(times)}."]}))["notes"][1:]}

    chat = await hosted(chain(consult=consult))
    response, warnings = await answered(chat, await chat.send(**START_DATA), "yes")
    assert (response.output, ran) == ({"notes": ["pay", "yes"]}, ["pay"])
    assert "resumes with its earlier input" in warnings


async def test_subgraph_that_gets_a_copy_of_the_state_resumes_although_the_remaining_steps_differ(hosted, ran, note):
    class Counted(Notes):
        remaining_steps: RemainingSteps

    inner = chain(pay=note("pay"), confirm=lambda _: {"notes": [interrupt("Good?")]})

    async def consult(state):
        await inner.ainvoke({**state})

    chat = await hosted(chain(Counted, first=note("first"), consult=consult))
    response, warnings = await answered(chat, await chat.send(**START_DATA), "yes")
    assert (response.requests, ran, warnings) == ((), ["first", "pay"], "")


async def test_confirmation_covers_only_the_question_that_it_followed(hosted, ran):
    def pay(state):
        for name in [name for name in ("Ann", "Bob") if name not in ran]:
            if interrupt(f"Pay {name}?") and interrupt("Sure?"):
                ran.append(name)

    answers = iter([True, True, True, False])
    chat = await hosted(chain(pay=pay))
    _, shown = await finished(chat, await chat.send(**START_DATA), lambda _: next(answers))
    assert (shown, ran) == (["Pay Ann?", "Sure?", "Pay Bob?", "Sure?"], ["Ann"])


async def test_call_in_a_thread_is_not_repeated_if_a_call_beside_it_fails(hosted, ran):
    has_failed, is_paying = threading.Event(), threading.Event()

    def pay():
        """Pays."""
        is_paying.set()
        has_failed.wait(DEADLINE_S)
        time.sleep(0.2)  # a slow payment, which outlasts the failure
        ran.append("paid")

    def rate():
        """Fails once."""
        if not has_failed.is_set():
            is_paying.wait(DEADLINE_S)
            has_failed.set()
            raise ConnectionError

    calls = [{"name": name, "args": {}, "id": name} for name in ("pay", "rate")]
    graph = StateGraph(MessagesState).add_node("tools", ToolNode([pay, rate]))
    graph.add_conditional_edges(START, lambda _: [Send("tools", [{**one, "type": "tool_call"}]) for one in calls])
    turn = await (await hosted(graph.compile())).submit("Pay", retry=Retry(attempts=2, backoff_s=0))
    await within(turn.result())
    assert ran == ["paid"]


async def test_threads_that_start_and_commit_subgraphs_do_not_deadlock(hosted):
    inner = chain(first=lambda _: {"notes": ["a"]}, second=lambda _: {"notes": ["b"]})

    def look_up(item: int) -> str:
        """Runs subgraphs."""
        return str(sum(len(inner.invoke({"notes": [f"{item} {n}"]})["notes"]) > 0 for n in range(8)))

    chat = await hosted(with_calls(ToolNode([look_up]), *(("look_up", {"item": item}) for item in range(6))))
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        assert (await within((await chat.submit("Look")).result())).text == "; ".join(6 * "8")
    finally:
        sys.setswitchinterval(interval_s)


# -- work that runs beside an interrupt or a failure -------------------------------------------------------------


def payer(pay, to):
    """An agent that pays once, after a review if the tool is named ``pay``."""

    class Clerk(Model):
        def _generate(self, messages, *args, **options):
            answer = calling(pay.__name__, to=to) if len(messages) == 1 else AIMessage("Paid.")
            return Model(responses=[answer])._generate(messages)

    return create_agent(Clerk(responses=[]), [pay], middleware=[HumanInTheLoopMiddleware({"pay": True})])


@pytest.mark.parametrize("prompt", [lambda: "Pay.", lambda: f"Pay. It is {time.time()}."], ids=["fixed", "timed"])
@pytest.mark.parametrize("duration_s", [0, 0.1])
async def test_gathered_subagents_pay_once_for_each_approval(hosted, ran, duration_s, prompt):
    async def pay(to: str):
        """Pays."""
        ran.append(to)
        await asyncio.sleep(duration_s)

    agents = {to: payer(pay, to) for to in ("ann", "bob")}

    async def both(state):
        await asyncio.gather(*(one.ainvoke({"messages": [f"{prompt()} {to}"]}) for to, one in agents.items()))

    chat = await hosted(chain(both=both))
    _, shown = await finished(chat, await chat.send(**START_DATA), True)
    assert (sorted(ran), len(shown)) == (["ann", "bob"], 2)


async def test_subgraph_that_begins_after_its_caller_has_interrupted_waits_for_the_answer(hosted, ran, note):
    inner, has_asked, branches = chain(pay=note("pay")), asyncio.Event(), []

    async def late():
        await has_asked.wait()
        await inner.ainvoke({"notes": []})

    async def confirm():
        interrupt("Go on?")

    async def both(state):
        branches.append(asyncio.ensure_future(late()))
        await asyncio.gather(branches[-1], confirm())

    chat = await hosted(chain(both=both))
    response = await chat.send(**START_DATA)
    has_asked.set()
    await within(asyncio.wait(branches))
    await finished(chat, response, True)
    assert ran == ["pay"]


@pytest.mark.parametrize("shape", ["send", "agents"])
async def test_tool_in_a_thread_is_not_repeated_if_a_parallel_node_fails(hosted, ran, shape):
    has_begun, has_failed = threading.Event(), threading.Event()

    def transfer(to: str):
        """Pays."""
        if to == "ann":
            has_begun.set()
            assert has_failed.wait(DEADLINE_S)
            time.sleep(0.1)  # by then the attempt would have ended
        elif not has_failed.is_set():
            assert has_begun.wait(DEADLINE_S)
            has_failed.set()
            raise ConnectionError
        ran.append(to)

    builder, payees = StateGraph(MessagesState), ("ann", "bob")
    if shape == "send":
        builder.add_node("each", lambda given: tool(transfer).invoke(given))
        builder.add_conditional_edges(START, lambda _: [Send("each", {"to": to}) for to in payees])
    else:
        for to in payees:
            builder.add_node(to, payer(transfer, to)).add_edge(START, to)
    await retried(await hosted(builder.compile()), "Pay.")
    assert ran == ["ann", "bob"]


async def test_call_that_outlasts_the_wait_gives_a_warning(hosted, monkeypatch):
    monkeypatch.setattr(error_delay, "MAX_SETTLE_S", 0.05)
    may_end = asyncio.Event()

    async def slow():
        """Takes long."""
        await may_end.wait()

    sure = tool("sure", description="Asks.")(lambda: interrupt(1))
    chat = await hosted(with_calls(ToolNode([slow, sure]), ("slow", {}), ("sure", {})))
    turn = await chat.submit("Go.")
    await within(turn.result())
    may_end.set()
    assert "still running after 0.05 s" in await warnings_of(turn)


async def test_change_of_the_context_by_a_call_that_an_answer_skips_gives_a_warning(hosted):
    def fee(runtime: ToolRuntime[dict]):
        """Adds a fee."""
        runtime.context["fees"].append(5)

    sure = tool("sure", description="Asks.")(lambda: interrupt(1))
    graph = with_calls(ToolNode([fee, sure]), ("fee", {}), ("sure", {}))
    chat = await hosted(graph, options=lambda _: {"context": {"fees": []}})
    _, warnings = await answered(chat, await chat.send("Go."), True)
    assert "may lack its change of context.fees" in warnings


async def test_subgraph_whose_input_always_differs_starts_anew_only_once(hosted, ran, note):
    ids, inner = itertools.count(), chain(pay=note("pay"), confirm=lambda state: {"notes": [interrupt("Good?")]})

    async def consult(state):
        return await inner.ainvoke({"notes": [next(ids)]})

    chat = await hosted(chain(consult=consult))
    response, shown = await finished(chat, await chat.send(**START_DATA), "yes")
    assert (response.output, ran, len(shown)) == ({"notes": [1, "pay", "yes"]}, ["pay", "pay"], 2)


async def test_pause_cancels_a_call_whose_sibling_has_interrupted(hosted):
    is_cancelled = asyncio.Event()

    async def pay():
        """Pays."""
        try:
            await ask("Pay?")
        finally:
            is_cancelled.set()

    sure = tool("sure", description="Asks.")(lambda: interrupt(1))
    chat = await hosted(with_calls(ToolNode([pay, sure]), ("pay", {}), ("sure", {})))
    assert [request.text for request in (await chat.send("Go.")).requests] == ["Pay?"]
    await within(is_cancelled.wait())


async def test_step_that_captures_the_runtime_of_its_tool_is_replayed_without_a_warning(hosted, ran):
    async def charge(runtime: ToolRuntime):
        """Charges."""
        await step("charge", lambda: ran.append(runtime.tool_call_id))
        await step("note", lambda given: None, runtime)
        if "failed" not in ran:
            ran.append("failed")
            raise ConnectionError

    chat = await hosted(with_calls(ToolNode([charge]), ("charge", {})))
    turn = await chat.submit("Go.", retry=Retry(attempts=2, on=ConnectionError, backoff_s=0))
    await within(turn.result())
    assert (ran, await warnings_of(turn)) == (["call0", "failed"], "")
