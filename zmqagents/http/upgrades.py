"""Reads the results of turns that releases up to 0.13.0 have stored, which may not say what a client gets of them."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

from starlette.types import ASGIApp, Receive, Scope, Send

from zmqagents._tasks import setting
from zmqagents.conversations.client.handles import query
from zmqagents.conversations.messages import ConversationQuery
from zmqagents.runtime.api.client import ZmqAgentRuntime
from zmqagents.runtime.api.jobs import Job

_runtime: ContextVar[ZmqAgentRuntime] = ContextVar("zmqagents_http_runtime")


def asking_hosts(app: ASGIApp, runtime: ZmqAgentRuntime) -> ASGIApp:
    """Return middleware that gives ``with_output_keys`` the app's runtime, which a ``Job`` doesn't have."""

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        with setting(_runtime, runtime):
            await app(scope, receive, send)

    return serve


async def with_output_keys(job: Job, response: dict[str, Any]) -> dict[str, Any]:
    """Return a job's dumped response with its ``output_keys``. If it lacks them, the host is asked about the turn."""
    if "output_keys" in response or not isinstance(response.get("output"), dict):
        return response
    view = await query(_runtime.get(), job.agent, ConversationQuery(turn_id=job.id))
    known = [turn["response"] for turn in view.turns if "output" in turn["response"]]
    return {**response, "output_keys": known[0].get("output_keys") if known else []}
