"""AutoGen Core's model clients, tools and workbenches in recorded functions."""

import asyncio
import json
import subprocess
import sys
from functools import partial
from pathlib import Path

import PIL.Image
import pytest
from autogen_core import AgentId, CancellationToken, Image
from autogen_core.models import (
    AssistantMessage,
    FunctionExecutionResult,
    FunctionExecutionResultMessage,
)
from autogen_core.tool_agent import ToolAgent, tool_agent_caller_loop
from autogen_core.tools import FunctionTool, ImageResultContent, StaticStreamWorkbench, StaticWorkbench, ToolResult
from autogen_ext.models.cache import ChatCompletionCache

from tests.differential.probe import Probe
from tests.differential.test_agentchat import Model, Verdict, said, text_of, tool
from tests.integration.conversations.functions.clerks import outcome_of, submitted
from tests.integration.conversations.functions.replays import SlowTool, names_of, outage, replayed, soaks
from tests.support import mcp_server
from tests.support.timeouts import DEADLINE_S
from zmqagents.conversations import current_turn, recorded

pytestmark = pytest.mark.integration


@pytest.fixture
async def probe():
    return Probe()


def by_run_json(*tools):
    async def call(name, arguments):
        found = next(one for one in tools if one.name == name)
        try:
            return found.return_value_as_string(await found.run_json(arguments, CancellationToken()))
        except ValueError as error:
            return str(error)

    return call


def by_workbench(*tools):
    async def call(name, arguments):
        return (await StaticWorkbench(list(tools)).call_tool(name, arguments=arguments)).to_text()

    return call


def by_stream(*tools):
    async def call(name, arguments):
        return [one async for one in StaticStreamWorkbench(list(tools)).call_tool_stream(name, arguments)][-1].to_text()

    return call


callers = pytest.mark.parametrize("caller_of", [by_run_json, by_workbench, *soaks(by_stream)])


async def tool_loop(client, call_tool):
    messages = said("Tea")
    while not isinstance(calls := (await client.create(messages)).content, str):
        texts = await asyncio.gather(*(call_tool(call.name, json.loads(call.arguments)) for call in calls))
        results = [
            FunctionExecutionResult(content=text, name=call.name, call_id=call.id)
            for call, text in zip(calls, texts, strict=True)
        ]
        messages += [AssistantMessage(content=calls, source="shop"), FunctionExecutionResultMessage(content=results)]
    return calls


@callers
async def test_tool_loop_repeats_no_call_in_a_replay(runtime, probe, caller_of):
    def judge() -> Verdict:
        probe.tool_sync("judge")
        return Verdict(is_approved=True)

    def order():
        client = Model(probe, {"pay": {"item": "a"}, "judge": {}, "card": {}}, {"pay": {"item": "a"}}, " ".join)
        tools = tool(probe, "pay"), FunctionTool(judge, "Judges"), tool(probe, "card", ValueError("declined"))
        return tool_loop(client, caller_of(*tools))

    plain = await order()
    assert await replayed(runtime, lambda: recorded("order", order)) == (plain, [])
    assert sorted(probe.calls[:7]) == sorted(probe.calls[7:])


@callers
async def test_retry_asks_only_the_model_that_has_failed(runtime, probe, caller_of):
    client = Model(probe, {"pay": {}}, outage("Paid"))
    job = await submitted(runtime, lambda: recorded("order", tool_loop, client, caller_of(tool(probe, "pay"))))
    assert (await outcome_of(job), names_of(probe)) == (("Paid", []), ["model", "pay", "model", "model"])


async def test_calls_of_a_tool_agent_are_steps(runtime, probe):
    tools = [tool(probe, "pay"), tool(probe, "card", ValueError("declined"))]
    await ToolAgent.register(runtime, "tools", lambda: ToolAgent("Pays", tools))

    def order(last_reply):
        client = Model(probe, {"card": {}, "unknown": {}}, {"pay": {}}, last_reply)
        return partial(tool_agent_caller_loop, runtime, AgentId("tools", "ann"), client, said("Tea"), [])

    job = await submitted(runtime, partial(recorded, "order", order(outage("Paid"))))
    assert (await outcome_of(job))[1] == []
    assert names_of(probe) == ["model", "card", "model", "pay", "model", "model"]
    messages, warnings = await replayed(runtime, partial(recorded, "order", order("Paid")))
    assert ([result.is_error for result in messages[1].content], warnings) == ([True, True], [])
    assert names_of(probe)[6:] == ["model", "card", "model", "pay", "model"]


@callers
async def test_synchronous_tool_has_one_idempotency_key_in_all_attempts(runtime, probe, caller_of):
    keys = []

    def pay() -> str:
        keys.append(current_turn().idempotency_key)
        return "paid"

    async def order():
        await caller_of(FunctionTool(pay, "Pays"))("pay", {})
        keys.append(current_turn().idempotency_key)

    assert await replayed(runtime, lambda: recorded("order", order)) == (None, [])
    assert keys == [keys[0]] * 3


