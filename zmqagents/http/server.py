"""Runs the app on Uvicorn."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import contextmanager

import uvicorn
from sse_starlette.sse import AppStatus
from starlette.types import ASGIApp

SHUTDOWN_S = 20  # for calls in flight; below the 30 s after which Kubernetes kills a pod


class _StoppableServer(uvicorn.Server):
    """Uvicorn would raise the signal again once it has stopped, before the runtime has left the cluster."""

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


async def serve(app: ASGIApp, listener: socket.socket, stop_requested: asyncio.Event, *, access_log: bool) -> None:
    """Serve until the event is set. Then streams end, so that clients resume elsewhere, and calls may finish."""
    config = uvicorn.Config(
        app,
        log_level="info" if access_log else "warning",
        access_log=access_log,
        timeout_graceful_shutdown=SHUTDOWN_S,
        lifespan="off",
        ws="none",
        server_header=False,
    )
    server = _StoppableServer(config)
    serving = asyncio.create_task(server.serve([listener]))
    serving.add_done_callback(lambda _: stop_requested.set())
    await stop_requested.wait()
    server.should_exit = AppStatus.should_exit = True
    await serving
