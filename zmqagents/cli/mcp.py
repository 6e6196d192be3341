"""``zmqagents mcp``: the cluster's agents as tools of the Model Context Protocol, by standard input and output.

Each message that an agent answers is a tool. Its arguments are the message's fields, as its host describes them, and
``agent_key``.
"""

from __future__ import annotations

import asyncio
import importlib.util
import json
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

import typer

from zmqagents._tasks import raise_if_interrupted
from zmqagents._version import __version__
from zmqagents.admin.raw import DEFAULT, describe_answer, json_message, parse_agent
from zmqagents.cli.output import print_note
from zmqagents.cli.peers import settled_peers
from zmqagents.cli.session import FAILED
from zmqagents.cli.target import Target
from zmqagents.protocol.wire.frames import Operation
from zmqagents.runtime.peer_info import PeerInfo
from zmqagents.runtime.runtime import ZmqAgentRuntime

if TYPE_CHECKING:
    from mcp import types
    from mcp.server import Server

KEY = "agent_key"
DESCRIBED_S = 10.0  # a host that takes longer is busy or stuck; the other agents are listed without it
MAX_NAME_CHARS = 64  # what all clients accept
_KEY_SCHEMA = {"type": "string", "description": "Which agent of this type. Each key is an agent of its own."}


async def serve(target: Target, agents: Sequence[str], *, timeout_s: float, wait_s: float) -> None:
    """Serve until the standard input ends. Raises typer.Exit if that fails."""
    if importlib.util.find_spec("mcp") is None:
        print_note("this command needs the SDK of the Model Context Protocol: pip install 'zmqagents[mcp]'")
        raise typer.Exit(FAILED)

    from mcp.server.stdio import stdio_server  # noqa: PLC0415 - the extra may be missing

    async with Visitor(**target.guest_settings()) as runtime, stdio_server() as (incoming, outgoing):
        server = Tools(runtime, agents, timeout_s=timeout_s, wait_s=wait_s).server()
        await server.run(incoming, outgoing, server.create_initialization_options())


class Visitor(ZmqAgentRuntime):
    """A runtime that knows no message class, and asks for their schemas instead."""

    async def message_schemas(self, agent: str) -> dict[str, dict[str, Any]]:
        """The JSON Schemas of the messages that ``type/key`` answers, by type name."""
        return cast("dict[str, dict[str, Any]]", await self._operate(parse_agent(agent), Operation.MESSAGES) or {})


@dataclass(frozen=True)
class Tool:
    """One message that the agents of one type answer."""

    name: str
    agent: str
    """``type/key`` of the agent that is asked unless the caller gives a key."""
    type_name: str
    description: str
    schema: dict[str, Any]
    is_object: bool
    """Whether the arguments are the message's fields, and not the message itself, under the name ``message``."""
    has_key: bool
    """Whether the agent's key is an argument, as the message has no field of that name."""

    @classmethod
    def of(cls, agent: str, type_name: str, description: str, schema: dict[str, Any]) -> Tool:
        """The tool for a message with this schema."""
        agent_type, _, key = agent.partition("/")
        is_object = "properties" in schema
        arguments = dict(schema)
        if not is_object:
            message = {name: value for name, value in schema.items() if name != "$defs"}
            arguments = {"properties": {"message": message}, "required": ["message"], "$defs": schema.get("$defs", {})}
        own = arguments["properties"]
        return cls(
            name=re.sub(r"[^A-Za-z0-9_-]", "_", f"{agent_type}-{type_name}")[:MAX_NAME_CHARS],
            agent=agent,
            type_name=type_name,
            description="\n".join(filter(None, (description, schema.get("description")))),
            schema={**arguments, "type": "object", "properties": {KEY: {**_KEY_SCHEMA, "default": key}, **own}},
            is_object=is_object,
            has_key=KEY not in own,
        )

    def call(self, arguments: dict[str, Any]) -> tuple[str, Any]:
        """The agent and the message that these arguments mean."""
        agent_type, _, key = self.agent.partition("/")
        given = dict(arguments)
        if self.has_key:
            key = given.pop(KEY, key)
        return f"{agent_type}/{key}", given if self.is_object else given.get("message")


