"""The routes that tell an orchestrator whether the server is alive, and whether it may get requests."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zmqagents.conversations.turn import agent_type
from zmqagents.errors import RuntimeNotStartedError
from zmqagents.http.bodies import json_response
from zmqagents.http.guard import HEALTH_PATH, READY_PATH
from zmqagents.http.problems import ProblemError
from zmqagents.http.routing import route
from zmqagents.http.settings import AppSettings
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of

_NO_HOST = (  # anyone can read it, so it names no cluster, address or type
    "the server has not yet seen a worker that hosts any of its agents: check that one is running, that both have the"
    " same cluster name and key, and the server's seeds and agent names; see its log, or run `zmqagents doctor`"
)


def probe_routes(runtime: ZmqAgentRuntime, settings: AppSettings) -> list[Route]:
    """Return ``/healthz`` and ``/readyz``.

    Readiness keeps a server that can't join from replacing those that work. It outlasts the workers, or their outage
    would remove every server, although these can still accept jobs and explain the failure.
    """
    served = [*settings.agents, *map(agent_type, settings.conversations)]

    async def health(_: Request) -> Response:
        try:
            runtime.peers()
        except RuntimeNotStartedError:
            raise ProblemError("unavailable", "the runtime is not running") from None
        return json_response({"status": "ok"})

    async def readiness(request: Request) -> Response:
        healthy = await health(request)
        directory = (await internals_of(runtime).durable()).view.node.directory
        if not any(map(directory.has_had_host, served)):
            raise ProblemError("unavailable", _NO_HOST)
        return healthy

    return [route(HEALTH_PATH, GET=health), route(READY_PATH, GET=readiness)]
