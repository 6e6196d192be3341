"""Reads the turns of releases 0.3.0 and 0.4.0, which don't say whether their sender is trusted."""

from __future__ import annotations

import re

_USER_PREFIX = re.compile(r"[0-9a-f]{32}\.")


def is_sender_unknown(conversation: str, *, mark: bool | None) -> bool:
    """Return whether a turn with this ``is_trusted`` may be from Python as well as from an HTTP client.

    Those releases' servers with a login reached only conversations with a user's prefix.
    """
    return mark is None and not _USER_PREFIX.match(conversation)
