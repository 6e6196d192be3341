"""The document of tagged JSON: ``{"value": ..., "types": ..., "unset": ...}`` (SPEC.md section 8.7)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from zmqagents.protocol.wire.frames import Part
from zmqagents.runtime.serialization import content_types, json_text
from zmqagents.runtime.serialization.shape import TypeTable, UnfitError
from zmqagents.runtime.serialization.tagged.instances import restoring
from zmqagents.runtime.serialization.unset import restore_unset, unset_tree

_PLAIN_START = b'{"plain":true,'


class _Document(msgspec.Struct, omit_defaults=True):
    value: msgspec.Raw
    types: Any = None
    unset: Any = None


_parse = msgspec.json.Decoder(_Document).decode


def write(message: Any, data: Any, table: TypeTable | None) -> bytes:
    """The document for a message with this plain data and type table."""
    optional = {"types": table, "unset": unset_tree(message)}
    return json_text.encode({"value": data} | {name: member for name, member in optional.items() if member})


def wrap_plain(message: Any, plain: bytes) -> bytes:
    """The document for a message whose plain JSON lacks only the unset tree."""
    return b'%b"value":%b,"unset":%b}' % (_PLAIN_START, plain, json_text.encode(unset_tree(message)))


def read(payload: Part, load: Callable[[Any, Any], Any], read_plain: Callable[[Part], Any] | None = None) -> Any:
    """The message, built by ``load(data, table)``, or by ``read_plain`` if the document wraps plain JSON."""
    if read_plain is not None and payload[: len(_PLAIN_START)] == _PLAIN_START:
        wrapper = _parse(payload)
        message, unset = read_plain(bytes(wrapper.value)), wrapper.unset
    else:
        document = json_text.decode(payload)
        if type(document) is not dict or "value" not in document:
            raise UnfitError('expected {"value": ..., "types": ...}')
        with restoring():
            message, unset = load(document["value"], document.get("types")), document.get("unset")
    restore_unset(message, unset)
    return message


def simplified(content_type: str, payload: bytes) -> tuple[str, bytes]:
    """The payload as release 0.1.0 wrote it: without the unset tree, and as plain JSON if it has no type table."""
    if content_type != content_types.TAGGED_JSON:
        return content_type, payload
    try:
        document = _parse(payload)
    except (ValueError, RecursionError):
        return content_type, payload
    if document.types is None:
        return content_types.JSON, bytes(document.value)
    return content_type, json_text.encode(_Document(document.value, document.types)) if document.unset else payload
