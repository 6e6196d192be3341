"""The tools of a cluster, which change as its hosts come and go."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Sequence
from time import monotonic
from typing import Any
from uuid import uuid4

from zmqagents._tasks import raise_if_interrupted
from zmqagents._text import printable
from zmqagents.admin.raw import DEFAULT, json_message, parse_agent
from zmqagents.cli.mcp.results import error_result, result_of
from zmqagents.cli.mcp.tools import Tool, tool_name
from zmqagents.cli.output import print_note
from zmqagents.cli.peers import settled_peers
from zmqagents.runtime.api.client import ZmqAgentRuntime
from zmqagents.runtime.api.monitoring import PeerInfo
from zmqagents.runtime.api.users import is_user_key

DESCRIBE_TIMEOUT_S = 10.0  # a host that takes longer is busy or stuck; the other agents are listed without it
POLL_S = 0.5  # of the local membership table, which costs the cluster nothing
RETRY_S = 60.0  # for an agent that could not be described; each attempt may log an error at its host


class UnknownToolError(LookupError):
    """No agent offers the tool. To MCP this is a protocol error, not a failed tool call."""


class ToolCatalog:
    """Lists and calls tools for one client. Results are in the protocol's JSON form."""

    def __init__(self, runtime: ZmqAgentRuntime, agents: Sequence[str], *, timeout_s: float, wait_s: float) -> None:
        self._runtime = runtime
        self._only = set(agents)
        self._timeout_s = timeout_s
        self._wait_s = wait_s
        self._conversation = f"mcp-{uuid4().hex}"
        """The key of the client's own conversation with each hosted agent."""
        self._tools: dict[str, Tool] = {}
        self._names: dict[tuple[str, str], str] = {}
        """The tools' names by agent type and message.

        Never reassigned: a client's stale list must not lead it to another agent.
        """
        self._announced: dict[str, Tool] | None = None
        """What the client has last listed, or was notified of."""
        self._hosts: set[tuple[str, str]] = set()
        self._retry_at_s: float | None = None
        self._refreshing = asyncio.Lock()

    async def list_tools(self) -> dict[str, Any]:
        """Return the result of ``tools/list``."""
        await self._refresh()
        self._announced = self._tools
        tools = self._tools.values()
        return {"tools": [{"name": t.name, "description": t.description, "inputSchema": t.schema} for t in tools]}

    async def call_tool(self, name: str, arguments: dict[str, Any] | None) -> dict[str, Any]:
        """Return the result of ``tools/call``. Raises UnknownToolError."""
        if name not in self._tools:
            await self._refresh()
        tool = self._tools.get(name)
        if tool is None:
            raise UnknownToolError(f"unknown tool {name!r}; available: {', '.join(self._tools) or 'none'}")
        try:
            agent, message = tool.call(arguments or {}, self._conversation)
            sent = json_message(tool.type_name, json.dumps(message))
            return result_of(await self._runtime.send_message(sent, parse_agent(agent), timeout_s=self._timeout_s))
        except BaseException as error:  # noqa: BLE001 - a handler may raise anything, and the model has to know
            raise_if_interrupted(error)
            return error_result(error)

    async def watch(self, notify: Callable[[], Awaitable[None]]) -> None:
        """Call ``notify`` whenever the list that the client has is out of date."""
        while True:
            await asyncio.sleep(POLL_S)
            if self._announced is None:
                continue
            is_retry_due = self._retry_at_s is not None and monotonic() >= self._retry_at_s
            if is_retry_due or self._hosts != self._hosts_among(self._runtime.peers()):
                await self._refresh()
            if self._tools != self._announced:
                self._announced = self._tools
                await notify()

    def _hosts_among(self, peers: Iterable[PeerInfo]) -> set[tuple[str, str]]:
        """Return the pairs of node id and exposed type. A new host of a known type may run new code."""
        return {(peer.node_id, name) for peer in peers for name in _agents([peer]) if self._exposes(name)}

    def _exposes(self, agent_type: str) -> bool:
        return not self._only or agent_type in self._only

    async def _refresh(self) -> None:
        async with self._refreshing:
            peers = await settled_peers(self._runtime, self._wait_s)
            agents = _agents(peers)
            for missing in sorted(self._only - agents.keys()):
                print_note(printable(f"no process hosts {missing!r}; hosted types: {', '.join(agents) or 'none'}"))
            if not agents and not self._only:
                print_note("no agents found in this cluster; run `zmqagents doctor` to find out why")
            exposed = [agent for name, agent in agents.items() if self._exposes(name)]
            described = await asyncio.gather(*map(self._describe, exposed))
            tools: list[Tool] = []
            for agent, found in zip(exposed, described, strict=True):
                if found is None:  # a busy host keeps the tools that it had
                    tools += [tool for tool in self._tools.values() if tool.agent == agent]
                else:
                    text, schemas = found
                    tools += [
                        Tool.of(self._name(agent, type_name), agent, type_name, text, schemas[type_name])
                        for type_name in sorted(schemas)
                    ]
            self._tools = {tool.name: tool for tool in tools}
            self._hosts = self._hosts_among(peers)
            self._retry_at_s = monotonic() + RETRY_S if None in described else None

    def _name(self, agent: str, type_name: str) -> str:
        key = agent.partition("/")[0], type_name
        if key not in self._names:
            self._names[key] = tool_name(*key, self._names.values())
        return self._names[key]

    async def _describe(self, agent: str) -> tuple[str, dict[str, dict[str, Any]]] | None:
        """Return an agent's description and schemas. On failure, print the reason and return None."""
        try:
            identity = parse_agent(agent)
            metadata = await asyncio.wait_for(self._runtime.agent_metadata(identity), DESCRIBE_TIMEOUT_S)
            schemas = await asyncio.wait_for(self._runtime.message_schemas(identity.type), DESCRIBE_TIMEOUT_S)
        except BaseException as error:  # noqa: BLE001 - creating the agent may raise anything
            raise_if_interrupted(error)
            print_note(printable(f"could not list the tools of {agent}: {type(error).__name__}: {error}"))
            return None
        return metadata["description"], {name: schema.message for name, schema in schemas.items()}


def _agents(peers: Iterable[PeerInfo]) -> dict[str, str]:
    """Return an agent to ask for each hosted type: the default agent, or else the first instance that is no user's."""
    instances = sorted((agent for peer in peers for agent in peer.pinned), reverse=True)
    agents = {agent.partition("/")[0]: agent for agent in instances if not is_user_key(agent.partition("/")[2])}
    agents.update({hosted.type: f"{hosted.type}/{DEFAULT}" for peer in peers for hosted in peer.hosted})
    return dict(sorted(agents.items()))
