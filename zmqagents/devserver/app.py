"""The HTTP side of ``zmqagents dev``: the routes for what the present worker hosts, and the pages."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import cache, partial
from importlib import import_module
from time import monotonic
from typing import Any, cast
from uuid import uuid4

from autogen_core import AgentId
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Mount, Route, Router
from starlette.types import ASGIApp, Receive, Scope, Send

from zmqagents._platform.threads import in_own_pool
from zmqagents.admin.inspection import InspectingRuntime
from zmqagents.conversations import Conversation
from zmqagents.conversations.client.handles import query
from zmqagents.conversations.messages import ConversationQuery
from zmqagents.conversations.turn import agent_type
from zmqagents.dashboard.server import Dashboard
from zmqagents.devserver.project import APPROVER
from zmqagents.devserver.sources import Sources
from zmqagents.errors import JobNotFoundError
from zmqagents.http.access import user_key
from zmqagents.http.app import assemble
from zmqagents.http.bodies import json_response
from zmqagents.http.page import page_routes
from zmqagents.http.problems import ProblemError
from zmqagents.http.routing import route
from zmqagents.http.settings import AppSettings
from zmqagents.runner.reloading import ReloadingSupervisor
from zmqagents.runtime.api.client import internals_of
from zmqagents.runtime.api.inspection import expanded_job, list_requests
from zmqagents.runtime.api.jobs import Job
from zmqagents.runtime.api.reports import RequestSummary
from zmqagents.runtime.api.users import User
from zmqagents.state.group_commit import GroupCommit

MAX_BODY_BYTES = 32 << 20  # photos, in Base64
GOSSIP_S = 5.0  # for a new worker's agent types to reach this process
RETENTION_S = 30 * 86_400.0  # a turn's steps and traceback last as long as its job
A2A_SEGMENTS = ("a2a", ".well-known")  # the first of each path that A2A serves


class DevRuntime(InspectingRuntime):
    """The server's runtime. It refuses to pass off the response of earlier code as that of the present code."""

    last_edit: Callable[[], datetime]

    async def submit(self, message: Any, recipient: AgentId, *, job_id: str | None = None, **options: Any) -> Job:
        """Submit a job, unless its id would return a stale result.

        Raises ProblemError for the id of a job that finished before the last edit, as when a curl is repeated.
        """
        if job_id is not None:
            with suppress(JobNotFoundError):
                finished = (await self.job(recipient, job_id).status()).finished
                if finished is not None and finished < self.last_edit():
                    detail = f"{job_id!r} was handled before the last edit: send a new id to run the present code"
                    raise ProblemError("id-reused", detail)
        return await super().submit(message, recipient, job_id=job_id, **options)

    def endpoint(self) -> str:
        """Return this runtime's endpoint, which is the workers' seed."""
        return self._lifecycle.require_running().node.record.endpoints[0]

    async def approver(self, _: Request) -> User:
        """Return the developer, as a member of every group that has an open request."""
        return User(APPROVER, {request.approvers for request in await self.open_requests() if request.approvers})

    async def open_requests(self) -> list[RequestSummary]:
        """Return the open requests that have approvers, of all agents."""
        records = internals_of(self).records()
        return [] if records is None else await list_requests(records.store)


