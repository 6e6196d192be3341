"""Payloads that pass through a process which doesn't know their classes, such as a gateway or a sidecar."""

from __future__ import annotations

import asyncio
from functools import lru_cache
from typing import Any

from autogen_core import UnknownPayload

from zmqagents.errors import SerializationError
from zmqagents.protocol.wire.frames import MessagePayload
from zmqagents.runtime.serialization.attachments import Encoded
from zmqagents.runtime.serialization.content_types import unmarked
from zmqagents.runtime.serialization.exceptions import wire_text
from zmqagents.runtime.serialization.registry import Accepts, PayloadRegistry, as_foreign, encode_unchanged

_RELAYED = "_zmqagents_is_relayed"


class OpaquePayload(UnknownPayload):
    """An encoded message. Agents receive it unchanged, whereas an ``UnknownPayload`` would be refused."""

    sent: asyncio.Future[None] | None = None
    """A future that is created when the message is queued, and done once it is sent. An event's recipients share it."""

    @staticmethod
    @lru_cache(maxsize=4_096)
    def named(type_name: str) -> type[OpaquePayload]:
        """Return a subclass for messages of this type, since statistics, spans and ``inspect`` show class names."""
        name = wire_text(type_name).replace("\0", "")  # it may not have been validated yet, and ``type`` would raise
        return type(name, (OpaquePayload,), {})


def shown_class(message: Any) -> type:
    """Return the class by which a message is named: its own, or for an ``UnknownPayload`` that of its type name."""
    return OpaquePayload.named(str(message.type_name)) if type(message) is UnknownPayload else type(message)


def mark_relayed(request: UnknownPayload) -> None:
    """Say that the caller only passes the response's JSON on, so that decoding it would be wasted."""
    vars(request)[_RELAYED] = True


def is_relayed(request: UnknownPayload) -> bool:
    """Return whether ``mark_relayed`` was called for the request."""
    return _RELAYED in vars(request)


class OpaquePayloads(PayloadRegistry):
    """Reads every message as an ``OpaquePayload``, in one of the content types that its final reader knows."""

    def __init__(self, content_types: tuple[str, ...], *, is_foreign: bool = False) -> None:
        """With ``is_foreign``, what it encodes is marked, since a receiver or a store can't see that it is from C#."""
        super().__init__()
        self._is_foreign = is_foreign
        self._content_types = content_types

    def readable(self) -> dict[str, tuple[str, ...]]:
        """Return the content types that the final reader knows, which are the same for all message types."""
        return {"*": self._content_types} if self._content_types else {}

    def name_of_message(self, message: Any) -> str:
        """Return a message's type name, which an opaque payload carries."""
        return message.type_name if isinstance(message, OpaquePayload) else super().name_of_message(message)

    def encode(
        self, message: Any, accepts: Accepts, *, compact: bool = False, direct: bool = False
    ) -> tuple[str, str, Encoded]:
        """Encode a message, passing an opaque payload through unchanged. No other is worth a faster form."""
        encode = encode_unchanged if isinstance(message, OpaquePayload) else super().encode
        name, content_type, payload = encoded = encode(message, accepts)
        return as_foreign((name, content_type, bytes(payload)), accepts) if self._is_foreign else encoded

    def from_foreign(self, type_name: str, content_type: str, payload: MessagePayload) -> MessagePayload:
        """Return the payload as it is, since no Python class of this process reads it."""
        return payload

    def decode(self, type_name: str, content_type: str, payload: MessagePayload) -> OpaquePayload:
        """Wrap a payload without decoding it. Raises SerializationError if its reader doesn't know the content type."""
        if content_type not in self._content_types:
            known = ", ".join(self._content_types)
            raise SerializationError(f"{type_name!r} came as {content_type}, and its reader knows only {known}")
        return OpaquePayload(type_name, content_type, unmarked(content_type, bytes(payload)))
