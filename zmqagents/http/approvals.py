"""The routes under ``/approvals``: the inbox of a user's groups.

Repeating a decision is harmless, and a different one gets a 409. Non-members get a 404, and members a 403 for their own
requests. A ``failed_decision`` is ``binding`` if tools may have finished under it.

A signal from a job's own sender is ignored if it comes before the job waits for approvers.
"""

from __future__ import annotations

import re
from datetime import datetime
from typing import Any, Literal

from msgspec import Struct
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zmqagents.errors import AlreadyDecidedError, JobNotFoundError
from zmqagents.http.bodies import json_response, read_paging, read_struct
from zmqagents.http.problems import ProblemError
from zmqagents.http.routing import route
from zmqagents.http.settings import AppSettings
from zmqagents.runtime.api.approvals import ID_PATTERN, OpenRequest
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.runtime.api.jobs import NEVER_MS, JobOptions, time_of
from zmqagents.runtime.api.users import current_user

DEFAULT_APPROVALS = 50
MAX_APPROVALS = 200  # on one page


class FailedDecision(Struct):
    """An earlier decision, whose turn has failed or was cancelled."""

    user: str
    time: datetime
    answer: Any
    """The answer as it was given, with any edited arguments."""
    binding: bool
    """Whether tools may have finished under it. Then only the same answer is accepted, which doesn't repeat them."""

    @classmethod
    def of(cls, request: OpenRequest) -> FailedDecision | None:
        """Return an open request's failed decision, if it has one."""
        if (used := request.content.used_decision) is not None:
            return cls(used.verdict.user, time_of(used.verdict.decided_ms), used.answer, binding=True)
        if (verdict := request.approval.verdict) is not None:
            return cls(verdict.user, time_of(verdict.decided_ms), request.content.answer, binding=False)
        return None


class ApprovalDocument(Struct):
    """A request that waits for a decision.

    An `approval` takes true, false, or an object with `approved` and a `reason` or, if it is `editable`, `arguments`.
    A `question` and a job's `signal` take any JSON value.
    """

    id: str
    user: str | None
    """The user who has made the request."""
    text: str
    arguments: Any
    tool: str | None
    kind: Literal["approval", "question", "signal"]
    editable: bool
    group: str
    created: datetime
    failed_decision: FailedDecision | None
    expires: datetime | None = None
    """The time after which the request can't be decided."""
    message: str | None = None
    """The text of the user's message, if the agent's host has `approvers_see_message`."""

    @classmethod
    def of(cls, request: OpenRequest) -> ApprovalDocument:
        """Return what an approver sees of a request: nothing of its conversation, unless the host shows the message."""
        approval = request.approval
        content = request.content
        requester = approval.guard.requester
        return cls(
            id=approval.id,
            user=None if requester is None else requester.id,
            text=content.text,
            arguments=content.arguments,
            tool=content.tool,
            kind=approval.kind,
            editable=approval.is_editable,
            group=approval.guard.group,
            created=time_of(approval.created_ms),
            failed_decision=FailedDecision.of(request),
            expires=time_of(approval.deadline_ms) if approval.deadline_ms < NEVER_MS else None,
            message=content.message,
        )


class ApprovalPage(Struct):
    """The oldest requests that the user may decide."""

    approvals: list[ApprovalDocument]
    next: str | None


class DecisionBody(Struct, forbid_unknown_fields=True):
    """An approver's answer."""

    answer: Any


class ApprovalRoutes:
    """Serves the inbox. The process with the store checks who may decide, and the agent's host does again."""

    def __init__(self, runtime: ZmqAgentRuntime, settings: AppSettings) -> None:
        self._runtime = runtime
        self._options = JobOptions.of(in_s=0, retry=settings.retry, retention_s=settings.retention_s)

    def routes(self) -> list[Route]:
        """Return the routes under /approvals."""
        return [route("/approvals", GET=self._list), route("/approvals/{approval}", GET=self._read, POST=self._decide)]

    async def _list(self, request: Request) -> Response:
        limit, after = read_paging(request, DEFAULT_APPROVALS, MAX_APPROVALS, ID_PATTERN)
        return json_response(await self._page(after or "", limit))

    async def _read(self, request: Request) -> Response:
        identifier = request.path_params["approval"]
        # The inbox is sorted by id, and an id's own prefix comes just before it.
        found = (await self._page(identifier[:-1], 1)).approvals if re.fullmatch(ID_PATTERN, identifier) else []
        if not found or found[0].id != identifier:
            raise ProblemError("not-found", "you have no such request to decide; it may be decided, or have expired")
        return json_response(found[0])

    async def _page(self, after: str, limit: int) -> ApprovalPage:
        user = current_user()
        if user is None or not user.groups:
            return ApprovalPage([], None)
        page = await internals_of(self._runtime).read_inbox(user, after, limit)
        return ApprovalPage(list(map(ApprovalDocument.of, page.requests)), page.next)

    async def _decide(self, request: Request) -> Response:
        value = (await read_struct(request, DecisionBody)).answer
        not_found = ProblemError("not-found", "your groups have no such request; it may have expired or been withdrawn")
        user = current_user()
        if user is None or not user.groups:
            raise not_found
        try:
            await internals_of(self._runtime).decide(request.path_params["approval"], user, value, self._options)
        except JobNotFoundError:
            raise not_found from None
        except AlreadyDecidedError as error:  # only an approver gets this far, and may see who has decided
            raise ProblemError("already-decided", str(error)) from None
        return Response(status_code=202)