class DevApp:
    """An ASGI app. A request for an agent waits until the code on disk runs, and is refused while that code fails."""

    def __init__(
        self,
        runtime: DevRuntime,
        supervisor: ReloadingSupervisor,
        sources: Sources,
        dashboard: Dashboard,
        *,
        user: str | None,
        title: str,
        dashboard_path: str,
        allowed_origins: Collection[str] = (),
    ) -> None:
        self._runtime = runtime
        self._supervisor = supervisor
        self._sources = sources
        self._user = user
        self._title = title
        self._dashboard_path = dashboard_path
        self._starts = 0
        self._started_s = 0.0
        self._settings = AppSettings(
            allowed_origins=allowed_origins, max_body_bytes=MAX_BODY_BYTES, retention_s=RETENTION_S, allows_slashes=True
        )
        self._inspector = dashboard.inspector
        self._pages = assemble(runtime, self._settings, [Route("/page/steps", self._steps), *page_routes(self._site)])
        self._dashboard = Router([Mount("/dashboard", dashboard.app)])
        self._inbox = assemble(runtime, replace(self._settings, authenticate=runtime.approver))
        refusal = route("/{path:path}", **dict.fromkeys(("GET", "POST", "PUT", "DELETE"), self._refuse))
        self._refusing = assemble(runtime, self._settings, [refusal])
        self._api = self._refusing
        self._a2a_api: Callable[[], ASGIApp] = lambda: self._refusing
        """Returns the app for A2A's paths. It is built on first use, since the SDK is slow to import."""

    def worker_started(self) -> None:
        """Serve what the new worker hosts, with none of the old one's schemas."""
        inventory = self._supervisor.inventory
        settings = replace(self._settings, agents=inventory.agents, conversations=inventory.conversations)
        if self._user is not None:
            settings = replace(settings, authenticate=self._authenticate)
        routes = [
            Route("/dev/agent/{name}/{id}", self._agent),
            Route("/dev/origins", self._origins),
            Route("/dev/input/{name}", self._input),
        ]
        self._api = assemble(self._runtime, settings, routes, with_a2a=False)
        self._a2a_api = cache(partial(assemble, self._runtime, settings))
        self._starts += 1
        self._started_s = monotonic()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request. Each of the apps checks its Host and Origin."""
        if scope["method"] not in ("GET", "HEAD"):
            await self._sources.look()
        app = await self._app_for(scope["path"].removeprefix("/").partition("/")[0])
        await app(scope, receive, send)

    async def _app_for(self, first_segment: str) -> ASGIApp:
        if first_segment in ("", "page"):
            return self._pages
        if first_segment == "dashboard":
            return self._dashboard
        if first_segment in A2A_SEGMENTS:
            with suppress(ImportError):  # the app reports it
                await in_own_pool(import_module, "zmqagents.http.a2a.routes")
        await self._supervisor.wait_until_settled()
        if self._supervisor.phase == "failed":
            return self._refusing
        await self._wait_for_hosted_types()
        if first_segment in A2A_SEGMENTS:
            return self._a2a_api()
        return self._inbox if first_segment == "approvals" else self._api

    async def _wait_for_hosted_types(self) -> None:
        """Wait until this process knows the worker's agent types.

        A worker reports that it is ready over a pipe, which can be faster than the gossip of its types.
        """
        inventory = self._supervisor.inventory
        for hosted in (*inventory.agents, *map(agent_type, inventory.conversations)):
            if (left_s := self._started_s + GOSSIP_S - monotonic()) > 0:
                with suppress(TimeoutError):  # the worker has failed since; the request reports the missing host
                    await self._runtime.wait_for_agents(hosted, 1, left_s)

    async def _authenticate(self, _: Request) -> str | None:
        return self._user

    def _site(self) -> dict[str, Any]:
        supervisor = self._supervisor
        return {
            "title": self._title,
            "api": "",
            "conversations": supervisor.inventory.conversations,
            "agents": supervisor.inventory.agents,
            "dev": {
                "phase": supervisor.phase,
                "error": supervisor.error,
                "starts": self._starts,
                "dashboard": self._dashboard_path,
                "key_prefix": user_key(self._user, ""),
            },
        }

    async def _refuse(self, _: Request) -> Response:
        raise ProblemError("unavailable", "the application is not running", traceback=self._supervisor.error)

    async def _origins(self, _: Request) -> Response:
        """Return the agent and the job of each request by its id, which the inbox withholds from approvers."""
        requests = await self._runtime.open_requests()
        return json_response({request.id: {"agent": request.agent, "job": request.job} for request in requests})

    async def _agent(self, request: Request) -> Response:
        """Return the agent under which the dashboard finds a conversation's steps."""
        key = user_key(self._user, request.path_params["id"])
        agent = await Conversation(self._runtime, request.path_params["name"], key).agent_id()
        return json_response({"agent": str(agent)})

    async def _input(self, request: Request) -> Response:
        """Return the input schema of an agent that takes data instead of text.

        Only a conversation can be asked for it, so this creates a temporary one.
        """
        probe = Conversation(self._runtime, request.path_params["name"], f"probe-{uuid4().hex}")
        try:
            view = await query(self._runtime, await probe.agent_id(), ConversationQuery(data_schema=True))
        finally:
            await probe.delete()
        return json_response({"schema": view.data_schema})

    async def _steps(self, request: Request) -> Response:
        """Return a job as the dashboard does, but with whole payloads, and without the signals that approvers send."""
        agent, job_id = request.query_params.get("agent", ""), request.query_params.get("job", "")
        view = await self._inspector.view(agent, job_id)
        if view.store_error is not None:
            raise ProblemError("unavailable", view.store_error)
        records = internals_of(self._runtime).records()
        job = None if records is None else await expanded_job(cast("GroupCommit", records.store), agent, job_id)
        if view.job is None or job is None:
            return json_response({"job": None})
        # Only a host knows the steps that are running, and the first report has them.
        payloads = {(entry.kind, entry.name, entry.started): entry.payload for entry in job.timeline}
        job.timeline, job.omitted = view.job.timeline, view.job.omitted
        for entry in job.timeline:
            entry.payload = payloads.get((entry.kind, entry.name, entry.started))
        return json_response({"job": job})
