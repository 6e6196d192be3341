"""``zmqagents mcp``, tested with the official SDK's client."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import subprocess
import sys
from dataclasses import dataclass

import PIL.Image
import pytest
from autogen_core import AgentId, Image, MessageContext, RoutedAgent, event, rpc
from autogen_core.models import UserMessage
from autogen_ext.tools.mcp import McpWorkbench, StdioServerParams
from mcp import ClientSession, McpError, StdioServerParameters, stdio_client, types

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.support.agents import Counter, Patient
from tests.support.cache import mcp_2
from tests.support.clusters import Cluster, endpoint_of, eventually, instance_of, within
from tests.support.messages import Number, Text
from zmqagents import conversations
from zmqagents.http import user_key

pytestmark = pytest.mark.integration


class Translator(RoutedAgent):
    def __init__(self) -> None:
        super().__init__("Speaks French.")

    @rpc
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        """Translates a text."""
        if not message.content:
            raise ValueError("there is nothing to translate")
        return Text({"cheese": "fromage"}[message.content])

    @rpc
    async def on_plain_text(self, message: str, ctx: MessageContext) -> str:
        """Says which agent it is."""
        return f"{message} {self.id.key}"

    @event
    async def on_number(self, message: Number, ctx: MessageContext) -> None:
        """Nobody can call this one."""


PICTURE = Image(PIL.Image.new("RGB", (2, 2)))


@dataclass
class Paint:
    form: str = "text"
    caption: str | None = "untitled"


@dataclass
class Painting:
    png: bytes


class Painter(RoutedAgent):
    def __init__(self):
        super().__init__("Paints.")

    @rpc
    async def on_paint(self, message: Paint, ctx: MessageContext) -> str | bytes | Painting | UserMessage:
        png = base64.b64decode(PICTURE.to_base64())
        return {
            "text": f"{message.caption} by {self.id.key}",
            "bytes": png,
            "field": Painting(png),
            "message": UserMessage(content=["look", PICTURE], source="painter"),
        }[message.form]


@pytest.fixture(params=["sdk_1", pytest.param("sdk_2", marks=pytest.mark.soak)])
def env(request):
    """The server's environment. The SDK's default would drop the variables that measure coverage."""
    return dict(os.environ) if request.param == "sdk_1" else {**os.environ, "PYTHONPATH": str(mcp_2())}


def arguments_for(runtime):
    place = ["--cluster", runtime.config.cluster, "--seed", endpoint_of(runtime), "--discovery", "none"]
    return ["-m", "zmqagents.cli", "mcp", *place]


@contextlib.asynccontextmanager
async def client_of(runtime, *options, env=None, **session):
    env = env or {"XDG_STATE_HOME": os.environ["XDG_STATE_HOME"]}  # which the SDK's default environment lacks
    command = StdioServerParameters(command=sys.executable, args=[*arguments_for(runtime), *options], env=env)
    async with stdio_client(command, sys.__stderr__) as streams, ClientSession(*streams, **session) as client:
        assert (await within(client.initialize())).capabilities.tools.listChanged
        yield client


def text_of(result: types.CallToolResult) -> str:
    (content,) = result.content
    assert isinstance(content, types.TextContent)
    return content.text


async def test_tools_are_the_messages_that_agents_handle(cluster: Cluster) -> None:
    host = await cluster.host(Translator, Counter)
    async with client_of(host) as client:
        tools = {tool.name: tool for tool in (await client.list_tools()).tools}
    assert list(tools) == ["counter-Number", "translator-Text", "translator-str"]
    assert tools["translator-Text"].description == "Speaks French.\nTranslates a text."
    schema = tools["translator-Text"].inputSchema
    assert schema["required"] == ["content"]
    assert schema["properties"]["content"]["type"] == "string"
    assert schema["properties"]["agent_key"]["default"] == "default"


async def test_tool_calls_the_agent_and_gives_its_response(cluster: Cluster) -> None:
    host = await cluster.host(Translator, Counter)
    async with client_of(host) as client:
        translated = await client.call_tool("translator-Text", {"content": "cheese"})
        assert (text_of(translated), translated.structuredContent) == (
            '{"content": "fromage"}',
            {"content": "fromage"},
        )
        assert text_of(await client.call_tool("translator-str", {"message": "I am", "agent_key": "Zoé"})) == "I am Zoé"
        await client.call_tool("counter-Number", {"value": 3})
        assert instance_of(host, "counter/default").total == 3


async def test_failed_call_is_a_tool_error_and_an_unknown_tool_a_protocol_error(cluster, env):
    async with client_of(await cluster.host(Translator), env=env) as client:
        failed = await client.call_tool("translator-Text", {"content": ""})
        invalid = await client.call_tool("translator-Text", {"content": None})
        with pytest.raises(McpError, match="available: translator-Text, translator-str") as unknown:
            await client.call_tool("nobody-Text", {})
    assert (failed.isError, text_of(failed)) == (True, "ValueError: there is nothing to translate")
    assert invalid.isError
    assert "'content' is a required property" in text_of(invalid)
    assert unknown.value.error.code == types.INVALID_PARAMS


async def test_only_the_named_agents_are_offered(cluster: Cluster) -> None:
    host = await cluster.host(Translator, Counter)
    async with client_of(host, "--agent", "counter") as client:
        assert [tool.name for tool in (await client.list_tools()).tools] == ["counter-Number"]
        with pytest.raises(McpError, match="unknown tool"):
            await client.call_tool("translator-Text", {"content": "cheese"})


async def test_autogen_workbench_sends_nulls_and_receives_images(cluster, env):
    host = await cluster.host(Painter)
    server = StdioServerParams(command=sys.executable, args=arguments_for(host), env=env, read_timeout_seconds=60)
    async with McpWorkbench(server) as workbench:
        nulls = await workbench.call_tool("painter-Paint", {"agent_key": None, "form": None, "caption": None})
        assert nulls.to_text() == "None by default"
        for form in ("bytes", "field", "message"):
            *texts, image = (await workbench.call_tool("painter-Paint", {"form": form})).result
            assert image.content.to_base64() == PICTURE.to_base64()
            assert all("[image 1]" in text.content for text in texts)


async def test_client_is_notified_of_changes_and_names_stay_distinct(cluster, env):
    async def names_after_notification():
        assert (await within(notifications.get())).root.method == "notifications/tools/list_changed"
        return [tool.name for tool in (await client.list_tools()).tools]

    notifications = asyncio.Queue()
    first, second = await cluster.host(), await cluster.host()
    await Counter.register(second, "c" * 64 + "2", Counter)
    async with client_of(second, env=env, message_handler=notifications.put) as client:
        [original] = (await client.list_tools()).tools
        await Counter.register(first, "c" * 64 + "1", Counter)
        added, unchanged = await names_after_notification()
        assert added != unchanged == original.name
        assert len(added) == 64
        await within(second.stop())
        assert await names_after_notification() == [added]


SUBSCRIBER = """
import asyncio, sys
from mcp import Client, StdioServerParameters
from os import environ

