"""The largest message between two processes: what one may send and the other accepts."""

from __future__ import annotations

from zmqagents.errors import MessageTooLargeError
from zmqagents.protocol.wire.frames import MessagePayload
from zmqagents.protocol.wire.records import Record


def limit_bytes(own_limit_bytes: int, reader: Record | None) -> int:
    """The limit for messages to ``reader``. Larger ones would break the connection."""
    if reader is None or not reader.max_payload_bytes:
        return own_limit_bytes
    return min(own_limit_bytes, reader.max_payload_bytes)


def check_size(payload: MessagePayload, own_limit_bytes: int, reader: Record | None) -> None:
    """Raises MessageTooLargeError, with both figures, if the payload is too large for ``reader``."""
    size = len(payload)
    if size > own_limit_bytes or (reader is not None and 0 < reader.max_payload_bytes < size):
        raise MessageTooLargeError(size, limit_bytes(own_limit_bytes, reader))


def least_bytes(message: object) -> int:
    """A cheap lower bound of the payload's size, so that most large messages are serialized only once."""
    size_bytes = 0
    for value in getattr(message, "__dict__", {}).values():
        if type(value) is str or type(value) is bytes:
            size_bytes += len(value)
    return size_bytes
