"""The answer to ``ask`` repeats no step that its tool or node has taken, and no message that it has sent."""

import asyncio
import itertools
import threading

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, message_handler, type_subscription

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.shops import as_call, as_job
from zmqagents import JobError, step
from zmqagents.conversations import Conversation, FunctionAdapter, ask, host

pytestmark = pytest.mark.integration

each_framework = pytest.mark.parametrize("build", [*shops.FRAMEWORKS, shops.openai_agents])


@pytest.fixture(autouse=True)
def _logs(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)


async def answered(runtime, key, *rounds):
    """Takes a turn, answers all its requests, and returns the warnings of its jobs."""
    chat, warnings = Conversation(runtime, "shop", key), []
    turn = await chat.submit(plan("refund", *rounds))
    while True:
        requests = (await turn.result()).requests
        warnings += (await (await turn.job()).status()).warnings
        if not requests:
            return warnings
        turn = await chat.submit(answers={request.id: True for request in requests})


def graph_of(node):
    graphs = pytest.importorskip("langgraph.graph")
    return graphs.StateGraph(graphs.MessagesState).add_node("node", node).set_entry_point("node").compile()


async def host_tool(runtime, tool, build=shops.pydantic_ai):
    await host(runtime, build([tool]), name="shop")
    return Conversation(runtime, "shop", "ann"), plan("go", [call(tool.__name__)])


async def said_yes(chat, text, take=as_job):
    response = await take(chat, text)
    while response.requests:
        response = await take(chat, answers={request.id: True for request in response.requests})
    return response.text


@each_framework
@pytest.mark.parametrize("take", [as_call, as_job])
async def test_step_before_ask_in_a_tool_runs_once(there, build, take):
    seats = itertools.count(1)

    async def book() -> str:
        """Books."""
        first = await step("reserve", lambda: next(seats))
        await ask("Book it?", kind="approval")
        second = await step("reserve", lambda: next(seats))
        await ask("That too?", kind="approval")
        return f"<seats {first} {second}>"

    assert await said_yes(*await host_tool(there, book, build), take) == "Heard go <seats 1 2>"


@each_framework
async def test_steps_after_ask_and_in_other_tools_run_once(there, build):
    tickets = []

    async def open_ticket() -> str:
        """Opens a ticket."""
        return str(await step("ticket", tickets.append, "opened"))

    async def refund() -> str:
        """Refunds."""
        await ask("Refund?", kind="approval")
        return str(await step("ticket", tickets.append, "closed"))

    await host(there, build([open_ticket, refund]), name="shop")
    await answered(there, "ann", [call("open_ticket")], [call("refund")])
    assert tickets == ["opened", "closed"]


@pytest.mark.parametrize("is_in_task", [False, True])
async def test_step_of_a_node_runs_once(there, is_in_task):
    tickets = []

    async def open_ticket():
        await step("ticket", tickets.append, 1)

    async def node(_):
        await (pytest.importorskip("langgraph.func").task(open_ticket) if is_in_task else open_ticket)()
        return {"messages": [("ai", str(await ask("Refund?", kind="approval")))]}

    await host(there, graph_of(node), name="shop")
    assert (await answered(there, "ann"), tickets) == ([], [1])


async def test_step_of_a_hosted_function_is_replayed_in_silence(there, caplog):
    tickets = []

    async def respond(_text):
        await step("ticket", tickets.append, 1)
        return str(await ask("Refund?", kind="approval"))

    await host(there, respond, name="shop", adapter=FunctionAdapter)
    await answered(there, "ann")
    assert (tickets, caplog.messages) == ([1], [])


async def test_agent_after_a_finished_step_gets_no_record_of_the_agent_inside_it(there):
    async def run(say):
        async with shops.pydantic_ai([]).run_stream(plan(say)) as result:
            return await result.get_output()

    async def write() -> str:
        first, second = await step("first", run, "one"), await run("two")
        await ask("Go on?", kind="approval")
        return f"<{first} {second}>"

    assert await said_yes(*await host_tool(there, write)) == "Heard go <Heard one Heard two>"
    assert len(Log(Log.folder / "ann").lines()) == 4


async def test_step_in_finally_runs_once_after_the_answer(there):
    events = []

    async def book() -> str:
        await step("lock", events.append, "lock")
        try:
            events.append(await ask("Book it?", kind="approval"))
        finally:
            await step("unlock", events.append, "unlock")
        return "booked"

    await said_yes(*await host_tool(there, book))
    assert events == ["lock", True, "unlock"]


async def test_same_answer_after_a_failure_repeats_no_step_of_the_approved_tool(there):
    charges, errors = [], [ConnectionError()]

    async def pay() -> str:
        await ask("Pay?", kind="approval")
        await step("charge", charges.append, 5)
        if errors:
            raise errors.pop()
        return "paid"

    chat, text = await host_tool(there, pay)
    for take in (as_call, as_job):
        errors[:], charges[:] = [ConnectionError()], []
        [request] = (await take(chat, text)).requests
        with pytest.raises(ConnectionError):
            await take(chat, answers={request.id: True})
        await take(chat, answers={request.id: True})
        assert charges == [5]


async def test_answer_stops_if_a_tools_step_has_other_arguments(there):
    amounts, charges = iter([5, 6]), []

    async def pay() -> str:
        await step("charge", charges.append, next(amounts))
        return str(await ask("Go on?", kind="approval"))

    with pytest.raises(JobError, match="step 'charge' has other arguments"):
        await said_yes(*await host_tool(there, pay), as_call)
    assert charges == [5]


async def test_ask_raises_after_a_step_whose_result_cannot_be_stored(there):
    async def book() -> str:
        await step("lock", threading.Lock)
        return str(await ask("Book it?", kind="approval"))

    with pytest.raises(RuntimeError, match="would repeat the step 'lock', whose result can't be stored"):
        await said_yes(*await host_tool(there, book), as_call)


@pytest.mark.parametrize("take", [as_call, as_job])
async def test_answer_repeats_no_event_reminder_job_or_turn(there, take):
    heard, inbox = asyncio.Queue(), AgentId("inbox", "ann")
    other = Conversation(there, "other", "ann")

    @type_subscription("news")
    class Inbox(RoutedAgent):
        @message_handler
        async def on_text(self, message: str, ctx: MessageContext) -> None:
            heard.put_nowait(message)

    async def announce() -> str:
        await there.publish_message("event", TopicId("news", "ann"))
        await there.remind(inbox, "reminder", in_s=3_600)
        await (await there.submit("job", inbox)).result()
        await (await other.submit("turn")).result()
        await ask("Go on?", kind="approval")
        await there.publish_message("event", TopicId("news", "ann"))
        await there.publish_message("end", TopicId("news", "ann"))
        return "done"

    await Inbox.register(there, "inbox", lambda: Inbox("Listens"))
    await host(there, lambda text: text, name="other", adapter=FunctionAdapter)
    await said_yes(*await host_tool(there, announce), take)
    assert [await heard.get() for _ in range(4)] == ["event", "job", "event", "end"]
    assert (len(await there.reminders(inbox)), len(await other.history())) == (1, 2)
