"""Pydantic AI's own streaming endpoint, in one process and without a store."""

from __future__ import annotations

from functools import partial

from pydantic_ai.ui.vercel_ai import VercelAIAdapter
from starlette.applications import Starlette
from starlette.routing import Route
from starlette.types import ASGIApp

from benchmarks.serving import Command

from .base import Adapter, Address
from .token_streams import OWN_PATH, Model, TokenReader, WebServer

MODEL = Model()


class AgentServer(WebServer):
    """Runs the agent in the request."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | MODEL.commands()

    async def create_app(self, address: Address) -> ASGIApp:
        """See WebServer."""
        chat = partial(VercelAIAdapter.dispatch_request, agent=MODEL.pydantic_agent())
        return Starlette(routes=[Route(OWN_PATH, chat, methods=["POST"])])


ADAPTER = Adapter(TokenReader, AgentServer)
