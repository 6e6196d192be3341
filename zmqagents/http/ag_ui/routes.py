"""The routes of AG-UI."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zmqagents.http.access import REVOKED_EVENT
from zmqagents.http.ag_ui.page import ClientPage, PageLimits
from zmqagents.http.ag_ui.runs import RunInput, RunStarter
from zmqagents.http.ag_ui.stream import RunStream, encode_event
from zmqagents.http.bodies import read_struct
from zmqagents.http.event_stream import EventStream
from zmqagents.http.pending import read_pending
from zmqagents.http.routing import route
from zmqagents.http.threads.files import FileLinks, file_response
from zmqagents.http.turns import ConversationService


class AgUiRoutes:
    """Serves the listed conversations by AG-UI."""

    def __init__(self, service: ConversationService) -> None:
        self._service = service

    def routes(self) -> list[Route]:
        """Return the protocol's route, and one for the files that snapshots link to."""
        return [
            route("/ag-ui/{name}", POST=self._run),
            route("/ag-ui/{name}/threads/{thread}/files/{turn}/{number}", GET=self._file),
        ]

    async def _run(self, request: Request) -> Response:
        name = self._service.name_of(request)
        run = await read_struct(request, RunInput)
        chat = self._service.open(request, run.thread_id, "threadId")
        links = FileLinks(request, chat, "ag-ui", name, "threads", run.thread_id)
        limits = PageLimits.of(self._service.settings.max_body_bytes)
        page = ClientPage(run.messages, len(await request.body()), limits, links.url_of)
        pending, history = await read_pending(chat, lambda _: chat.history())
        starter = RunStarter(self._service, chat, pending, history)
        job = await starter.start(run, links)
        jobs = starter.unfinished
        if job is not None and job.id not in [unfinished.id for unfinished in jobs]:
            jobs.append(job)
        events = RunStream(run, chat, page, history).events(jobs, None if job is None else job.id)
        # The client doesn't reconnect, and would take a stream that just ends for a complete answer.
        cut_off = encode_event("RUN_ERROR", message="the server is stopping: run again to continue", code="unavailable")
        request.scope[REVOKED_EVENT] = encode_event(
            "RUN_ERROR", message="the token was revoked", code="unauthenticated"
        )
        return EventStream(events, cut_off)

    async def _file(self, request: Request) -> Response:
        return await file_response(request, self._service.open(request, request.path_params["thread"], "thread"))
