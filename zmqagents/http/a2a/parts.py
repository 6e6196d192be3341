"""A2A's messages and parts as the inputs and responses of turns, and back."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from a2a.types.a2a_pb2 import Message, Part
from a2a.utils.errors import InvalidParamsError
from google.protobuf.json_format import MessageToDict, ParseDict

from zmqagents.conversations import File, HistoryEntry, InputRequest, TurnInput, TurnResponse
from zmqagents.conversations.messages import dump
from zmqagents.http.turns import prompt_of

_APPROVALS = dict.fromkeys(("yes", "y", "true", "approve", "approved"), True) | dict.fromkeys(
    ("no", "n", "false", "deny", "denied", "reject", "rejected"), False
)


def input_of_message(message: Message) -> TurnInput:
    """Several texts are joined, and several data parts become a list."""
    texts = []
    files = []
    data = []
    for part in message.parts:
        kind = part.WhichOneof("content")
        if kind == "text":
            texts.append(part.text)
        elif kind == "data":
            data.append(MessageToDict(part.data))
        elif kind is None:
            raise InvalidParamsError("a part needs one of text, raw, url and data")
        else:
            content, url = (part.raw, None) if kind == "raw" else (None, part.url)
            files.append(File(part.media_type or "application/octet-stream", content, url, part.filename or None))
    return TurnInput("\n".join(texts), tuple(files), data[0] if len(data) == 1 else data or None)


def answers_of(given: TurnInput, requests: Sequence[InputRequest]) -> TurnInput:
    """A data part ``{"answers": {id: value}}``; or, if one request is open, its answer as data or text."""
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
    """For a task's history."""
    if given.answers is None:
        return _parts(given.text, given.files, given.data)
    [first, *others] = given.answers.values() or [None]
    return [Part(text=first) if isinstance(first, str) and not others else _data({"answers": dict(given.answers)})]


def response_parts(response: TurnResponse) -> list[Part]:
    """Its text, files and output; empty if it has none."""
    return _parts(response.text, response.files, response.output)


def request_parts(requests: Sequence[InputRequest]) -> list[Part]:
    """For people and for programs."""
    text = "\n".join(map(prompt_of, requests))
    return [Part(text=text), _data({"requests": [{"kind": one.kind, **dump(one)} for one in requests]})]


def _parts(text: str, files: Sequence[File], data: Any) -> list[Part]:
    attached = [Part(raw=one.content, url=one.url, media_type=one.media_type, filename=one.name) for one in files]
    return [
        *([Part(text=text.encode(errors="replace").decode())] if text else ()),
        *attached,
        *(() if data is None else [_data(data)]),
    ]


def _data(value: Any) -> Part:
    part: Part = ParseDict({"data": value}, Part(media_type="application/json"))
    return part
