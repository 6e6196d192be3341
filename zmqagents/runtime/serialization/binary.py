"""MessagePack and CBOR for dataclasses and pydantic models. Users choose them with ``add_message_serializer``.

The payload is a map of the message's fields, with bytes and non-finite floats in the format's own representation. If
the annotations don't determine all classes, it is ``{"$value": <that map>, "$types": <type table>}``. The map has
the unset tree under ``$unset``, if its class ignores unknown fields, so that a plain reader can decode it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
from pydantic import RootModel

from zmqagents.protocol.wire.frames import Part
from zmqagents.runtime.serialization import content_types
from zmqagents.runtime.serialization.batches import converter_of
from zmqagents.runtime.serialization.foreign_data import Corrector, corrected
from zmqagents.runtime.serialization.json_codecs import StructuredSerializer
from zmqagents.runtime.serialization.tagged.compiler import instance_of
from zmqagents.runtime.serialization.tagged.instances import restoring
from zmqagents.runtime.serialization.unset import restored, unset_tree
from zmqagents.runtime.serialization.zones import ZONES

_VALUE = "$value"
_TYPES = "$types"
_UNSET = "$unset"

# Some languages have one type for strings and bytes. The shapes would take the string for JSON's Base64.
_CORRECTOR = Corrector(str.encode, in_dataclasses=True)


class MsgpackSerializer[T](StructuredSerializer[T]):
    """MessagePack. Integers are limited to 64 bits.

    Args:
        cls: A dataclass or pydantic model.
        type_name: Replaces the class name on the wire, to distinguish two classes of the same name.

    Raises:
        TypeError: If ``cls`` is neither a dataclass nor a pydantic model.
    """

    data_content_type = content_types.MSGPACK

    def __init__(self, cls: type[T], *, type_name: str | None = None) -> None:
        import msgpack  # noqa: PLC0415 - few processes use it

        super().__init__(cls, type_name=type_name)
        self.write = self.write_zoned = _writer(cls, msgpack.packb, pack_rows=msgspec.msgpack.encode)
        # With timestamp=3, a timestamp becomes a datetime.
        self.read = _reader(cls, partial(msgpack.unpackb, strict_map_key=False, timestamp=3))


class CborSerializer[T](StructuredSerializer[T]):
    """CBOR (RFC 8949).

    Args:
        cls: A dataclass or pydantic model.
        type_name: Replaces the class name on the wire, to distinguish two classes of the same name.

    Raises:
        TypeError: If ``cls`` is neither a dataclass nor a pydantic model.
    """

    data_content_type = content_types.CBOR

    def __init__(self, cls: type[T], *, type_name: str | None = None) -> None:
        import cbor2  # noqa: PLC0415 - few processes use it

        super().__init__(cls, type_name=type_name)
        self.write = self.write_zoned = _writer(cls, cbor2.dumps, pack_rows=cbor2.dumps)
        self.read = _reader(cls, cbor2.loads)


def ignores_unknown_fields(cls: type[Any]) -> bool:
    """Return whether a payload of this class can carry the unset tree."""
    return not issubclass(cls, RootModel) and getattr(cls, "model_config", {}).get("extra") in {None, "ignore"}


def _writer(cls: type[Any], pack: Callable[[Any], bytes], *, pack_rows: Callable[[Any], bytes]) -> Callable[..., bytes]:
    """Return the class's ``write``. ``pack_rows`` gives the bytes of ``pack``, but its errors needn't be the same."""
    instance = instance_of(cls)
    converter = converter_of(cls)
    carries_unset = ignores_unknown_fields(cls)

    def write(message: Any, zones: Any = None) -> bytes:
        if converter is not None and not zones:
            with suppress(Exception):  # the shapes write what is irregular, or raise the error that names the field
                return pack_rows(converter.dump([message])[0])
        data, tables = instance.dump(message, binary=True)
        if carries_unset and (unset := unset_tree(message)):
            data[_UNSET] = unset
        if carries_unset and zones:
            data.setdefault(_UNSET, {})[ZONES] = zones
        return pack({_VALUE: data, _TYPES: tables} if tables else data)

    return write


def _reader(cls: type[Any], unpack: Callable[[Part], Any]) -> Callable[[Part], Any]:
    instance = instance_of(cls)
    carries_unset = ignores_unknown_fields(cls)
    may_correct = _CORRECTOR.concerns(cls, with_decimals=False)
    converter = converter_of(cls)

    def load(data: Any, tables: dict[str, Any]) -> Any:
        if converter is not None and not tables:
            with suppress(Exception):  # as in ``write``
                return converter.load([data])[0]
        return instance.load(data, tables)

    def read(payload: Part) -> Any:
        data = unpack(payload)
        tables = {}
        if isinstance(data, dict) and data.keys() == {_VALUE, _TYPES} and isinstance(data[_TYPES], dict):
            tables = data[_TYPES]
            data = data[_VALUE]
        elif may_correct:  # only Python sends a type table
            data = corrected(data, _CORRECTOR.corrections(cls, data))
        unset = data.pop(_UNSET, None) if carries_unset and isinstance(data, dict) else None
        with restoring():
            message = load(data, tables)
        return restored(message, unset)

    return read
