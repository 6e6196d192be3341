"""The answer to ``ask`` repeats the steps that its tool or node has taken, so the host names them."""

import pytest

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.shops import as_job
from zmqagents import step
from zmqagents.conversations import Conversation, FunctionAdapter, ask, host

pytestmark = pytest.mark.integration

each_framework = pytest.mark.parametrize("build", [*shops.FRAMEWORKS, shops.openai_agents])
WARNING = "hosting 'shop': the answer to ask() repeats the step 'ticket'"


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


def warnings_in(caplog):
    return [message.partition(": ask before")[0] for message in caplog.messages if "ask()" in message]


@each_framework
async def test_step_before_ask_in_a_tool_is_logged_once_and_is_no_warning_of_the_job(there, caplog, build):
    tickets = []

    async def refund() -> str:
        """Refunds."""
        await step("ticket", tickets.append, 1)
        return str(await ask("Refund?", kind="approval"))

    await host(there, build([refund]), name="shop")
    assert [await answered(there, key, [call("refund")]) for key in ("ann", "bob")] == [[], []]
    assert (len(tickets), warnings_in(caplog)) == (4, [WARNING])


@each_framework
async def test_steps_after_ask_and_in_other_tools_run_once_in_silence(there, caplog, build):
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
    assert (tickets, warnings_in(caplog)) == (["opened", "closed"], [])


@pytest.mark.parametrize("is_in_task", [False, True])
async def test_step_of_a_node_is_logged_unless_it_has_a_task_of_its_own(there, caplog, is_in_task):
    tickets = []

    async def open_ticket():
        await step("ticket", tickets.append, 1)

    async def node(_):
        await (pytest.importorskip("langgraph.func").task(open_ticket) if is_in_task else open_ticket)()
        return {"messages": [("ai", str(await ask("Refund?", kind="approval")))]}

    await host(there, graph_of(node), name="shop")
    await answered(there, "ann")
    assert (len(tickets), warnings_in(caplog)) == ((1, []) if is_in_task else (2, [WARNING]))


async def test_step_of_a_hosted_function_is_replayed_in_silence(there, caplog):
    tickets = []

    async def respond(_text):
        await step("ticket", tickets.append, 1)
        return str(await ask("Refund?", kind="approval"))

    await host(there, respond, name="shop", adapter=FunctionAdapter)
    await answered(there, "ann")
    assert (tickets, caplog.messages) == ([1], [])


async def test_calls_of_a_subagent_are_not_taken_for_steps(there, caplog):
    async def refund() -> str:
        async with shops.pydantic_ai([]).run_stream(plan("inner")) as result:
            await result.get_output()
        return str(await ask("Refund?", kind="approval"))

    await host(there, shops.pydantic_ai([refund]), name="shop")
    await as_job(Conversation(there, "shop", "ann"), plan("refund", [call("refund")]))
    assert caplog.messages == []
