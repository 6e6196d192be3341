"""A tool whose approval is declined doesn't run again, and the model is told."""

import pytest
from autogen_core import AgentId, CancellationToken, FunctionCall
from autogen_core.tool_agent import ToolAgent
from autogen_core.tools import FunctionTool

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.shops import as_call, as_job
from zmqagents import User, step
from zmqagents.conversations import Conversation, FunctionAdapter, ask, host
from zmqagents.testing import AgentCluster

pytestmark = pytest.mark.integration

each_framework = pytest.mark.parametrize("build", [*shops.FRAMEWORKS, shops.openai_agents])
REFUND = plan("go", [call("refund")])
NO = {"approved": False, "reason": "<too much>"}


@pytest.fixture(autouse=True)
def _logs(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)


class Desk:
    """Has a tool that asks only in its first run, as one does whose budget is refilled meanwhile."""

    def __init__(self, **options):
        self.runs, self.paid = 0, []

        async def refund() -> str:
            """Refunds."""
            self.runs += 1
            if self.runs == 1:
                await ask("Refund?", kind="approval", **options)
            self.paid.append(900)
            return "<paid>"

        self.refund = refund


async def hosted(runtime, agent, **options):
    await host(runtime, agent, name="shop", **options)
    return Conversation(runtime, "shop", "ann")


async def answered(chat, *answers, take=as_job):
    response = await take(chat, REFUND)
    for answer in answers:
        response = await take(chat, answers={response.requests[0].id: answer})
    return response.text


async def results_in(chat):
    return [repr(message) for entry in await chat.history() for message in entry.messages if message.kind == "tool"]


def tool_node(tools):
    module, graphs = shops.scripted("langgraph"), pytest.importorskip("langgraph.graph")
    prebuilt = pytest.importorskip("langgraph.prebuilt")

    async def model(state):
        return {"messages": [await module.Model().ainvoke(state["messages"])]}

    builder = graphs.StateGraph(graphs.MessagesState).add_node(model).add_node("tools", prebuilt.ToolNode(tools))
    builder.set_entry_point("model").add_conditional_edges("model", prebuilt.tools_condition)
    return builder.add_edge("tools", "model").compile()


@pytest.mark.parametrize("build", [*shops.FRAMEWORKS, shops.openai_agents, tool_node, shops.agentchat_team])
@pytest.mark.parametrize("take", [as_call, as_job])
async def test_declined_tool_does_not_run_and_the_model_and_the_history_have_the_reason(there, caplog, build, take):
    desk = Desk()
    chat = await hosted(there, build([desk.refund]))
    assert (await answered(chat, NO, take=take), desk.runs, desk.paid) == ("Heard go <too much>", 1, [])
    assert ["declined" in result and "too much" in result for result in await results_in(chat)][-1:] == [True]
    assert sum("ask(..., rerun_declined=True)" in message for message in caplog.messages) == 1


async def test_approvers_refusal_is_in_the_status_of_its_turn(there):
    desk = Desk(approvers="managers")
    chat = await hosted(there, shops.pydantic_ai([desk.refund]))
    [request] = (await as_job(chat, REFUND, user="ann")).requests
    turn = await chat.answer({request.id: NO}, user=User("bob", groups={"managers"}))
    assert ((await turn.result()).text, desk.paid) == ("Heard go <too much>", [])
    [warning] = (await (await turn.job()).status()).warnings
    assert 'code after the "no" was skipped' in warning
    assert "ask(..., rerun_declined=True)" in warning


async def test_expired_approval_ends_the_call_and_is_no_replay_warning_of_a_test():
    desk = Desk()
    async with AgentCluster() as cluster, cluster.runtime(state=cluster.store) as runtime:
        chat = await hosted(runtime, shops.pydantic_ai([desk.refund]), answer_timeout_s=3_600)
        await as_job(chat, REFUND)
        await cluster.advance(7_200)
        assert ("Reason: expired" in (await results_in(chat))[-1], desk.paid) == (True, [])


@each_framework
@pytest.mark.parametrize("options", [{"kind": "question"}, {"kind": "approval", "rerun_declined": True}], ids=str)
async def test_tool_gets_false_for_a_question_or_if_it_says_so(there, build, options):
    async def refund() -> str:
        """Refunds."""
        return f"<{await ask('Refund?', **options)}>"

    assert await answered(await hosted(there, build([refund])), False) == "Heard go <False>"


@pytest.mark.parametrize("build", [shops.pydantic_ai, shops.langgraph])
async def test_model_is_told_that_a_tool_has_stopped_at_its_second_approval(there, build):
    done = []

    async def refund() -> str:
        """Refunds."""
        await ask("Refund?", kind="approval")
        await step("refund", done.append, "refund")
        await ask("And a voucher?", kind="approval")
        done.append("voucher")
        return "<both>"

    chat = await hosted(there, build([refund]))
    assert (await answered(chat, True, NO), done) == ("Heard go <too much>", ["refund"])
    assert "What it had done before stands" in (await results_in(chat))[-1]


@each_framework
async def test_call_stays_declined_when_a_later_tool_asks(there, build):
    async def confirm() -> str:
        """Asks."""
        return f"<{await ask('Anything else?')}>"

    desk = Desk()
    chat = await hosted(there, build([desk.refund, confirm]))
    response = await as_job(chat, plan("go", [call("refund")], [call("confirm")]))
    for answer in (NO, "nothing"):
        response = await as_job(chat, answers={response.requests[0].id: answer})
    assert (response.text, desk.runs) == ("Heard go <nothing> <too much>", 1)
    assert sum("too much" in result for result in await results_in(chat)) == 1


async def run_agent(tool):
    async with shops.pydantic_ai([tool]).run_stream(REFUND) as result:
        return await result.get_output()


async def test_only_the_inner_agents_tool_is_declined(there):
    desk = Desk()

    async def refund() -> str:
        return f"{await run_agent(desk.refund)} <outer>"

    assert await answered(await hosted(there, shops.pydantic_ai([refund])), NO) == "Heard go <outer> <too much>"
    assert desk.paid == []


async def test_tool_is_declined_if_its_local_callee_has_asked(there):
    desk = Desk()

    async def refund() -> str:
        return (await there.send_message(FunctionCall("1", "{}", "refund"), AgentId("tools", "default"))).content

    await ToolAgent.register(there, "tools", lambda: ToolAgent("Pays", [FunctionTool(desk.refund, "Refunds")]))
    assert await answered(await hosted(there, shops.pydantic_ai([refund])), NO) == "Heard go <too much>"
    assert desk.paid == []


@pytest.mark.parametrize("way", ["agent", "run_json", "tool agent"])
async def test_tool_in_a_hosted_function_is_declined(there, way):
    desk = Desk()
    tool = FunctionTool(desk.refund, "Refunds")

    async def act(_text):
        if way == "agent":
            return await run_agent(desk.refund)
        if way == "run_json":
            return await tool.run_json({}, CancellationToken())
        return (await there.send_message(FunctionCall("1", "{}", "refund"), AgentId("tools", "default"))).content

    shops.scripted("pydantic_ai")
    await ToolAgent.register(there, "tools", lambda: ToolAgent("Pays", [tool]))
    assert "<too much>" in await answered(await hosted(there, act, adapter=FunctionAdapter), NO)
    assert desk.paid == []
