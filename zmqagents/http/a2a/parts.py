"""A2A's messages and parts as the inputs and responses of turns, and back."""

from __future__ import annotations

import base64
from collections.abc import Sequence
from dataclasses import asdict
from fnmatch import fnmatchcase
from typing import Any

from a2a.types.a2a_pb2 import Part
from a2a.utils.errors import ContentTypeNotSupportedError, InvalidParamsError

from zmqagents.conversations import File, HistoryEntry, InputRequest, TurnInput, TurnMessage, TurnResponse
from zmqagents.conversations.messages import REFUSAL_TEXT, dump
from zmqagents.conversations.text_files import file_text, is_text, why_unreadable
from zmqagents.http.a2a.content import packed
from zmqagents.http.turns import prompt_of

_KINDS = ("text", "raw", "url")
_APPROVALS = dict.fromkeys(("yes", "y", "true", "approve", "approved"), True) | dict.fromkeys(
    ("no", "n", "false", "deny", "denied", "reject", "rejected"), False
)


def input_of_parts(parts: Sequence[Any]) -> TurnInput:
    """Convert JSON parts to a turn's input. Several texts are joined, and several data parts become a list."""
    texts = []
    files = []
    data = []
    for part in parts:
        if not isinstance(part, dict) or ("data" in part) + sum(part.get(kind) is not None for kind in _KINDS) != 1:
            raise InvalidParamsError("a part needs exactly one of the fields text, raw, url and data")
        if "data" in part:
            data.append(part["data"])
        elif (text := _string(part, "text")) is not None:
            texts.append(text)
        else:
            files.append(_file_of(part))
    return TurnInput("\n".join(texts), tuple(files), data[0] if len(data) == 1 else data or None)


def _string(part: dict[str, Any], name: str) -> str | None:
    value = part.get(name)
    if not isinstance(value, str | None):
        raise InvalidParamsError(f"a part's field '{name}' must be a string")
    return value


def _file_of(part: dict[str, Any]) -> File:
    """Convert a part to a file.

    Protobuf's JSON allows both spellings of a field, and both alphabets of Base64, with or without padding.
    """
    media_type = _string(part, "mediaType") or _string(part, "media_type") or "application/octet-stream"
    raw = _string(part, "raw")
    try:
        content = None if raw is None else base64.b64decode(raw.replace("-", "+").replace("_", "/"), padded=False)
    except ValueError:
        raise InvalidParamsError("a part's field 'raw' must be Base64") from None
    return File(media_type, content, _string(part, "url"), _string(part, "filename") or None)


def check_media_types(files: Sequence[File], media_types: Sequence[str]) -> None:
    """Raise ContentTypeNotSupportedError for binary content of another type. Any agent can read a text or a URL."""
    for file in files:
        media_type = file.media_type.partition(";")[0].strip().lower()
        is_listed = any(fnmatchcase(media_type, pattern) for pattern in media_types)
        if is_listed or file.content is None or file_text(file.content, file.media_type) is not None:
            continue
        if is_text(file.media_type, file.name):
            raise ContentTypeNotSupportedError(why_unreadable(file.media_type, file.name))
        raise ContentTypeNotSupportedError(f"the agent takes only {', '.join(media_types)}")


def answers_of(given: TurnInput, requests: Sequence[InputRequest]) -> TurnInput:
    """Convert a message to answers.

    It has a data part ``{"answers": {id: value}}``; or, if one request is open, the answer as data or text.
    """
    if given.files:
        raise InvalidParamsError("an answer can't have files")
    if isinstance(given.data, dict) and isinstance(given.data.get("answers"), dict):
        return TurnInput(answers=given.data["answers"])
    if len(requests) != 1:
        raise InvalidParamsError('several requests are open: send a data part {"answers": {ID: ANSWER, ...}}')
    answer = given.text if given.data is None else given.data
    if requests[0].kind == "approval" and isinstance(answer, str):
        answer = _APPROVALS.get(answer.strip().rstrip(".!").lower(), answer)
    return TurnInput(answers={requests[0].id: answer})


def input_parts(given: TurnInput | HistoryEntry) -> list[Part]:
    """Return the parts that show a turn's input in a task's history."""
    if given.answers is None:
        return _parts(given.text, given.files, given.data)
    [first, *others] = given.answers.values() or [None]
    return [Part(text=first) if isinstance(first, str) and not others else _data({"answers": dict(given.answers)})]


def response_parts(response: TurnResponse) -> list[Part]:
    """Return the parts of a response's text, files and output; empty if it has none."""
    return _parts(response.text if response.refusal is None else REFUSAL_TEXT, response.files, response.output)


def message_parts(message: TurnMessage) -> list[Part]:
    """Return a text as such. A tool call or a reasoning is data, so that no client takes it for an answer."""
    return _parts(message.text, (), None) if message.kind == "text" else [_data(asdict(message))]


def request_parts(requests: Sequence[InputRequest]) -> list[Part]:
    """Return the requests as a text part for people, and a data part for programs."""
    text = "\n".join(map(prompt_of, requests))
    return [Part(text=text), _data({"requests": [{"kind": request.kind, **dump(request)} for request in requests]})]


def _parts(text: str, files: Sequence[File], data: Any) -> list[Part]:
    others = [*map(_file_part, files), *(() if data is None else [_data_part(data)])]
    return [
        *([Part(text=text.encode(errors="replace").decode())] if text else ()),
        *([packed(others)] if others else ()),
    ]


def _file_part(file: File) -> dict[str, Any]:
    part = {"raw": file.content, "url": file.url, "mediaType": file.media_type, "filename": file.name or None}
    return {name: value for name, value in part.items() if value is not None}


def _data_part(value: Any) -> dict[str, Any]:
    return {"data": value, "mediaType": "application/json"}


def _data(value: Any) -> Part:
    return packed([_data_part(value)])
