"""The model learns of a tool that has begun, however its turn was sent, and however it has ended."""

import asyncio
from contextlib import aclosing

import pytest
from autogen_core import AgentId, BaseAgent

from tests.integration.conversations.conformance.script import Log
from tests.integration.http import clerks
from tests.integration.http.clerks import CLERKS, IN_DOUBT
from tests.support.clusters import eventually, within
from zmqagents import InvalidAnswerError, JobError, ReplaceRefusedError, step
from zmqagents.conversations import Conversation, FunctionAdapter, ToolResult, ask, current_context, host
from zmqagents.testing import AgentCluster

pytestmark = pytest.mark.integration

DAY_S = 86_400


def team():
    from autogen_agentchat.teams import RoundRobinGroupChat

    return RoundRobinGroupChat([clerks.agentchat()], max_turns=1)


def workflow():
    framework = pytest.importorskip("agent_framework")
    return framework.WorkflowBuilder(start_executor=clerks.agent_framework()).build().as_agent()


AGENTS = {**CLERKS, "team": team, "workflow": workflow}


@pytest.fixture(autouse=True)
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / "ann")


@pytest.fixture(params=AGENTS)
async def chat(request, there):
    await host(there, AGENTS[request.param], name="clerk")
    return Conversation(there, "clerk", "ann")


@pytest.fixture
async def clerk(there):
    await host(there, clerks.pydantic_ai(), name="clerk")
    return Conversation(there, "clerk", "ann")


async def stream(chat, text="", **given):
    """The clerks' models can only stream."""
    async with asyncio.timeout(60):
        return [part async for part in chat.stream(text, **given)][-1]


async def fail_as_call(chat, log, text="<m1 mail fail>", **given):
    with pytest.raises(Exception, match="overloaded"):
        await stream(chat, text, **given)


async def fail_as_job(chat, log, text="<m1 mail fail>", **given):
    with pytest.raises(Exception, match="overloaded"):
        await within((await chat.submit(text, **given)).result())


async def close_stream(chat, log):
    async with aclosing(chat.stream("<m1 mail hold>")) as parts:
        await within(anext(part async for part in parts if isinstance(part, ToolResult)))
        await eventually(lambda: "holding" in log.lines())


async def leave_in_tool(chat, log):
    log.add("bank hangs")
    reader = asyncio.create_task(stream(chat, "<m1 mail>"))
    await eventually(lambda: "did mail" in log.lines())
    reader.cancel()
    await asyncio.wait([reader])


async def holding(chat, log):
    turn = await chat.submit("<m1 mail hold>")
    await eventually(lambda: "holding" in log.lines())
    return turn


async def in_tool(chat, log):
    log.add("bank hangs")
    turn = await chat.submit("<m1 mail>")
    await eventually(lambda: "did mail" in log.lines())
    return turn


async def stop(chat, log):
    assert await (await holding(chat, log)).cancel()


async def stop_in_tool(chat, log):
    assert await (await in_tool(chat, log)).cancel()


async def cancel_job(chat, log):
    assert await (await (await holding(chat, log)).job()).cancel()


async def cancel_job_in_tool(chat, log):
    assert await (await (await in_tool(chat, log)).job()).cancel()


async def dismiss(chat, log):
    assert (await stream(chat, "<m1 mail refund>")).requests
    assert await chat.dismiss()


ENDINGS = [fail_as_call, fail_as_job, close_stream, leave_in_tool, stop, stop_in_tool, cancel_job, cancel_job_in_tool]


def mails(log):
    return log.lines().count("did mail")


def last_prompt(log):
    return [line for line in log.lines() if line.startswith("prompt ")][-1]


@pytest.mark.parametrize("end_turn", [*ENDINGS, dismiss])
async def test_next_messages_repeat_no_tool(chat, log, end_turn):
    await end_turn(chat, log)
    log.add("bank responds")
    assert (await stream(chat, "<m2 mail>")).text == "Answer-m2"
    assert (await stream(chat, "<m3 mail>")).text == "Answer-m3"
    assert (mails(log), last_prompt(log).count("<m1")) == (1, last_prompt(log).count("<m2"))
    history = await chat.history()
    assert [(entry.text[:3], entry.stopped) for entry in history[::2]] == [
        ("<m1", True),
        ("<m2", False),
        ("<m3", False),
    ]


