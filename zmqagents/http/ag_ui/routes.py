"""The routes of AG-UI."""

from __future__ import annotations

import re

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zmqagents.http.access import REVOKED_EVENT, check_id
from zmqagents.http.ag_ui.page import ClientPage, PageLimits
from zmqagents.http.ag_ui.runs import RunInput, RunStarter, files_of, stored_file
from zmqagents.http.ag_ui.stream import RunStream, encode_event
from zmqagents.http.ag_ui.thread import Thread
from zmqagents.http.bodies import read_struct
from zmqagents.http.event_stream import EventStream
from zmqagents.http.problems import ProblemError
from zmqagents.http.routing import app_path, route
from zmqagents.http.turns import (
    ConversationService,
    open_requests,
)

_SHOWN_MEDIA_TYPE = re.compile(r"(image|audio|video)/[\w.-]+", re.ASCII)  # no +xml, which can have scripts
_FILE_HEADERS = {
    "content-security-policy": "sandbox",
    "x-content-type-options": "nosniff",
    "cache-control": "private, no-cache",
}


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

        def file_url(turn_id: str, number: int) -> str:
            path = app_path(request, "ag-ui", name, "threads", run.thread_id, "files", turn_id, str(number))
            return f"{request.url.scheme}://{request.url.netloc}{path}"

        limits = PageLimits.of(self._service.settings.max_body_bytes)
        page = ClientPage(run.messages, len(await request.body()), limits, file_url)
        listed = await self._service.jobs_of(chat)  # first, so that a turn which ends now is not missed
        history = await chat.history()
        starter = RunStarter(self._service, chat, run, listed, history)
        job = await starter.start(Thread(history).frontend_results(run.messages) if open_requests(history) else {})
        jobs = starter.unfinished
        if job is not None and job.id not in [unfinished.id for unfinished in jobs]:
            jobs.append(job)
        events = RunStream(run, chat, page).events(jobs, None if job is None else job.id)
        # The client doesn't reconnect, and would take a stream that just ends for a complete answer.
        cut_off = encode_event("RUN_ERROR", message="the server is stopping: run again to continue", code="unavailable")
        request.scope[REVOKED_EVENT] = encode_event(
            "RUN_ERROR", message="the token was revoked", code="unauthenticated"
        )
        return EventStream(events, cut_off)

    async def _file(self, request: Request) -> Response:
        chat = self._service.open(request, request.path_params["thread"], "thread")
        number = request.path_params["number"]
        if not re.fullmatch("[0-9]{1,9}", number):
            raise ProblemError("not-found", "there is no such file")
        file = stored_file(await files_of(chat, check_id("turn", request.path_params["turn"])), int(number))
        media_type = file.media_type if _SHOWN_MEDIA_TYPE.fullmatch(file.media_type) else "application/octet-stream"
        return Response(file.content, headers=_FILE_HEADERS, media_type=media_type)