async def main():
    server = StdioServerParameters(command=sys.executable, args=sys.argv[1:], env=dict(environ))
    async with Client(server) as client, client.listen(tools_list_changed=True) as changes:
        print(len((await client.list_tools()).tools), flush=True)
        await anext(aiter(changes))
        print((await client.call_tool("painter-Paint")).content[0].text)

asyncio.run(main())
"""


@contextlib.asynccontextmanager
async def python(*arguments, env):
    pipe = subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdin=pipe, stdout=pipe, env=env)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


@pytest.mark.soak
@pytest.mark.parametrize("env", ["sdk_2"], indirect=True)
async def test_client_of_revision_2026_is_notified_through_its_subscription(cluster, env):
    host = await cluster.host()
    async with python("-c", SUBSCRIBER, *arguments_for(host), env=env) as client:
        assert await within(client.stdout.readline()) == b"0\n"
        await Painter.register(host, "painter", Painter)
        assert await within(client.stdout.read()) == b"untitled by default\n"


@pytest.mark.parametrize(("ending", "status"), [("cancel", 0), ("close", 0), ("terminate", 143)])
async def test_call_is_cancelled_and_server_leaves_the_cluster_however_the_client_ends(cluster, env, ending, status):
    def send(method, params, **fields):
        line = json.dumps({"jsonrpc": "2.0", "method": method, "params": params, **fields})
        server.stdin.write(f"{line}\n".encode())

    host = await cluster.host(Patient)
    patient = instance_of(host, str(await host.get("patient", lazy=False)))
    async with python(*arguments_for(host), env=env) as server:
        client = {"name": "test", "version": "1"}
        send("initialize", {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client}, id=1)
        await within(server.stdout.readline())
        send("notifications/initialized", {})
        send("tools/call", {"name": "patient-Text", "arguments": {"content": ""}}, id=2)
        await within(patient.begun.wait())
        if ending == "cancel":
            send("notifications/cancelled", {"requestId": 2})
            await within(patient.token_cancelled.wait())
        if ending == "terminate":
            server.terminate()
        else:
            server.stdin.close()
        assert await within(server.wait()) == status
    await within(patient.token_cancelled.wait())
    await eventually(lambda: not host.peers())


async def test_each_client_has_its_own_conversation_unless_it_names_one(cluster, env):
    async def identify():
        return conversations.current_turn().conversation

    async def key_of(client, **arguments):
        return text_of(await client.call_tool("clerk-str", {"message": "Hello", **arguments}))

    runtime = await cluster.host(Translator)
    await conversations.host(
        runtime, PlainAgent(lambda turn: turn.step("tool", identify)), name="clerk", adapter=PlainAdapter
    )
    async with client_of(runtime, env=env) as ann, client_of(runtime, env=env) as bob:
        own = await key_of(ann)
        assert len({own, await key_of(bob), "default"}) == 3
        assert [await key_of(ann, agent_key=key) for key in (None, "", "default")] == [own, own, "default"]
        assert await key_of(bob, agent_key=own) == own
        assert text_of(await ann.call_tool("translator-str", {"message": "I am"})) == "I am default"
        tools = (await ann.list_tools()).tools
        assert tools == (await bob.list_tools()).tools
    assert "default" not in tools[0].inputSchema["properties"]["agent_key"]


async def test_client_reaches_no_users_key(cluster):
    runtime, key = await cluster.host(Translator), user_key("ann", "c1")
    await conversations.host(runtime, PlainAgent(), name="clerk", adapter=PlainAdapter)
    await Painter().register_instance(runtime, AgentId("painter", key))
    async with client_of(runtime) as client:
        names = [tool.name for tool in (await client.list_tools()).tools]
        assert names == ["clerk-str", "translator-Text", "translator-str"]
        for name in ("clerk-str", "translator-str"):
            refused = await client.call_tool(name, {"message": "Hello", "agent_key": key})
            assert (refused.isError, "MCP has no login" in text_of(refused)) == (True, True)
