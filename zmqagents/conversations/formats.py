"""What ``import_messages`` and ``export_messages`` send, and what they need from a framework."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from pkgutil import resolve_name
from typing import Any, Protocol, TypeAlias, cast

from zmqagents.conversations.messages import TextEdit, ToolCall, ToolResult, TurnInput

ShownPart: TypeAlias = TurnInput | TextEdit | ToolCall | ToolResult

FORMATS = {name: f"zmqagents.{name}.message_format" for name in ("langgraph", "openai_agents", "pydantic_ai")}
"""The modules that implement ``MessageFormat``, by framework. They are imported when needed."""


@dataclass(repr=False)
class ConversationImport:
    """Begins a conversation with a framework's messages, in their JSON form."""

    messages: list[Any]
    values: dict[str, Any]
    """A graph's other keys."""
    time: str = ""
    """The ``finished`` of every turn; empty for now."""


@dataclass(repr=False)
class ConversationExport:
    """Asks for the JSON form of the agent's messages. It is also the response."""

    framework: str = ""
    messages: list[Any] = field(default_factory=list)


class MessageFormat(Protocol):
    """The functions that convert one framework's messages."""

    def load(self, data: Any) -> Any:
        """Return a message from its JSON form. The error for an invalid one may quote it."""

    def parts_of(self, messages: list[Any]) -> Iterator[ShownPart]:
        """Yield what the history shows. A result needs no name; a call without one needs a result, but is not shown."""

    async def state_of(self, adapter: Any, messages: list[Any], values: dict[str, Any]) -> Any:
        """Return the adapter's state with these messages, and with a graph's other values. Raises ValueError."""

    async def exported(self, adapter: Any, state: Any) -> list[Any]:
        """Return the JSON form of the messages in the adapter's state."""


def format_of(framework: str) -> MessageFormat:
    """Return the format with this name in ``FORMATS``."""
    return cast("MessageFormat", resolve_name(FORMATS[framework]))
