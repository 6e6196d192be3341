"""The protocol between the conductor and its processes: JSON lines, alternating command and response."""

from __future__ import annotations

import json
from typing import Any, TypeAlias

Json: TypeAlias = dict[str, Any]

# Longer than any response (the samples of a profile); also a StreamReader's limit for one line.
MAX_LINE_BYTES = 1 << 22


class BenchError(Exception):
    """The bench cannot continue. The message must explain what happened without further context."""


def line(value: Json) -> bytes:
    """One line."""
    return json.dumps(value).encode() + b"\n"


def parse(text: bytes) -> Json:
    """Raises BenchError if it is not a JSON object."""
    try:
        value = json.loads(text)
    except ValueError as error:
        raise BenchError(f"no JSON ({error}): {text[:200]!r}") from None
    if not isinstance(value, dict):
        raise BenchError(f"no JSON object: {text[:200]!r}")
    return value
