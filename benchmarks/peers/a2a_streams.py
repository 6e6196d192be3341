"""Streamed turns on the A2A SDK's own server, with its SQLite task store. The agent runs in the server's process."""

from __future__ import annotations

import tempfile
from contextlib import AsyncExitStack

from a2a.helpers.proto_helpers import new_task_from_user_message
from a2a.server.agent_execution import AgentExecutor, RequestContext
from a2a.server.events import EventQueue
from a2a.server.request_handlers import DefaultRequestHandler
from a2a.server.routes import create_jsonrpc_routes
from a2a.server.tasks import DatabaseTaskStore, TaskUpdater
from a2a.types import AgentCapabilities, AgentCard, Message, Part
from sqlalchemy.ext.asyncio import create_async_engine
from starlette.applications import Starlette

from .base import Adapter, Address, Server
from .http_readers import NAME, HttpReader, serving, tokens


class StreamingExecutor(AgentExecutor):
    """Appends each token to an artifact."""

    async def execute(self, context: RequestContext, event_queue: EventQueue) -> None:
        """See AgentExecutor."""
        task = new_task_from_user_message(context.message or Message())
        await event_queue.enqueue_event(task)
        updater, exists = TaskUpdater(event_queue, task.id, task.context_id), False
        await updater.start_work()
        async for token in tokens():
            await updater.add_artifact([Part(text=token)], artifact_id="response", append=exists)
            exists = True
        await updater.complete()

    async def cancel(self, context: RequestContext, event_queue: EventQueue) -> None:
        """See AgentExecutor."""


class SdkServer(Server):
    """Hosts the agent."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._stack = AsyncExitStack()
        folder = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="zmqagents-bench-"))
        engine = create_async_engine(f"sqlite+aiosqlite:///{folder}/tasks.db", connect_args={"timeout": 60})
        self._stack.push_async_callback(engine.dispose)
        card = AgentCard(name=NAME, capabilities=AgentCapabilities(streaming=True))
        handler = DefaultRequestHandler(StreamingExecutor(), DatabaseTaskStore(engine), card)
        app = Starlette(routes=create_jsonrpc_routes(handler, f"/a2a/{NAME}"))
        return {**address, "port": await self._stack.enter_async_context(serving(app))}

    async def stop(self) -> None:
        """See Side."""
        await self._stack.aclose()


ADAPTER = Adapter(HttpReader, SdkServer)
