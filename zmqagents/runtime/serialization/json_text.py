"""JSON for plain data that may contain lone surrogates, such as half an emoji from a truncated string.

JSON has escapes for them, but msgspec refuses these. The standard library, which is slower, takes over then.
"""

from __future__ import annotations

import json
import re
from typing import Any

import msgspec

from zmqagents.protocol.wire.frames import Part
from zmqagents.runtime.serialization.annotations import find

_encode = msgspec.json.Encoder().encode
_ESCAPED_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F]")
_SURROGATE_PAIR = re.compile("[\ud800-\udbff][\udc00-\udfff]")


def encode(data: Any) -> bytes:
    """Raises UnicodeEncodeError for two surrogates that a reader would merge into one character."""
    try:
        return _encode(data)
    except UnicodeEncodeError:
        if find(data, lambda item: isinstance(item, str) and _SURROGATE_PAIR.search(item)) is not None:
            raise
        return json.dumps(data, separators=(",", ":"), allow_nan=False).encode()


def decode(payload: Part) -> Any:
    """Raises ValueError or RecursionError."""
    try:
        return msgspec.json.decode(payload)
    except msgspec.DecodeError:
        if not _ESCAPED_SURROGATE.search(payload):
            raise
        return json.loads(bytes(payload))
