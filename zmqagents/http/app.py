"""Assembles the ASGI app."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from importlib.util import find_spec

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from zmqagents._extras import importing_extra
from zmqagents._logging import protect_loggers
from zmqagents._secrets import quoted
from zmqagents.errors import ConfigError
from zmqagents.http.ag_ui.routes import AgUiRoutes
from zmqagents.http.agents import TYPE_HEADER, AgentRoutes
from zmqagents.http.ai_sdk.routes import AiSdkRoutes
from zmqagents.http.approvals import ApprovalRoutes
from zmqagents.http.catalog import MessageCatalog
from zmqagents.http.conversations import ConversationRoutes
from zmqagents.http.guard import Refuse, RequestGuard
from zmqagents.http.openapi import openapi_route
from zmqagents.http.probes import probe_routes
from zmqagents.http.problems import ProblemError
from zmqagents.http.settings import AppSettings, Authenticate
from zmqagents.http.shares import UserShares
from zmqagents.http.tracing import traced
from zmqagents.http.turns import ConversationService
from zmqagents.http.upgrades import asking_hosts
from zmqagents.http.users import UserRoutes
from zmqagents.runtime.api.client import ZmqAgentRuntime
from zmqagents.runtime.api.jobs import Retry


def create_app(
    runtime: ZmqAgentRuntime,
    *,
    agents: Collection[str] = (),
    conversations: Collection[str] = (),
    authenticate: Authenticate | None = None,
    no_login: bool = False,
    allowed_hosts: Collection[str] = (),
    allowed_origins: Collection[str] = (),
    max_body_bytes: int = 4 << 20,
    max_requests: int = 10_000,
    max_requests_per_user: int | None = None,
    max_turns_per_user: int | None = None,
    max_bytes_per_user: int | None = None,
    timeout_s: float = 300.0,
    retry: Retry | None = None,
    retention_s: float | None = None,
    allow_delete_me: bool = False,
) -> Starlette:
    """Return an ASGI app that serves these agents, alone or mounted in another app.

    Args:
        runtime: Reaches the agents. Start and stop it yourself, in the event loop that serves the app.
        agents: The agent types whose calls and jobs are served.
        conversations: The names, as passed to ``host``, that are served as JSON, to the AI SDK, by AG-UI and, with the
            extra ``a2a``, by A2A.
        authenticate: Takes a Starlette request, and returns a ``User`` or a user's id, or None to refuse it. It may be
            ``async``.
        no_login: Serve without ``authenticate``. All clients on this machine, and those of a proxy on it, then share
            the agents and conversations that belong to no user.
        allowed_hosts: Names that the Host header may have besides ``localhost`` and IP addresses. ``*`` may stand for
            a subdomain, or for any name.
        allowed_origins: The origins of other sites' pages that may send requests (CORS).
        max_body_bytes: The largest request body.
        max_requests: How many requests and streams may be open at once. Beyond it, only users who have few get in.
        max_requests_per_user: How many of them one user may have. Streams of a conversation's changes are counted
            separately, both here and for ``max_requests``.
        max_turns_per_user: How many unfinished turns and jobs one user may have. A job that waits for an approver
            counts; a turn doesn't.
        max_bytes_per_user: How much one user may have in the store: conversations, states and retained jobs, but not
            titles and metadata.
        timeout_s: How long a request waits for an agent's response.
        retry: Which exceptions of jobs and turns are retried; by default none.
        retention_s: How long finished jobs are retained, and with them idempotency keys; by default one day.
        allow_delete_me: Whether ``DELETE /me`` deletes all that is stored for its user. It needs ``authenticate``.

    Raises:
        ConfigError: An argument is invalid, or there is neither ``authenticate`` nor ``no_login=True``.

    Note:
        Bodies may nest up to 64 levels, and unknown fields are an error. For keep-alives and slow clients, see
        docs/reference/http.md#bodies-keep-alives-and-slow-clients. For how users share a busy server, and how exact the
        quotas are, see docs/reference/http.md#how-users-share-a-server and the sections after it.
    """
    settings = AppSettings(
        agents=agents,
        conversations=conversations,
        authenticate=authenticate,
        allowed_hosts=allowed_hosts,
        allowed_origins=allowed_origins,
        max_body_bytes=max_body_bytes,
        max_requests=max_requests,
        max_requests_per_user=max_requests_per_user,
        max_turns_per_user=max_turns_per_user,
        max_bytes_per_user=max_bytes_per_user,
        timeout_s=timeout_s,
        retry=retry,
        retention_s=retention_s,
        allow_delete_me=allow_delete_me,
    )
    if not agents and not conversations:
        raise ConfigError("nothing to serve: list at least one agent type or conversation name")
    _check_login(authenticate, no_login)
    return assemble(runtime, settings)


def _check_login(authenticate: Authenticate | None, no_login: object) -> None:
    if not isinstance(no_login, bool):
        raise ConfigError(f"no_login={quoted(no_login)}: write True or False")
    if no_login and authenticate is not None:
        raise ConfigError("write either authenticate= or no_login=True, not both")
    if not no_login and authenticate is None:
        raise ConfigError(
            "the app has no login, so any user of this machine, and any visitor of a proxy on it, could use its agents"
            " and read their conversations: pass authenticate= to create_app, or no_login=True to allow that"
        )


def assemble(
    runtime: ZmqAgentRuntime, settings: AppSettings, own_routes: Sequence[BaseRoute] = (), *, with_a2a: bool = True
) -> Starlette:
    """Build the app of ``create_app``. ``own_routes`` come first, and pass the same guard."""
    catalog = MessageCatalog(runtime)
    shares = UserShares(settings)
    service = ConversationService(runtime, settings, shares)
    a2a_routes, refuse = _a2a(service) if with_a2a and settings.conversations else ([], _refuse)
    routes = [
        *own_routes,
        *probe_routes(runtime, settings),
        openapi_route(settings, catalog),
        *AgentRoutes(runtime, settings, catalog, service.quotas).routes(),
        *ConversationRoutes(service).routes(),
        *UserRoutes(service).routes(),
        *ApprovalRoutes(runtime, settings).routes(),
        *AgUiRoutes(service).routes(),
        *AiSdkRoutes(service).routes(),
        *a2a_routes,
    ]
    middleware = [
        *([_cors(settings.allowed_origins)] if settings.allowed_origins else ()),
        Middleware(traced, runtime),
        Middleware(RequestGuard, settings, shares, refuse),
        Middleware(asking_hosts, runtime),
    ]
    app = Starlette(routes=routes, middleware=middleware, exception_handlers={HTTPException: _routing_problem})
    app.router.redirect_slashes = False
    protect_loggers("a2a", "sse_starlette", "uvicorn.access", "uvicorn.error")
    return app


def _cors(allowed_origins: Collection[str]) -> Middleware:
    return Middleware(
        CORSMiddleware,
        allow_origins=list(allowed_origins),
        allow_methods=["GET", "POST", "PUT", "PATCH", "DELETE"],
        allow_headers=["*"],
        allow_credentials="*" not in allowed_origins,
        expose_headers=["Location", "Content-Location", "Preference-Applied", "Retry-After", TYPE_HEADER],
    )


async def _routing_problem(_: Request, error: Exception) -> Response:
    allowed = (error.headers or {}).get("Allow") if isinstance(error, HTTPException) else None
    if allowed is None:
        return ProblemError("not-found", "there is no such route; see /openapi.json").response()
    response = ProblemError("method-not-allowed", f"this route takes {allowed}").response()
    response.headers["allow"] = allowed
    return response


def _refuse(_: Request, problem: ProblemError) -> Response:
    return problem.response()


def _a2a(service: ConversationService) -> tuple[list[BaseRoute], Refuse]:
    if find_spec("a2a") is None:

        async def missing(_: Request) -> Response:
            raise ProblemError("not-implemented", "the server lacks the A2A SDK, which the extra a2a installs")

        return [Route("/a2a/{path:path}", missing, methods=["GET", "POST"])], _refuse
    with importing_extra("a2a"):
        from zmqagents.http.a2a.routes import A2ARoutes, refusal  # noqa: PLC0415 - an extra of its own

    return A2ARoutes(service).routes(), refusal
