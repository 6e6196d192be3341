"""Puts all that a request does into one trace. *Rejected:* Starlette's middleware, whose spans have a URL's token."""

from __future__ import annotations

from starlette.requests import Request
from starlette.types import ASGIApp, Receive, Scope, Send

from zmqagents.http.routing import own_path
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of

_TRACED = ("a2a", "ag-ui", "agents", "ai-sdk", "approvals", "conversations", "me")  # probes and files would be noise


def traced(app: ASGIApp, runtime: ZmqAgentRuntime) -> ASGIApp:
    """ASGI middleware. A span's name has only the path's first segment, since the others hold ids."""
    telemetry = internals_of(runtime).telemetry

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        if telemetry.enabled and scope["type"] == "http":
            request = Request(scope)
            if (segment := own_path(request)[1:].partition("/")[0]) in _TRACED:
                with telemetry.serving(f"{request.method} /{segment}", request.headers):
                    return await app(scope, receive, send)
        return await app(scope, receive, send)

    return serve
