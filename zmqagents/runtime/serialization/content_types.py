"""The content types of payloads."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from autogen_core import JSON_DATA_CONTENT_TYPE, PROTOBUF_DATA_CONTENT_TYPE

JSON = JSON_DATA_CONTENT_TYPE
TAGGED_JSON = "application/vnd.zmqagents.tagged+json"
UNCHECKED_JSON = f"{TAGGED_JSON};unchecked"
"""Occurs only in records, for a class whose fields may contradict their annotations. See ``lenient.py``."""
COLUMNS = "application/vnd.zmqagents.columns;classes="
"""Is followed by a hash of the message's classes. See ``columns.py``."""
MSGPACK = "application/msgpack"
CBOR = "application/cbor"
PROTOBUF = PROTOBUF_DATA_CONTENT_TYPE
OCTETS = "application/octet-stream"

OF_AUTOGEN = JSON, PROTOBUF
"""What a gateway announces for a Python worker of AutoGen's, which reads a model's bytes as text."""

FOREIGN_MARK = b"\t"
"""Ends plain JSON whose sender doesn't have the Python class; see ``foreign_json``."""


def read_as(readable: Mapping[str, Sequence[str]], type_name: str) -> Sequence[str]:
    """Return the content types in which a process's record says it reads a message type; empty if unspecified."""
    return readable.get(type_name) or readable.get("*") or ()


def without_columns(readable: Sequence[str]) -> tuple[str, ...]:
    """Return the content types without the one that only a process with the same classes can use."""
    return tuple(one for one in readable if not one.startswith(COLUMNS))


def marked(content_type: str, payload: bytes) -> bytes:
    """Return the payload with ``FOREIGN_MARK``, if it is plain JSON."""
    return payload + FOREIGN_MARK if content_type == JSON and not payload.endswith(FOREIGN_MARK) else payload


def unmarked(content_type: str, payload: bytes) -> bytes:
    """Return the payload as its sender has written it."""
    return payload.removesuffix(FOREIGN_MARK) if content_type == JSON else payload
