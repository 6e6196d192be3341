"""What callers and hosted agents exchange, whatever the framework. All of it converts to JSON and back.

On the wire these classes travel as plain data inside the ``Conversation...`` envelopes. A message type is registered by
its bare name, and an application may well have a ``File`` or a ``ToolCall`` of its own.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from datetime import datetime
from typing import Any, Literal, TypeAlias, TypeVar

import msgspec
from pydantic_core import to_jsonable_python

from zmqagents.runtime.serialization.json_codecs import JsonSerializer

T = TypeVar("T")


@dataclass(frozen=True)
class File:
    """A file in an input or a response: either its content or its URL."""

    media_type: str
    content: bytes | None = field(default=None, repr=False)
    url: str | None = None
    name: str | None = None

    def __post_init__(self) -> None:
        if (self.content is None) == (self.url is None):
            raise ValueError("a File has either content= or url=")


@dataclass(frozen=True)
class InputRequest:
    """What an agent needs from a person before it can continue."""

    id: str
    """The key of its answer."""
    kind: Literal["approval", "question"] = "question"
    """An approval is answered with True or False, a question with any JSON value."""
    text: str = ""
    tool: str | None = None
    """The tool that waits for the answer."""
    arguments: Any = None
    """The tool's arguments, or other JSON data that describes the request."""


@dataclass(frozen=True)
class TurnInput:
    """What starts a turn: a message, or the answers to all open requests."""

    text: str = ""
    files: tuple[File, ...] = ()
    data: Any = None
    """JSON data."""
    answers: Mapping[str, Any] | None = None
    """By request id; None for a message."""


@dataclass(frozen=True)
class TurnResponse:
    """How a turn has ended."""

    text: str = ""
    output: Any = None
    """The agent's structured output as JSON data; None if it has responded with text alone."""
    files: tuple[File, ...] = ()
    requests: tuple[InputRequest, ...] = ()
    """If there are any, the conversation waits for their answers."""


@dataclass(frozen=True)
class HistoryEntry:
    """One side of a finished turn: its input, with the role ``"user"``, or its response."""

    turn_id: str
    role: Literal["user", "assistant"]
    finished: datetime
    text: str = ""
    files: tuple[File, ...] = ()
    data: Any = None
    """The input's ``data``, or the response's ``output``."""
    answers: Mapping[str, Any] | None = None
    requests: tuple[InputRequest, ...] = ()
    cancelled: bool = False
    """Whether the turn was rolled back later, because its requests were dismissed."""


@dataclass(frozen=True)
class TextDelta:
    """The next characters of the agent's text."""

    text: str


@dataclass(frozen=True)
class ToolCall:
    """The agent calls a tool."""

    id: str
    name: str
    arguments: Any = None


@dataclass(frozen=True)
class ToolResult:
    """The tool call with this id has ended."""

    id: str
    name: str
    result: Any = None
    is_error: bool = False


TurnPart: TypeAlias = TextDelta | ToolCall | ToolResult

_PARTS: dict[str, type[TurnPart]] = {"text": TextDelta, "tool_call": ToolCall, "tool_result": ToolResult}
_KINDS = {cls: kind for kind, cls in _PARTS.items()}


def to_json(value: Any) -> Any:
    """A value as JSON data. Models and dataclasses become objects, bytes Base64, and unknown objects their text."""
    return to_jsonable_python(value, bytes_mode="base64", inf_nan_mode="null", fallback=str)


def dump(message: TurnInput | TurnResponse | InputRequest) -> dict[str, Any]:
    """A message as JSON data, without the fields that have their default."""
    data = {}
    for member in fields(message):
        value = getattr(message, member.name)
        if value is member.default or (member.default in ("", ()) and not value):
            continue
        if member.name == "requests":
            data[member.name] = list(map(dump, value))
        else:
            data[member.name] = msgspec.to_builtins(list(value)) if member.name == "files" else to_json(value)
    return data


def load(cls: type[T], data: Any) -> T:
    """The inverse of ``dump``. Raises ValueError, which names the field."""
    try:
        return msgspec.convert(data, cls)
    except msgspec.ValidationError as error:
        raise ValueError(f"invalid {cls.__name__}: {error}") from None


@dataclass
class ConversationTurn:
    """Asks for a turn."""

    input: dict[str, Any]
    id: str = ""
    """Empty for a call that needs no deduplication."""


@dataclass
class ConversationPart:
    """A ``TurnPart`` on the wire."""

    kind: str
    part: dict[str, Any]

    @classmethod
    def of(cls, part: TurnPart) -> ConversationPart:
        """Wrap a part."""
        return cls(_KINDS[type(part)], {"text": part.text} if type(part) is TextDelta else to_json(vars(part)))

    def read(self) -> TurnPart:
        """Unwrap it."""
        return _PARTS[self.kind](**self.part)


@dataclass
class ConversationResponse:
    """The response to ``ConversationTurn``."""

    response: dict[str, Any]
    behind: str = ""
    """If set, the call did not run: it must wait for the submitted turn with this id."""

    def read(self) -> TurnResponse:
        """Unwrap it."""
        return load(TurnResponse, self.response)


@dataclass
class ConversationQuery:
    """Asks for the open requests and some finished turns. It doesn't wait for a running turn."""

    last: int | None = 0
    """How many of the latest turns; None for all."""
    turn_id: str = ""
    """Asks for this turn instead."""


@dataclass
class ConversationView:
    """The response to ``ConversationQuery``."""

    turns: list[dict[str, Any]]
    requests: list[dict[str, Any]]


@dataclass
class ConversationDismissal:
    """Drops the open requests, and rolls back the turns that have led to them."""

    turn_id: str = ""
    """If set, only if this turn has made the requests."""


RESPONSE_SERIALIZERS: list[JsonSerializer[Any]] = [
    JsonSerializer(ConversationPart),
    JsonSerializer(ConversationResponse),
    JsonSerializer(ConversationTurn),
]
"""For a process that reads a job without having sent anything."""
