"""Turns of the same agent over Agent2Agent: its own SDK, JSON-RPC over HTTP, one persistent connection."""

from __future__ import annotations

import asyncio
import contextlib
import socket

import uvicorn
from a2a.client import ClientConfig, ClientFactory
from a2a.helpers.proto_helpers import get_message_text, new_text_message
from a2a.server.agent_execution import AgentExecutor, RequestContext
from a2a.server.events import EventQueue
from a2a.server.request_handlers import DefaultRequestHandler
from a2a.server.routes import create_agent_card_routes, create_jsonrpc_routes
from a2a.server.tasks import InMemoryTaskStore
from a2a.types import AgentCapabilities, AgentCard, AgentInterface, AgentSkill, Role, SendMessageRequest
from starlette.applications import Starlette

from .base import LOCALHOST, Adapter, Address, Caller, Server
from .turns import NAME, Repeater, ask


class Executor(AgentExecutor):
    """Calls the agent."""

    def __init__(self) -> None:
        self._agent = Repeater()

    async def execute(self, context: RequestContext, event_queue: EventQueue) -> None:
        """See AgentExecutor."""
        answer = await ask(self._agent, context.get_user_input())
        await event_queue.enqueue_event(new_text_message(answer, context_id=context.context_id))

    async def cancel(self, context: RequestContext, event_queue: EventQueue) -> None:
        """See AgentExecutor."""


def card(url: str) -> AgentCard:
    """The agent's self-description."""
    return AgentCard(
        name=NAME,
        description="Repeats what was said",
        version="1",
        supported_interfaces=[AgentInterface(protocol_binding="JSONRPC", protocol_version="1.0", url=url)],
        capabilities=AgentCapabilities(streaming=False),
        default_input_modes=["text/plain"],
        default_output_modes=["text/plain"],
        skills=[AgentSkill(id=NAME, name=NAME, description="Repeats", tags=["repeat"])],
    )


class A2AServer(Server):
    """Hosts the agent."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        listening = socket.create_server((LOCALHOST, 0))
        url = f"http://{LOCALHOST}:{listening.getsockname()[1]}"
        handler = DefaultRequestHandler(Executor(), InMemoryTaskStore(), card(url))
        app = Starlette(routes=[*create_agent_card_routes(card(url)), *create_jsonrpc_routes(handler, "/")])
        self._server = uvicorn.Server(uvicorn.Config(app, log_level="warning", access_log=False, lifespan="off"))
        self._serving = asyncio.create_task(self._server.serve([listening]))
        return {**address, "server": url}

    async def stop(self) -> None:
        """See Side."""
        self._server.should_exit = True
        with contextlib.suppress(asyncio.CancelledError):
            await self._serving


class A2ACaller(Caller):
    """Calls the agent."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._client = await ClientFactory(ClientConfig(streaming=False)).create_from_url(address["server"])
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._client.close()

    async def call(self, prepared: str) -> str:
        """See Caller."""
        request = SendMessageRequest(message=new_text_message(prepared, role=Role.ROLE_USER))
        async for response in self._client.send_message(request):
            return str(get_message_text(response.message))
        raise RuntimeError("no answer")


ADAPTER = Adapter(A2ACaller, A2AServer)
