"""Users, and the keys that keep them apart.

No route checks who owns an agent. Every key that a client sends is prefixed with its user's digest instead, so another
user's agents have no name in that client's requests.

An ownership check could be missing from one route, and would need a stored owner.

A server without a login adds no prefix, so it refuses every key that has one. Routes get their keys from ``key_for``.
"""

from __future__ import annotations

import re
from uuid import UUID

from zmqagents.http.problems import ProblemError
from zmqagents.runtime.api.client import validation
from zmqagents.runtime.api.users import User, is_user_key, user_prefix

USER = "zmqagents.user"
"""The member of the ASGI scope that holds the user's id; None without authentication."""
IS_REVOKED = "zmqagents.is_revoked"
"""The member in which ``authenticate`` may leave an async function. Once that returns True, a stream is ended."""
REVOKED_EVENT = "zmqagents.revoked_event"
"""The member in which a route may leave the last event of such a stream."""

MAX_ID_CHARS = 256
ID_PATTERN = r"^[^/\x00-\x1f\x7f]+$"

_ID = re.compile(ID_PATTERN)
_SLASHED_ID = re.compile(r"[^\x00-\x1f\x7f]+")


def user_key(user: User | str | int | UUID | None, key: str) -> str:
    """Return the agent key or conversation id that a user's HTTP requests reach under ``key``.

    Args:
        user: What ``authenticate`` returns; None for an app without it. A number or a UUID stands for its text.
        key: The key or id in the URL.

    Raises:
        TypeError: ``user`` is any other object, such as a database's row.

    Note:
        A tool sees this key in ``current_turn().conversation``. For the id in the URL, use
        ``current_turn().conversation.removeprefix(user_key(current_user(), ""))``.
    """
    if user is None:
        return key
    validation.check("key", key, str, "a string, as in the URL; for a row's id, str(row.id)")
    if not isinstance(user, User | str | int | UUID):  # two rows of an ORM may have the same text
        raise TypeError(f"user_key() takes a user's id, not a {type(user).__qualname__}: pass the id, such as user.id")
    return user_prefix(str(user)) + key


def key_for(user_id: str | None, what: str, text: str, *, with_slashes: bool = False) -> str:
    """Return the key that a client reaches under an id of its choice. Raises ProblemError if it can reach none."""
    if with_slashes:
        check_slashed_id(what, text)
    else:
        check_id(what, text)
    if user_id is None and is_user_key(text):
        detail = (
            f"{what} starts as a user's keys do, with 32 hexadecimal digits and a dot, and this server has no login"
        )
        raise ProblemError("forbidden", detail, field=what)
    return user_key(user_id, text)


def check_id(what: str, text: str) -> str:
    """Return an id that a client has chosen. Raises ProblemError unless it can be a path segment."""
    if len(text) > MAX_ID_CHARS or not _ID.fullmatch(text):
        detail = f"{what} must have 1 to {MAX_ID_CHARS} characters, without slashes and control characters"
        raise ProblemError("invalid-request", detail, field=what)
    return text


def check_slashed_id(what: str, text: str) -> str:
    """Return an id that a client has chosen, and that may contain slashes. Raises ProblemError."""
    check_slashes(what, text)
    if len(text) > MAX_ID_CHARS or not _SLASHED_ID.fullmatch(text):
        detail = f"{what} must have 1 to {MAX_ID_CHARS} characters, without control characters"
        raise ProblemError("invalid-request", detail, field=what)
    return text


def check_slashes(what: str, text: str) -> None:
    """Raise ProblemError if a text with slashes, taken for a path, would lead out of its folder.

    A proxy would apply another route's access rules to it, and an agent may name a file after its key.
    """
    if text.startswith("/") or ("/" in text and not {".", ".."}.isdisjoint(text.split("/"))):
        detail = f"{what} must not start with a slash, nor have . or .. as a part between slashes"
        raise ProblemError("invalid-request", detail, field=what)
