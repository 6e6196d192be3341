"""The rule for a memory that the host doesn't isolate: it serves one user, or one conversation."""

from __future__ import annotations

from typing import Any, NamedTuple


class _Owner(NamedTuple):
    """What all uses of a memory have had in common. Each field is None if they differ in it."""

    conversation: str | None
    user: str | None


def claim(claims: dict[Any, Any], key: object, conversation: str, user: str | None) -> bool:
    """Note a use under this key, and return True, unless the uses would have neither one conversation nor one user."""
    earlier = claims.setdefault(key, _Owner(conversation, user))
    common = _Owner(
        conversation=conversation if earlier.conversation == conversation else None,
        user=user if earlier.user == user else None,
    )
    if common == (None, None):
        return False
    claims[key] = common
    return True
