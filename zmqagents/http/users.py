"""The routes for all of a user's data: the list of conversations, and ``DELETE /me``."""

from __future__ import annotations

import base64
import re
from contextlib import suppress
from typing import Any

from msgspec import UNSET, Struct, UnsetType
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from zmqagents.conversations import Conversation
from zmqagents.http.access import USER, key_for, user_key
from zmqagents.http.agents import DEFAULT_PAGE, MAX_PAGE
from zmqagents.http.bodies import json_response, read_paging
from zmqagents.http.problems import ProblemError
from zmqagents.http.routing import route
from zmqagents.http.turns import ConversationService
from zmqagents.runtime.api.client import internals_of

LIST_CURSOR_PATTERN = "^([0-9A-F]{2})+$"
_TIME = re.compile(rb"[0-9-]{10}T[0-9:.]{12}\+00:00")  # as a turn stores it


class ListedConversation(Struct):
    """A conversation's id, its title, the time of its last turn, and its metadata if it has any.

    The default title is the start of its first message. Until a turn has finished, the time is that of its submission.
    """

    id: str
    title: str
    updated: str
    metadata: dict[str, Any] | UnsetType = UNSET

    @property
    def position(self) -> bytes:
        """A key that sorts conversations by time."""
        return f"{self.updated} {self.id}".encode()


class ConversationPage(Struct):
    """Conversations, the latest changed first. `next` continues the list, and is null at its end."""

    conversations: list[ListedConversation]
    next: str | None


class UserRoutes:
    """Serves each user's own data."""

    def __init__(self, service: ConversationService) -> None:
        self._service = service
        self._deleting: set[str] = set()

    def routes(self) -> list[Route]:
        """Return the routes that list a user's conversations, and delete the user's data."""
        return [route("/conversations/{name}", GET=self._list), route("/me", DELETE=self._delete)]

    async def _list(self, request: Request) -> Response:
        name = self._service.name_of(request)
        limit, after = read_paging(request, DEFAULT_PAGE, MAX_PAGE, LIST_CURSOR_PATTERN)
        key = await Conversation(self._service.runtime, name, "any")._hosted_key()  # noqa: SLF001
        user_id = request.scope[USER]
        prefix = key.removesuffix("any") + user_key(user_id, "")
        found = await self._latest(user_id, prefix, None if after is None else base64.b16decode(after), limit + 1)
        page = found[:limit]
        summaries = await internals_of(self._service.runtime).summaries()
        for listed, labels in zip(page, await summaries.labels([prefix + listed.id for listed in page]), strict=True):
            listed.title, listed.metadata = labels.get("title", listed.title), labels.get("metadata", UNSET)
        cursor = base64.b16encode(page[-1].position).decode() if len(found) > len(page) else None
        return json_response(ConversationPage(page, cursor))

    async def _latest(
        self, user_id: str | None, prefix: str, end: bytes | None, count: int
    ) -> list[ListedConversation]:
        """Return the conversations whose positions are below ``end``, the latest first: all, or at least ``count``."""
        summaries = await internals_of(self._service.runtime).summaries()
        until = _time_in(end or b"")
        found: dict[str, ListedConversation] = {}
        while True:  # more than once only if some are skipped
            page = await summaries.latest(prefix, until, count)
            for summary in page.items:
                conversation_id = summary.agent.removeprefix(prefix)
                with suppress(ProblemError):  # this client can't open it: a Python caller's id, or a user's key
                    key_for(user_id, "id", conversation_id)
                    listed = ListedConversation(conversation_id, summary.title, summary.updated)
                    if listed.updated and (end is None or listed.position < end):
                        found[listed.id] = listed
            if len(found) >= count or not page.has_more:
                return sorted(found.values(), key=lambda conversation: conversation.position, reverse=True)
            until = page.oldest_update()

    async def _delete(self, request: Request) -> Response:
        if not self._service.settings.allow_delete_me:
            raise ProblemError("forbidden", "this server doesn't let users delete all their data: ask its operator")
        user_id = request.scope[USER]
        if user_id in self._deleting:  # without a complete index, each deletion reads all messages of the store
            raise ProblemError("queue-full", "your data is being deleted already")
        self._deleting.add(user_id)
        try:
            await internals_of(self._service.runtime).forget_user(user_id)
        finally:
            self._deleting.remove(user_id)
        return Response(status_code=204)


def _time_in(position: bytes) -> str:
    """Return the time in a cursor; empty if a client has made the cursor up."""
    match = _TIME.match(position)
    return "" if match is None else match[0].decode()
