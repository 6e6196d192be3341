"""The built-in serializers of a class, in order of preference."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, get_origin

from autogen_core import MessageSerializer
from google.protobuf.message import Message

from zmqagents.protocol.wire.frames import Part
from zmqagents.runtime.autogen_compat import (
    DataclassJsonMessageSerializer,
    ProtobufMessageSerializer,
    PydanticJsonMessageSerializer,
)
from zmqagents.runtime.serialization.json_codecs import JsonSerializer, TaggedJsonSerializer
from zmqagents.runtime.serialization.long_text import LongText
from zmqagents.runtime.serialization.names import is_message_class, is_structured
from zmqagents.runtime.serialization.serializer import Serializer
from zmqagents.runtime.serialization.values import VALUE_SERIALIZERS, ValueSerializer


class ClassCodec(NamedTuple):
    """How one class is written and read in one content type."""

    content_type: str
    write: Callable[[Any], bytes | LongText]
    read: Callable[[Part], Any]
    fits: Callable[[Any], bool] | None = None
    """Whether a message is represented without loss; None if that is always so."""

    @classmethod
    def of(cls, serializer: Any) -> ClassCodec:
        """The parts of a ``MessageSerializer`` that the registry needs."""
        if isinstance(serializer, Serializer):
            return cls(serializer.data_content_type, serializer.write, serializer.read, serializer.fits)
        serialize, deserialize = serializer.serialize, serializer.deserialize
        origin = f"{type(serializer).__name__}.serialize"
        return cls(
            serializer.data_content_type,
            lambda message: as_bytes(serialize(message), origin),
            lambda payload: deserialize(bytes(payload)),
        )


def as_bytes(payload: object, origin: str) -> bytes:
    """A payload from the user's code. Raises TypeError, naming ``origin``, if it is not bytes-like."""
    if type(payload) is bytes:
        return payload
    if isinstance(payload, (bytes, bytearray, memoryview)):
        return bytes(memoryview(payload))  # a subclass may override bytes()
    raise TypeError(f"{origin} gave {type(payload).__name__} instead of bytes")


def builtin_codecs(cls: type[Any]) -> tuple[ClassCodec, ...]:
    """The codecs of a class, best first; empty if it isn't a message class.

    Plain JSON comes first, and is used if it loses nothing. Then tagged JSON, which never does. Last, for receivers
    that read nothing else, plain JSON whatever it loses.
    """
    if cls in VALUE_SERIALIZERS:
        return tuple(map(ClassCodec.of, VALUE_SERIALIZERS[cls]))
    if not is_message_class(cls):
        return ()
    if issubclass(cls, Message):
        return (ClassCodec.of(ProtobufMessageSerializer(cls)),)
    serializer = JsonSerializer(cls)
    plain = ClassCodec.of(serializer)
    return (
        plain._replace(write=serializer.write_fitting),
        ClassCodec.of(TaggedJsonSerializer(cls)),
        plain._replace(fits=None),
    )


def is_builtin(serializer: Any) -> bool:
    """Whether a serializer does the same as the built-in ones (AutoGen's own and our two JSON codecs)."""
    autogens = {DataclassJsonMessageSerializer, PydanticJsonMessageSerializer, ProtobufMessageSerializer}
    return type(serializer) in {JsonSerializer, TaggedJsonSerializer, ValueSerializer, *autogens}


def fallback_serializers(annotation: Any) -> list[MessageSerializer[Any]]:
    """Our serializers for a message type that AutoGen has none for."""
    cls = get_origin(annotation) or annotation
    if is_structured(cls):
        return [JsonSerializer(cls), TaggedJsonSerializer(cls)]
    return list(VALUE_SERIALIZERS.get(cls, ()))
