"""The digests that earlier releases have stored. They can't be converted, since the values are not stored with them."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from typing import Any

from zmqagents.conversations.turn import digest_of


def all_digests(digest: Callable[..., str]) -> list[str | None]:
    """Return each digest that a record may have of one value, given ``digest(extended=)``.

    Release 0.4.0 has packed only the basic types, and has taken any other value for an opaque object.
    """
    return [digest(extended=True), digest(extended=False)]


def answered_path(step: str, request: Mapping[str, Any], answered: Container[str]) -> str | None:
    """Return the path of a question if a release up to 0.9.0 has asked it, and so has not sorted its sets."""
    path = f"{step} {digest_of(request)}"
    return path if path in answered else None
