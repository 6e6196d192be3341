"""What the scenarios with conversations share. Every release since 0.3.0 can import this."""

import contextlib
import functools
from importlib.util import find_spec
from unittest import mock

import httpx

from tests.integration.conversations.conformance.script import Log
from zmqagents.http import create_app

OPTIONAL = {"openai_agents": "agents", "agent_framework": "agent_framework"}
"""The packages of the frameworks that a test may lack."""


def installed(*frameworks):
    return [name for name in frameworks if name not in OPTIONAL or find_spec(OPTIONAL[name])]


def with_logs(half):
    """Decorates a half whose scripted agents keep their ``Log`` in the scene's folder."""

    @functools.wraps(half)
    async def play(scene):
        with mock.patch.object(Log, "folder", scene.folder):
            await half(scene)

    return play


def effects_in(log):
    return [line.removeprefix("did ") for line in log.lines() if line.startswith("did ")]


@contextlib.asynccontextmanager
async def http_client(runtime, agent_type, user, **options):
    """A client of a server in this process. The user is a name or a ``User``."""
    app = create_app(runtime, conversations=[agent_type], authenticate=lambda _: user, **options)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
        yield client
