"""The two JSON codecs for dataclasses and pydantic models.

``application/json`` is AutoGen's plain JSON: an object with the fields, readable by any peer. For most classes it loses
nothing; ``JsonSerializer.fits`` tells whether that is true of a message.

``application/vnd.zmqagents.tagged+json`` is ``{"value": <the plain JSON>, "types": <type table>}`` and never loses
anything. The type table (see ``shape``) names the classes that the annotations don't determine, such as those of the
messages in AgentChat's teams. ``types`` is omitted if it would be empty.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from msgspec import json
from pydantic import BaseModel

from zmqagents.protocol.wire.frames import Part
from zmqagents.runtime.serialization import content_types, large_json, names
from zmqagents.runtime.serialization.fast import msgspec_reads
from zmqagents.runtime.serialization.serializer import Serializer
from zmqagents.runtime.serialization.shape import UnfitError, split
from zmqagents.runtime.serialization.tagged.compiler import instance_of
from zmqagents.runtime.serialization.tagged.instances import Instance

T = TypeVar("T")

_encode = json.Encoder().encode


class StructuredSerializer(Serializer[T]):
    """A serializer for one dataclass or pydantic model. ``type_name`` can tell it from another class of that name.

    Raises TypeError if ``cls`` is neither.
    """

    def __init__(self, cls: type[T], *, type_name: str | None = None) -> None:
        if not names.is_structured(cls):
            raise TypeError(f"{cls!r} is neither a dataclass nor a pydantic model")
        self.cls = cls
        self.type_name = type_name or names.type_name(cls)


class JsonSerializer(StructuredSerializer[T]):
    """Plain JSON, as AutoGen's own serializers write it."""

    data_content_type = content_types.JSON

    def __init__(self, cls: type[T], *, type_name: str | None = None) -> None:
        super().__init__(cls, type_name=type_name)
        instance = instance_of(cls)
        self.fits = None if instance.closed else instance.exact
        if issubclass(cls, BaseModel):
            self.write = _model_writer
            self.read = _model_reader(cls)
        elif msgspec_reads(cls):
            self.write = large_json.writer(cls, _encode)
            self.read = large_json.reader(cls, json.Decoder(cls).decode)
        else:
            self.write = lambda message: _encode(instance.dump(message, binary=False)[0])
            self.read = lambda payload: instance.load(json.decode(payload), {})


class TaggedJsonSerializer(StructuredSerializer[T]):
    """Plain JSON with a type table for the classes that it doesn't tell."""

    data_content_type = content_types.TAGGED_JSON

    def __init__(self, cls: type[T], *, type_name: str | None = None) -> None:
        super().__init__(cls, type_name=type_name)
        instance = instance_of(cls)
        self.write = lambda message: _encode(_document(instance, message))
        self.read = lambda payload: _from_document(instance, json.decode(payload))


def _document(instance: Instance, message: Any) -> dict[str, Any]:
    data, tables = instance.dump(message, binary=False)
    return {"value": data, "types": tables} if tables else {"value": data}


def _from_document(instance: Instance, document: Any) -> Any:
    value, table = open_document(document)
    key, tables = split(table)
    if key is not None:
        raise UnfitError("the class of the message itself is no part of the type table")
    return instance.load(value, tables)


def open_document(document: Any) -> tuple[Any, Any]:
    """The value and the type table of a tagged document. Raises UnfitError."""
    if type(document) is not dict or "value" not in document:
        raise UnfitError('expected {"value": ..., "types": ...}')
    return document["value"], document.get("types")


def _model_writer(message: Any) -> bytes:
    text: str = message.model_dump_json(warnings=False)
    return text.encode("utf-8")


def _model_reader(cls: type[Any]) -> Callable[[Part], Any]:
    def read(payload: Part) -> Any:
        return cls.model_validate_json(bytes(payload), by_alias=True, by_name=True)

    return read
