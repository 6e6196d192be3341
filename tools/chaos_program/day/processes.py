"""What the day's workers and its HTTP server run."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from multiprocessing.connection import Connection

from starlette.requests import Request

from tools.chaos_program.day.terms import APPROVER, GRAPH, GROUP, INBOX, PYDANTIC
from tools.chaos_program.journal import Journal
from tools.chaos_program.pipeline.worker import DRAIN_S, Setup
from zmqagents import User, ZmqAgentRuntime
from zmqagents.http import create_app
from zmqagents.http.server import serve

MAX_IDLE_BYTES = 2 << 20  # a few conversations, so that even a short day unloads most


async def work(seed: int, setup: Setup, conductor: Connection) -> None:
    """Host the agents; see ``Serve``."""
    from tools.chaos_program.day.agents import Support, register  # noqa: PLC0415 - only workers need the frameworks

    os.environ["LANGSMITH_TRACING_V2"] = "false"  # it overrides the other variables that enable tracing
    folder, name = setup.log.parent, setup.log.stem
    runtime = ZmqAgentRuntime(
        cluster=setup.cluster,
        instance_id=name,
        state=setup.state,
        drain_timeout_s=DRAIN_S,
        max_idle_bytes=MAX_IDLE_BYTES,
    )
    support = Support(Journal(str(folder), name).write, lambda mail: (folder / INBOX / mail).touch(), f"{seed} {name}")
    await register(runtime, support, setup.release)
    async with runtime:
        await _announce(conductor).wait()


async def serve_http(listener: socket.socket, setup: Setup, conductor: Connection) -> None:
    """Serve the conversations; see ``Serve``. All servers of a day accept from one socket, as behind a proxy."""
    async with ZmqAgentRuntime(cluster=setup.cluster, instance_id=setup.log.stem, state=setup.state) as runtime:
        app = create_app(runtime, conversations=[PYDANTIC, GRAPH], authenticate=_authenticate)
        await serve(app, listener, _announce(conductor), access_log=False)


def _announce(conductor: Connection) -> asyncio.Event:
    """Tell the conductor that this process serves, and return the event that SIGTERM sets."""
    stop_requested = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop_requested.set)
    conductor.send("started")
    return stop_requested


def _authenticate(request: Request) -> User | None:
    """A user's token is her name."""
    name = request.headers.get("authorization", "").removeprefix("Bearer ")
    return User(name, {GROUP} if name == APPROVER else ()) if name else None