@pytest.mark.parametrize("framework", CLERKS)
async def test_failed_call_is_kept_with_its_results_and_without_a_store(cluster, log, framework):
    runtime = await cluster.host()
    await host(runtime, CLERKS[framework], name="clerk")
    chat = Conversation(runtime, "clerk", "ann")
    await fail_as_call(chat, log)
    await stream(chat, "<m2>")
    assert ("Receipt-mail" in last_prompt(log), IN_DOUBT in last_prompt(log)) == (True, False)


async def test_call_with_the_same_id_continues_the_failed_one(chat, log):
    for _ in range(2):
        await fail_as_call(chat, log, turn_id="m1")
    log.add("repaired")
    assert (await stream(chat, "<m1 mail fail>", turn_id="m1")).text == "Answer-m1"
    _, response = await chat.history()
    assert (mails(log), response.stopped, [said.name for said in response.messages if said.name]) == (
        1,
        False,
        ["mail"],
    )


async def test_job_with_the_same_id_continues_the_failed_call_in_each_attempt(clerk, log):
    await fail_as_call(clerk, log, turn_id="m1")
    await fail_as_job(clerk, log, turn_id="m1")
    log.add("repaired")
    await clerk.turn("m1").retry()
    assert ((await within(clerk.turn("m1").result())).text, mails(log)) == ("Answer-m1", 1)


async def test_another_host_continues_the_failed_call(cluster, there, store, clerk, log):
    await fail_as_call(clerk, log, turn_id="m1")
    await there.close()
    successor = await cluster.host(state=store)
    await host(successor, clerks.pydantic_ai(), name="clerk")
    log.add("repaired")
    response = await stream(Conversation(successor, "clerk", "ann"), "<m1 mail fail>", turn_id="m1")
    assert (response.text, mails(log)) == ("Answer-m1", 1)


async def test_other_message_may_reuse_the_id_of_a_failed_call(clerk, log):
    await fail_as_call(clerk, log, turn_id="m1")
    assert ((await stream(clerk, "<m2 mail>", turn_id="m1")).text, mails(log)) == ("Answer-m2", 1)


@pytest.mark.parametrize("end_turn", [fail_as_call, fail_as_job])
async def test_only_force_replaces_a_failed_turn(clerk, log, end_turn):
    await end_turn(clerk, log, turn_id="m1")
    with pytest.raises(ReplaceRefusedError, match="force=True"):
        await stream(clerk, "<m2 mail>", replaces="m1")
    await fail_as_call(clerk, log, "<m2 fail>", replaces="m1", force=True)
    await stream(clerk, "<m3>")
    assert "<m1" not in last_prompt(log)


async def test_turn_that_was_stopped_in_its_first_tool_is_replaced_only_with_force(clerk, log):
    await stop_in_tool(clerk, log)
    with pytest.raises(ReplaceRefusedError, match="force=True"):
        await stream(clerk, "<m2 mail>", replaces=(await clerk.history())[0].turn_id)


@pytest.mark.parametrize("state", ["running", "failed", "asking"])
async def test_keep_false_forgets_also_on_another_host(cluster, there, store, clerk, log, state):
    if state == "running":
        turn = await holding(clerk, log)
    else:
        turn = await clerk.submit("<m1 mail fail>" if state == "failed" else "<m1 mail refund>")
        await asyncio.gather(within(turn.result()), return_exceptions=True)
    assert await turn.cancel(keep=False)
    await there.close()
    successor = await cluster.host(state=store)
    await host(successor, clerks.pydantic_ai(), name="clerk")
    await stream(Conversation(successor, "clerk", "ann"), "<m2>")
    assert "<m1" not in last_prompt(log)


