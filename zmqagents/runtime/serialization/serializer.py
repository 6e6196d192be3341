"""The base class of our serializers, with the interface of AutoGen's ``MessageSerializer``.

``serialize`` and ``deserialize`` raise SerializationError and nothing else. They call ``write`` and ``read``. The
registry calls those directly and converts errors itself, which saves a call on the hot path.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable
from functools import partial
from typing import Any

from zmqagents.errors import SerializationError
from zmqagents.protocol.wire.frames import MessagePayload, Part
from zmqagents.runtime.serialization import content_types
from zmqagents.runtime.serialization.annotations import find
from zmqagents.runtime.serialization.attachments import write_into, writing
from zmqagents.runtime.serialization.json_text import LongText
from zmqagents.runtime.serialization.names import describe
from zmqagents.runtime.serialization.review import check_validators, tagged_with_zones
from zmqagents.runtime.serialization.rows import check_rows
from zmqagents.runtime.serialization.shape import bounded
from zmqagents.runtime.serialization.validators import needs_review
from zmqagents.runtime.serialization.zones import zone_tree

_SURROGATE = re.compile("[\ud800-\udfff]")


class Serializer[T]:
    """Serializes one class in one content type."""

    cls: type[T]
    type_name: str
    data_content_type: str

    write: Callable[[Any], bytes | LongText]
    """The encoder behind ``serialize``. It raises what the underlying library raises."""

    read: Callable[[Part], Any]
    """The decoder behind ``deserialize``. It accepts memory views too, and raises what the library or class does."""

    fits: Callable[[Any], bool] | None = None
    """Whether a message is represented without loss; None if that is always so."""

    write_zoned: Callable[[Any, Any], bytes] | None = None
    """The ``write`` of a binary format, which also takes the message's zone tree."""

    def serialize(self, message: T) -> bytes:
        """Encode a message. Raises SerializationError."""
        try:
            payload = bytes(write_into(None, self.write, message))
            if (writing.needs_review or needs_review(message.__class__)) and not writing.is_form:
                return self.review(message, payload)
            return payload
        except Exception as error:  # noqa: BLE001 - the message class may raise anything
            raise unwritable(message, error) from bounded(error)

    def review(self, message: Any, payload: bytes) -> bytes:
        """Return what ``write`` gave, with the time zones. Raises UnfitError if the message wouldn't arrive equal."""
        try:
            check_rows(message)
            zones = zone_tree(message)
            if zones and self.write_zoned is not None:
                payload = self.write_zoned(message, zones)
            elif zones and self.data_content_type == content_types.TAGGED_JSON:
                payload = bytes(tagged_with_zones(message, payload, zones, is_plain=False))
            if self.fits is None or self.fits(message):  # else the caller has chosen a format with losses
                check_validators(message, partial(self.read, payload))
            return payload
        finally:
            writing.needs_review = False

    def deserialize(self, payload: bytes) -> T:
        """Decode a payload. Raises SerializationError."""
        try:
            message: T = self.read(payload)
        except Exception as error:  # noqa: BLE001 - the message class may raise anything
            raise unreadable(self.type_name, self.data_content_type, payload, error) from bounded(error)
        return message

    def __repr__(self) -> str:
        return f"{type(self).__name__}({describe(self.cls)}, type_name={self.type_name!r})"


def unwritable(message: Any, error: BaseException) -> SerializationError:
    """Return the error for a message that can't be written. It names the field if the format's library doesn't."""
    reason = str(bounded(error))
    path = None
    with contextlib.suppress(RecursionError):
        if isinstance(error, OverflowError):
            path = find(message, lambda value: isinstance(value, int) and not -(2**63) <= value < 2**64)
        elif "surrogates not allowed" in reason:  # pydantic wraps the UnicodeEncodeError
            path = find(message, lambda value: isinstance(value, str) and _SURROGATE.search(value))
    prefix = f"{'.'.join(path)}: " if path else ""
    return SerializationError(f"a message of class {describe(type(message))} can't be serialized: {prefix}{reason}")


def unreadable(type_name: str, content_type: str, payload: MessagePayload, error: BaseException) -> SerializationError:
    """Return the error for a payload that can't be read."""
    reason = str(bounded(error))
    failure = SerializationError(
        f"a payload of type {type_name!r} ({content_type}, {len(payload):,} bytes) can't be read: {reason}"
    )
    failure.unreadable_type = type_name
    failure.reason = reason
    return failure
