"""The tools of hosted AgentChat agents: steps, questions, and MCP servers."""

import asyncio
import json
import sys

import psutil
import pytest
from autogen_agentchat.agents import AssistantAgent
from autogen_core import FunctionCall
from autogen_core.tools import FunctionTool, StaticWorkbench

from tests.integration.agentchat.test_snapshots import Witness
from tests.integration.agentchat.test_turns import Trap, as_tool, assistant, in_function, team
from tests.support.clusters import eventually, within
from tests.support.processes import ROOT
from zmqagents import Retry
from zmqagents.agentchat import RemoteAgent, ask
from zmqagents.conversations import Conversation, TextDelta, ToolCall, ToolResult, host

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("wrap", [as_tool, in_function], ids=["AgentTool", "function"])
async def test_replayed_tool_restores_its_inner_agent(there, wrap):
    trap, asked = Trap(), []

    async def note(task):
        asked.append(task)

    await host(there, lambda: assistant(tool=wrap(assistant("expert", before=note)), before=trap.step))
    ann = Conversation(there, "desk", "ann")
    turn = await ann.submit("fail", retry=Retry(backoff_s=0.01))
    await within(turn.result())

    assert (await ann.send("two")).text == "fail two"
    assert asked == ["fail", "two"]
    assert [part.message async for part in turn.parts()][-2:] == [
        ToolResult("1", "expert" if wrap is as_tool else "consult", "fail"),
        TextDelta("fail"),
    ]


@pytest.mark.parametrize("build", [lambda agent: agent, team], ids=["agent", "team"])
async def test_tool_asks_and_continues_after_a_restart(cluster, there, here, store, build):
    paid = []

    async def refund(task: str) -> str:
        if await ask("Refund it?", kind="approval", tool="refund", arguments={"order": task}):
            paid.append(task)
        return ""

    await host(there, lambda: build(assistant("clerk", refund)), name="desk")
    await here.wait_for_agents("desk")
    ann = Conversation(here, "desk", "ann")
    turn = await ann.submit("7")
    [request] = (await within(turn.result())).requests
    assert [part.message async for part in turn.parts()] == [ToolCall("1", "refund", {"task": "7"})]
    await within(there.close())
    await host(await cluster.host(state=store), lambda: build(assistant("clerk", refund)), name="desk")

    assert (request.kind, request.arguments, paid) == ("approval", {"order": "7"}, [])
    turn = await ann.answer({request.id: True})
    assert (await within(turn.result())).text == "7"
    assert [part.message async for part in turn.parts()][:2] == [ToolResult("1", "refund", ""), TextDelta("7")]
    assert paid == ["7"]
    assert (await RemoteAgent(here, "desk").run(task="8")).messages[-1].content == "Refund it?"


@pytest.fixture
def workbench(tmp_path):
    """Creates workbenches. Their servers start once ``tmp_path / "go"`` exists."""
    mcp = pytest.importorskip("autogen_ext.tools.mcp")
    arguments = [str(ROOT / "tests/support/mcp_server.py"), str(tmp_path)]
    return lambda: mcp.McpWorkbench(
        mcp.StdioServerParams(command=sys.executable, args=arguments, read_timeout_seconds=99)
    )


def servers(folder):
    return [pid for file in folder.glob("*.pid") if psutil.pid_exists(pid := int(file.stem))]


async def test_cancellation_stops_all_tools_and_spares_a_shared_workbench(there, workbench, tmp_path):
    def call_both(request):
        return [FunctionCall(name, json.dumps({"task": request[-1]}), name) for name in ("search", "step")]

    trap, shared = Trap(), workbench()
    workbenches = [shared, StaticWorkbench([FunctionTool(trap.step, "")])]
    await host(there, lambda: AssistantAgent("desk", Witness([], call_both), workbench=workbenches))
    ann = Conversation(there, "desk", "ann")
    try:
        turn = await ann.submit("while the server starts")
        await eventually(lambda: servers(tmp_path))
        assert await turn.cancel()
        (tmp_path / "go").touch()
        turn = await ann.submit("wait")
        await eventually(lambda: trap.waiting and (tmp_path / "searching").exists())
        assert await turn.cancel()

        await eventually(lambda: not trap.waiting)
        assert (await within(Conversation(there, "desk", "bob").send("hi"))).text.strip() == "found"
    finally:
        (tmp_path / "go").touch()
        await asyncio.wait_for(shared.stop(), 30)


async def test_workbench_of_a_factory_is_stopped_with_its_conversation(there, workbench, tmp_path):
    (tmp_path / "go").touch()
    await host(there, lambda: team(AssistantAgent("clerk", Witness([]), workbench=workbench())))
    ann = Conversation(there, "desk", "ann")
    await within(ann.send("hi"))
    assert servers(tmp_path)
    await ann.delete()

    await eventually(lambda: not servers(tmp_path))