async def test_turn_in_which_no_tool_has_begun_is_rolled_back(chat, log):
    turn = await chat.submit("<m0 hold>")
    await eventually(lambda: "holding" in log.lines())
    assert await turn.cancel()
    assert (await stream(chat, "<m1 refund>")).requests  # that tool has only asked
    assert await chat.dismiss()
    await stream(chat, "<m2>")
    assert ("<m0" in last_prompt(log), "<m1" in last_prompt(log)) == (False, False)


async def test_answer_after_a_failed_edit_is_refused_and_the_edit_is_kept(clerk, log):
    [request] = (await stream(clerk, "<m0 refund>", turn_id="m0")).requests
    await fail_as_job(clerk, log, replaces="m0")
    with pytest.raises(InvalidAnswerError, match="no open request"):
        await stream(clerk, answers={request.id: True})
    await stream(clerk, "<m2 mail>")
    assert (mails(log), "did refund" in log.lines(), "<m0" in last_prompt(log)) == (1, False, False)


# -- agents that can't keep a turn -----------------------------------------------------------------------------------


@pytest.fixture
async def team_chat(there):
    await host(there, team, name="clerk")
    return Conversation(there, "clerk", "ann")


async def test_note_outlasts_a_failed_and_a_replaced_message(team_chat, log):
    await fail_as_call(team_chat, log)
    await fail_as_call(team_chat, log, "<m2 fail>")
    await stream(team_chat, "<m3>", turn_id="m3")
    await stream(team_chat, "<m4 mail>", replaces="m3")
    assert (mails(log), "<m3" in last_prompt(log)) == (1, False)


async def test_reset_drops_the_note(team_chat, log):
    await fail_as_call(team_chat, log)
    await team_chat.reset()
    await stream(team_chat, "<m2>")
    assert "<m1" not in last_prompt(log)


async def test_team_learns_of_the_tool_before_an_expired_question(log):
    from autogen_agentchat.teams import RoundRobinGroupChat

    def asking_team():
        member = clerks.agentchat()
        member._workbench[0]._tools[2]._func = ask_for_account
        return RoundRobinGroupChat([member], max_turns=1)

    async def ask_for_account():
        return await ask("Which account?")

    async with AgentCluster() as cluster, cluster.runtime(state=cluster.store) as runtime:
        await host(runtime, asking_team, name="clerk", answer_timeout_s=DAY_S)
        chat = Conversation(runtime, "clerk", "ann")
        assert (await stream(chat, "<m1 mail refund>")).requests
        await cluster.advance(DAY_S + 600)
        await stream(chat, "<m2 mail>")
    assert mails(log) == 1


# -- other callers and agents ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("agent", ["agentchat", "team"])
@pytest.mark.parametrize("is_job", [False, True])
async def test_remote_agent_of_agentchat_repeats_no_tool(there, log, agent, is_job):
    from zmqagents.agentchat import RemoteAgent

    await host(there, AGENTS[agent], name="clerk")
    remote = RemoteAgent(there, "clerk", conversation="ann")
    with pytest.raises(Exception, match="overloaded"):
        await within((await remote.submit("<m1 mail fail>")).result() if is_job else remote.run(task="<m1 mail fail>"))
    await within(remote.run(task="<m2 mail>"))
    assert mails(log) == 1


@pytest.mark.parametrize("agent", ["agent_framework", "workflow"])
async def test_remote_agent_of_agent_framework_repeats_no_tool(there, log, agent):
    pytest.importorskip("agent_framework")
    from zmqagents.agent_framework import RemoteAgent

    await host(there, AGENTS[agent], name="clerk")
    remote = RemoteAgent(there, "clerk", conversation="ann")
    with pytest.raises(Exception, match="overloaded"):
        await within(remote.run("<m1 mail fail>", stream=True).get_final_response())
    await within(remote.run("<m2 mail>", stream=True).get_final_response())
    assert mails(log) == 1