class Tools:
    """The tools of a cluster, which are looked up anew whenever a client lists them."""

    def __init__(self, runtime: Visitor, agents: Sequence[str], *, timeout_s: float, wait_s: float) -> None:
        self._runtime = runtime
        self._only = set(agents)
        self._timeout_s = timeout_s
        self._wait_s = wait_s
        self._tools: dict[str, Tool] = {}

    def server(self) -> Server[Any]:
        """What answers a client."""
        from mcp import types  # noqa: PLC0415 - the extra may be missing
        from mcp.server import Server  # noqa: PLC0415

        async def on_list(_: Any, __: Any) -> types.ListToolsResult:
            tools = await self.look()
            return types.ListToolsResult(
                tools=[types.Tool(name=t.name, description=t.description, input_schema=t.schema) for t in tools]
            )

        async def on_call(_: Any, asked: types.CallToolRequestParams) -> types.CallToolResult:
            if asked.name not in self._tools:
                await self.look()
            return await self._call(asked.name, asked.arguments or {})

        return Server("zmqagents", version=__version__, on_list_tools=on_list, on_call_tool=on_call)

    async def look(self) -> Iterable[Tool]:
        """Ask the cluster which tools there are."""
        agents = _agents(await settled_peers(self._runtime, self._wait_s))
        for missing in sorted(self._only - agents.keys()):
            print_note(f"nobody hosts agent type {missing!r}; the cluster hosts {', '.join(agents) or 'no agents'}")
        if not agents and not self._only:
            print_note("nobody hosts an agent in this cluster; `zmqagents doctor` looks for reasons")
        asked = [agent for name, agent in agents.items() if not self._only or name in self._only]
        found = await asyncio.gather(*map(self._tools_of, asked))
        self._tools = {}
        for tool in (one for some in found for one in some):
            if tool.name in self._tools:
                print_note(f"{tool.agent} and {self._tools[tool.name].agent} would both be {tool.name!r}: rename one")
            else:
                self._tools[tool.name] = tool
        return self._tools.values()

    async def _tools_of(self, agent: str) -> list[Tool]:
        """The agent's tools; none, with the reason on the standard error, if it can't be asked."""
        try:
            schemas = await asyncio.wait_for(self._runtime.message_schemas(agent), DESCRIBED_S)
            described = await asyncio.wait_for(self._runtime.agent_metadata(parse_agent(agent)), DESCRIBED_S)
        except BaseException as error:  # noqa: BLE001 - creating the agent may raise anything
            raise_if_interrupted(error)
            print_note(f"{agent} is left out, as its host doesn't describe it: {type(error).__name__}: {error}")
            return []
        return [Tool.of(agent, name, described["description"], schema) for name, schema in sorted(schemas.items())]

    async def _call(self, name: str, arguments: dict[str, Any]) -> types.CallToolResult:
        from mcp import types  # noqa: PLC0415 - the extra may be missing

        def result(text: str, *, structured: Any = None, is_error: bool = False) -> types.CallToolResult:
            content = types.TextContent(type="text", text=text)
            return types.CallToolResult(content=[content], structured_content=structured, is_error=is_error)

        tool = self._tools.get(name)
        if tool is None:
            return result(f"no agent offers {name!r} now; there are {', '.join(self._tools) or 'none'}", is_error=True)
        agent, message = tool.call(arguments)
        try:
            sent = json_message(tool.type_name, json.dumps(message))
            answer = await self._runtime.send_message(sent, parse_agent(agent), timeout_s=self._timeout_s)
        except BaseException as error:  # noqa: BLE001 - a handler may raise anything, and the model has to know
            raise_if_interrupted(error)
            return result(f"{type(error).__name__}: {error}", is_error=True)
        shown = describe_answer(answer)
        if "reply" not in shown:
            return result(f"the answer is a {shown['type']} as {shown['content_type']}, in base64: {shown['base64']}")
        reply = shown["reply"]
        text = reply if isinstance(reply, str) else json.dumps(reply, ensure_ascii=False)
        return result(text, structured=reply if isinstance(reply, dict) else None)


def _agents(peers: Iterable[PeerInfo]) -> dict[str, str]:
    """An agent to ask for each hosted type: the default one, or the first of those that are pinned."""
    pinned = sorted((agent for peer in peers for agent in peer.pinned), reverse=True)
    agents = {agent.partition("/")[0]: agent for agent in pinned}
    agents.update({one.type: f"{one.type}/{DEFAULT}" for peer in peers for one in peer.hosted})
    return dict(sorted(agents.items()))
