"""Converts messages, results and exceptions to their stored form, and back."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from autogen_core import UnknownPayload

from zmqagents.errors import MessageTooLargeError, SerializationError
from zmqagents.protocol.wire.frames import Error, ErrorCode
from zmqagents.protocol.wire.records import Record
from zmqagents.runtime.durable.message import Payload
from zmqagents.runtime.flow_control import limit_bytes
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry
from zmqagents.runtime.serialization.lookup import loaded_class
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.state import decode_state, encode_state

STATE_VALUE = "@value"
"""The type name of a step's result that is no message. It is encoded as the member ``value`` of an agent's state."""


class Codec:
    """Payloads are limited to half of ``max_message_bytes``, since they travel inside JSON operations."""

    def __init__(self, payloads: PayloadRegistry, exceptions: ExceptionRegistry, max_message_bytes: int) -> None:
        self._payloads = payloads
        self._exceptions = exceptions
        self._max_message_bytes = max_message_bytes
        self.max_bytes = max_message_bytes // 2

    def encode(self, message: Any, reader: Record | None = None) -> Payload:
        """Raises SerializationError or MessageTooLargeError."""
        type_name, content_type, payload = self._payloads.encode(message, {} if reader is None else reader.readable)
        _check_size(len(payload), limit_bytes(self._max_message_bytes, reader) // 2)
        return type_name, content_type, bytes(payload)

    def encode_own(self, value: Any) -> Payload:
        """As ``encode``, for what only hosts read. It may also be anything that a state can hold, such as a date."""
        try:
            payload = self.encode(value)
            self.decode(payload, response=True)  # else the error would come days later, in a replay
        except SerializationError as error:
            try:
                payload = STATE_VALUE, "application/json", encode_state({"value": value})
            except SerializationError:
                raise error from None
            _check_size(len(payload[2]), self.max_bytes)
        return payload

    def decode(self, payload: Payload, *, response: bool = False) -> Any:
        """Raises SerializationError, also if the class is unknown."""
        message = self._payloads.decode_response(*payload) if response else self._payloads.decode(*payload)
        if type(message) is UnknownPayload:
            raise SerializationError(
                f"message type {payload[0]!r} as {payload[1]} is unknown to the process that has to read it: import"
                " its class there, or register it with runtime.add_message_serializer(...)"
            )
        return message

    def decode_own(self, payload: Payload, module: str) -> Any:
        """The inverse of ``encode_own``. No handler need name the class, if its module is loaded."""
        if payload[0] == STATE_VALUE:
            return decode_state(payload[2])["value"]
        if (cls := loaded_class(payload[0], [module])) is not None:
            with suppress(SerializationError):  # another class has its name by now
                self._payloads.add_class(cls)
        return self.decode(payload, response=True)

    def decode_or_unknown(self, payload: Payload) -> Any:
        """As ``decode``, for a process that only displays it: an unknown class gives an ``UnknownPayload``."""
        if payload[0] == STATE_VALUE:
            return decode_state(payload[2], lenient=True)["value"]
        return self._payloads.decode_response(*payload)

    def are_equal(self, one: Payload, other: Payload) -> bool:
        """Whether they hold equal messages. The bytes may still differ, for example in the order of a set."""
        try:
            return one == other or (one[0] == other[0] and bool(self.decode(one) == self.decode(other)))
        except ValueError:  # one is unreadable, or has arrays, whose comparison has no truth value
            return False

    def encode_error(self, error: BaseException) -> tuple[str, str, bytes]:
        """Class name, text and detail."""
        frame = self._exceptions.encode(0, ErrorCode.RAISED, error, self.max_bytes // 2)
        return frame.exception, frame.text[: self.max_bytes // 16], frame.payload

    def decode_error(self, stored: tuple[str, str, bytes]) -> BaseException:
        """The exception, or a RemoteCallError if its class is not registered."""
        return self._exceptions.decode(Error(0, ErrorCode.RAISED, *stored), "the process that ran the job")


def _check_size(size_bytes: int, max_bytes: int) -> None:
    if size_bytes > max_bytes:
        raise MessageTooLargeError(size_bytes, max_bytes)
