"""Sends the parts of a turn to its caller. All of this runs for each token."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TypeGuard, assert_never

from msgspec import Struct, json

from zmqagents.conversations.messages import (
    ConversationPart,
    CustomEvent,
    ReasoningDelta,
    TextDelta,
    ToolCall,
    ToolResult,
    TurnPart,
)
from zmqagents.conversations.tool_errors import ToolErrors
from zmqagents.runtime.api.agents import send_part
from zmqagents.runtime.api.current_job import send_piece
from zmqagents.runtime.api.records import Payload
from zmqagents.runtime.api.serialization import content_types


class _TextFrom(Struct, frozen=True, gc=False):
    """Wraps the texts of one source."""

    source: str
    cls: type[TextDelta | ReasoningDelta]

    def __call__(self, text: str) -> ConversationPart:
        if self.cls is ReasoningDelta:
            return ConversationPart.of(ReasoningDelta(text, self.source))
        return ConversationPart("text", {"text": text}, self.source)


def send_turn_part(tool_errors: ToolErrors, part: TurnPart) -> Awaitable[None]:
    """Stream a part to a ``Conversation``."""
    if _is_plain_text(part) and not tool_errors.within(part.text):  # a note is for one part, so that isn't joined
        return send_piece(part.text, _TextFrom(part.source, type(part)), _encode)
    message = ConversationPart.of(part)
    message.tool_errors = tool_errors.within([message.part, message.custom, message.reasoning]) or None
    return send_part(message)


def _is_plain_text(part: TurnPart) -> TypeGuard[TextDelta | ReasoningDelta]:
    """Return whether a part is text that a step may store joined with its neighbors.

    Nothing enforces the annotations. An empty text begins a message, which joining would erase.
    """
    if not isinstance(part, TextDelta | ReasoningDelta):
        return False
    return isinstance(part.text, str) and part.text != "" and type(part.source) is str  # type: ignore[redundant-expr]


async def send_text(_: ToolErrors, part: TurnPart) -> None:
    """Stream a part to a caller that has sent a plain string, and takes only text."""
    if isinstance(part, TextDelta) and part.text != "":
        await (send_piece(part.text, str) if _is_plain_text(part) else send_part(part.text))
    elif not isinstance(part, (TextDelta, ReasoningDelta, ToolCall, ToolResult, CustomEvent)):
        assert_never(part)


def _encode(message: ConversationPart) -> Payload | None:
    """Encode a part faster than the runtime, which spends most of its time on proving that JSON loses nothing."""
    try:
        return ConversationPart.__name__, content_types.JSON, json.encode(message)
    except UnicodeEncodeError, TypeError:  # a lone surrogate, or a subclass of str
        return None
