"""Servers on loopback, in this process or as commands, and readers of their streams."""

import asyncio
import contextlib
import json
import socket
from typing import NamedTuple

import uvicorn

from tests.support.clusters import eventually, within
from zmqagents.http.connection import HttpConnection

SERVED = {"agents": ["shop", "faulty", "late"], "conversations": ["support"]}
ASYNC = {"prefer": "respond-async"}
BOB = {"authorization": "Bearer bob"}


async def bearer_is_user(request):
    return request.headers.get("authorization", "").removeprefix("Bearer ") or None


class QuietServer(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self):
        yield

    async def main_loop(self):
        await self.stop_requested.wait()


@contextlib.asynccontextmanager
async def running(app):
    """The URL of a server of this app."""
    options = {"log_config": None, "lifespan": "off", "ws": "none", "timeout_graceful_shutdown": 0.1}
    server = QuietServer(uvicorn.Config(app, http=HttpConnection, **options))
    server.stop_requested = asyncio.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        serving = asyncio.create_task(server.serve([listener]))
        try:
            await eventually(lambda: server.started)
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.stop_requested.set()
            await within(serving)


class Event(NamedTuple):
    name: str
    data: object
    id: str | None


async def events_of(response):
    fields = {}
    async for line in response.aiter_lines():
        if line:
            fields.update([line.split(": ", 1)])
            continue
        if fields.get("data", "[DONE]") != "[DONE]":
            yield Event(fields.get("event"), json.loads(fields["data"]), fields.get("id"))
        fields = {}


@contextlib.asynccontextmanager
async def stream(client, path, method="GET", **options):
    async with client.stream(method, path, **options) as response:
        assert response.status_code == 200, await response.aread()
        async with contextlib.aclosing(events_of(response)) as events:
            yield events


async def all_events(client, path, method="GET", **options):
    async with stream(client, path, method, **options) as events:
        return [event async for event in events]


async def take_turn(client, turn, conversation="c", **body):
    """The document of the finished turn."""
    accepted = await client.put(f"/conversations/support/{conversation}/turns/{turn}", json=body)
    assert accepted.status_code == 202, accepted.text
    return (await all_events(client, accepted.headers["location"] + "/events"))[-1].data


def problem(response):
    """Status and code."""
    assert response.headers["content-type"] == "application/problem+json", response.text
    assert response.json()["status"] == response.status_code
    return response.status_code, response.json()["code"]