@callers
async def test_tool_that_has_timed_out_times_out_in_the_replay(runtime, caller_of):
    slow = SlowTool()

    async def dig():
        try:
            return await slow.timing_out(caller_of(FunctionTool(slow.dig, "Digs"))("dig", {}))
        except TimeoutError:
            slow.release.set()
            return "too late"

    assert await replayed(runtime, lambda: recorded("dig", dig)) == ("too late", [])


async def test_image_in_the_result_of_a_workbench_is_replayed(runtime, probe):
    class Camera(StaticWorkbench):
        async def call_tool(self, name, arguments=None, cancellation_token=None, call_id=None):
            await probe.tool(name)
            return ToolResult(
                name=name, result=[ImageResultContent(content=Image(PIL.Image.new("RGB", (8, 6), "red")))]
            )

    async def look():
        return text_of((await recorded("look", Camera([]).call_tool, "shoot")).result[0].content)

    assert await replayed(runtime, look) == ("<image (8, 6) (255, 0, 0)>", [])
    assert names_of(probe) == ["shoot"]


@pytest.mark.soak
async def test_calls_of_an_mcp_server_are_steps(runtime, tmp_path):
    mcp = pytest.importorskip("autogen_ext.tools.mcp")
    (tmp_path / "go").touch()
    server = mcp.StdioServerParams(
        command=sys.executable, args=[mcp_server.__file__, str(tmp_path)], read_timeout_seconds=DEADLINE_S
    )
    (adapter,), tasks = await mcp.mcp_server_tools(server), ["tea", "wait"]  # the second would never end

    async def search():
        async with mcp.McpWorkbench(server) as workbench:
            arguments = {"task": tasks.pop(0)}
            await workbench.list_tools()
            result = await workbench.call_tool("search", arguments)
        return result.to_text(), await adapter.run_json(arguments, CancellationToken())

    (text, contents), warnings = await replayed(runtime, lambda: recorded("search", search))
    assert (text, contents[0].text, warnings) == ("found", "found", [])


@pytest.mark.parametrize("wrap", [lambda client: client, ChatCompletionCache], ids=["plain", "cached"])
async def test_stream_is_replayed(runtime, probe, wrap):
    async def write():
        *chunks, result = [chunk async for chunk in wrap(Model(probe, "A short poem")).create_stream(said("Write"))]
        return "".join(chunks), result.content, result.usage

    (text, content, _), warnings = await replayed(runtime, lambda: recorded("write", write))
    assert (text, content, warnings, len(probe.calls)) == ("A short poem ", "A short poem", [], 1)


async def test_answers_of_a_cache_are_replayed_as_they_were(runtime, probe):
    cache = ChatCompletionCache(Model(probe))

    async def write():
        return [(await cache.create(said("Write"))).cached for _ in range(2)]

    assert await replayed(runtime, lambda: recorded("write", write)) == ([False, True], [])


CLIENT = """
from autogen_core import Component
from pydantic import BaseModel
from tests.integration.conversations.functions.clerks import Clerk

calls = []

class Config(BaseModel):
    pass

class Late(Clerk, Component[Config]):
    component_config_schema, component_type = Config, "model"

    async def create(self, messages, **options):
        calls.append(messages)
        return await super().create(messages, **options)

    @classmethod
    def _from_config(cls, config):
        return cls()
"""

PROGRAM = """
import asyncio, sys
sys.modules["autogen_agentchat"] = None
from autogen_core.models import ChatCompletionClient, UserMessage
from tests.support.clusters import new_cluster
from tests.integration.conversations.functions.clerks import Clerk
from tests.integration.conversations.functions.replays import replayed
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents.conversations import recorded

async def mail():
    clerk = ChatCompletionClient.load_component({"provider": "late_client.Late", "config": {}})
    clerks.append(clerk)
    return await clerk.run("mail")

async def main():
    async with new_cluster() as cluster:
        runtime = await cluster.host(state=MemoryRecordStore(RecordData()))
        first, prompt = Clerk(), [UserMessage(content="hello", source="user")]
        assert (await replayed(runtime, lambda: recorded("greet", first.create, prompt)))[1] == []
        assert await replayed(runtime, lambda: recorded("mail", mail)) == ("mail 2", [])
    assert [clerk.calls for clerk in clerks] == [{"model mail": 2, "mail mail": 1}, {}]
    assert len(sys.modules["late_client"].calls) == 2

clerks = []
sys.path.append(sys.argv[1])
asyncio.run(main())
"""


@pytest.mark.slow
def test_first_call_and_a_client_that_is_imported_later_are_recorded_without_agentchat(tmp_path):
    (tmp_path / "late_client.py").write_text(CLIENT)
    command, root = [sys.executable, "-c", PROGRAM, str(tmp_path)], Path(__file__).parents[4]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False, cwd=root)
    assert done.returncode == 0, done.stderr
