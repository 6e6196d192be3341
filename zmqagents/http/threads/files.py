"""Links to a conversation's files, which pages get instead of large contents."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from urllib.parse import unquote

from starlette.requests import Request
from starlette.responses import Response

from zmqagents.conversations import Conversation, File
from zmqagents.errors import JobNotFoundError
from zmqagents.http.access import check_id
from zmqagents.http.bodies import invalid_field
from zmqagents.http.history import read_turn
from zmqagents.http.problems import ProblemError
from zmqagents.http.routing import app_path, client_origin
from zmqagents.http.turns import input_of

MAX_LINKED_TURNS = 8  # each costs a query of the history

_FILE_URL = re.compile(r"(.*)/files/([^/]+)/([0-9]{1,9})")
_SHOWN_MEDIA_TYPE = re.compile(r"(image|audio|video)/[\w.-]+", re.ASCII)  # no +xml, which can have scripts
_FILE_HEADERS = {
    "content-security-policy": "sandbox",
    "x-content-type-options": "nosniff",
    "cache-control": "private, no-cache",
}


class FileLinks:
    """Makes and resolves links of the form ``{segments}/files/{turn}/{number}``.

    A turn's files are numbered from zero: first those of its message, and then those of its response.
    """

    def __init__(self, request: Request, chat: Conversation, *segments: str) -> None:
        self._request = request
        self._chat = chat
        self._segments = segments

    def url_of(self, turn_id: str, number: int) -> str:
        """Return the link to a turn's file. It is absolute, since a page sends its token only below its API."""
        return client_origin(self._request) + app_path(self._request, *self._segments, "files", turn_id, str(number))

    async def resolve(self, files: Iterable[File], field: str, max_bytes: int) -> tuple[File, ...]:
        """Replace these links with their contents, since no model provider could fetch them. Raises ProblemError."""
        stored: dict[str, Sequence[File]] = {}
        result = []
        for file in files:
            match = _FILE_URL.fullmatch(file.url or "")
            # Contents, and links that don't lead to this conversation, pass unchanged.
            if match is None or not unquote(match[1]).endswith("/".join(["", *self._segments])):
                result.append(file)
                continue
            turn_id = check_id(field, unquote(match[2]))
            if turn_id not in stored:
                if len(stored) == MAX_LINKED_TURNS:
                    raise invalid_field(field, f"it links to over {MAX_LINKED_TURNS} earlier messages")
                stored[turn_id] = await _files_of(self._chat, turn_id)
            result.append(replace(file, content=_stored_file(stored[turn_id], int(match[3])).content, url=None))
        if sum(len(file.content or b"") for file in result) > max_bytes:
            raise ProblemError("too-large", "the message with its linked files is over the size limit")
        return tuple(result)


async def file_response(request: Request, chat: Conversation) -> Response:
    """Respond to the request for a link."""
    number = request.path_params["number"]
    if not re.fullmatch("[0-9]{1,9}", number):
        raise ProblemError("not-found", "there is no such file")
    file = _stored_file(await _files_of(chat, check_id("turn", request.path_params["turn"])), int(number))
    media_type = file.media_type if _SHOWN_MEDIA_TYPE.fullmatch(file.media_type) else "application/octet-stream"
    return Response(file.content, headers=_FILE_HEADERS, media_type=media_type)


async def _files_of(chat: Conversation, turn_id: str) -> Sequence[File]:
    """Return the files of a turn's message and response."""
    try:
        entries = await read_turn(chat, turn_id)
        return (
            entries[0].files + entries[1].files if entries else (await input_of(await chat.turn(turn_id).job())).files
        )
    except JobNotFoundError:
        return ()


def _stored_file(files: Sequence[File], number: int) -> File:
    """Return the file with this number. Raises ProblemError unless it has its content."""
    if number >= len(files) or files[number].content is None:
        raise ProblemError("not-found", "there is no such file; the history may have dropped it")
    return files[number]