async def test_function_reads_the_steps_of_a_failed_call_in_its_history(there, log):
    async def work(text):
        if text == "again":
            return " ".join(said.text for entry in current_context().history() for said in entry.messages)
        await step("mail", clerks.mail)
        raise ConnectionError("the provider is overloaded")

    await host(there, work, name="clerk", adapter=FunctionAdapter)
    chat = Conversation(there, "clerk", "ann")
    await fail_as_call(chat, log)
    assert (await stream(chat, "again")).text == "[The step mail has run.]"


def graph_with_a_step(paid, prompts, then):
    """Its node pays in a step if the message is "pay", and then awaits ``then()``."""
    graphs = pytest.importorskip("langgraph.graph")

    async def node(state):
        prompts.append([message.text for message in state["messages"]])
        if prompts[-1][-1] == "pay":
            await step("charge", paid.append, 7)
            await then()
        return {"messages": [("ai", "Done.")]}

    return graphs.StateGraph(graphs.MessagesState).add_node(node).add_edge(graphs.START, "node").compile()


async def overload():
    raise ConnectionError("overloaded")


@pytest.mark.parametrize("fail", [fail_as_call, fail_as_job])
async def test_finished_step_of_a_failed_node_is_kept_like_a_tool(there, log, fail):
    prompts = []
    await host(there, graph_with_a_step([], prompts, overload), name="clerk")
    chat = Conversation(there, "clerk", "ann")
    await fail(chat, log, "pay")
    await stream(chat, "hi")
    assert (prompts[-1][0], IN_DOUBT in prompts[-1][1]) == ("pay", True)


async def test_repeated_send_skips_the_finished_step_of_a_node(there, log):
    paid = []
    await host(there, graph_with_a_step(paid, [], overload), name="clerk")
    for _ in range(2):
        await fail_as_call(Conversation(there, "clerk", "ann"), log, "pay", turn_id="m1")
    assert paid == [7]


async def test_whoever_asks_after_a_step_has_begun(there):
    prompts = []
    await host(there, graph_with_a_step([], prompts, lambda: ask("Ship it?")), name="clerk")
    chat = Conversation(there, "clerk", "ann")
    await stream(chat, "pay", turn_id="m1")
    with pytest.raises(ReplaceRefusedError, match="force=True"):
        await stream(chat, "hi", replaces="m1")
    await chat.dismiss()
    await stream(chat, "hi")
    assert (prompts[-1][0], IN_DOUBT in prompts[-1][1]) == ("pay", True)


@pytest.mark.parametrize("fail", [fail_as_call, fail_as_job])
async def test_function_learns_of_its_call_in_a_failed_turn(there, log, fail):
    class Bank(BaseAgent):
        async def on_message_impl(self, message, ctx):
            return "paid"

    async def work(text: str) -> str:
        if text == "pay":
            await there.send_message("7", AgentId("bank", "default"))
            await overload()
        return " ".join(message.text for entry in current_context().history() for message in entry.messages)

    await Bank.register(there, "bank", lambda: Bank("bank"))
    await host(there, work, name="clerk", adapter=FunctionAdapter)
    chat = Conversation(there, "clerk", "ann")
    await fail(chat, log, "pay")
    assert (await stream(chat, "hi")).text == "[The step call to bank has run.]"


async def test_repeated_send_continues_at_the_call_that_was_cut_off(clerk, log):
    log.add("bank hangs")
    reader = asyncio.create_task(stream(clerk, "<m1 mail>", turn_id="m1"))
    await eventually(lambda: "did mail" in log.lines())
    reader.cancel()
    await asyncio.wait([reader])
    log.add("bank responds")
    await stream(clerk, "<m1 mail>", turn_id="m1")
    assert sum(line.startswith("prompt ") for line in log.lines()) == 2  # the model has asked for the call only once


async def test_send_with_the_id_of_a_failed_job_leaves_that_to_be_retried(clerk, log):
    await fail_as_job(clerk, log, turn_id="m1")
    log.add("repaired")
    with pytest.raises(JobError, match="retry it"):
        await stream(clerk, "<m1 mail fail>", turn_id="m1")
    assert await clerk.turn("m1").retry()
    assert ((await within(clerk.turn("m1").result())).text, mails(log)) == ("Answer-m1", 1)
