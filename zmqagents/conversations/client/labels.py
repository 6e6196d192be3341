"""A conversation's title and metadata, and their limits."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from pydantic_core import to_jsonable_python

from zmqagents.runtime.api.client import validation

MAX_TITLE_CHARS = 200
MAX_METADATA_BYTES = 4 << 10  # as compact JSON in UTF-8
TITLE_PATTERN = r"^[^\x00]*$"


@dataclass(frozen=True)
class Labels:
    """What ``Conversation.update`` has set."""

    title: str = ""
    """Empty if none is set. A list then shows the start of the first message."""
    metadata: dict[str, Any] = field(default_factory=dict)


def checked_title(title: str) -> str:
    """Return the title. Raises TypeError or ValueError."""
    validation.check("title", title, str, "a string")
    if len(title) > MAX_TITLE_CHARS:
        raise ValueError(f"the title has {len(title):,} characters, over the limit of {MAX_TITLE_CHARS}")
    if any(char == "\0" or "\ud800" <= char <= "\udfff" for char in title):
        raise ValueError("the title has a NUL character or a lone surrogate")
    return title


def checked_metadata(metadata: Mapping[str, Any]) -> Any:
    """Return the metadata as JSON data. Raises TypeError or ValueError."""
    validation.check("metadata", metadata, Mapping, "a dictionary of JSON data")
    try:
        data = to_jsonable_python(dict(metadata))
        size_bytes = len(json.dumps(data, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode())
    except ValueError as error:  # also for NaN and for a lone surrogate
        raise ValueError(f"the metadata has to be JSON: {error}") from None
    if size_bytes > MAX_METADATA_BYTES:
        raise ValueError(f"the metadata has {size_bytes:,} bytes, over the limit of {MAX_METADATA_BYTES:,}")
    return data
