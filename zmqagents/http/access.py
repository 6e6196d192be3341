"""Users, and the keys that keep them apart.

No route checks who owns an agent. Every key that a client sends is prefixed with its user's digest instead, so another
user's agents have no name in that client's requests.
"""

from __future__ import annotations

import hashlib
import os
import re
from pathlib import Path

from starlette.requests import Request

from zmqagents._input import read_text
from zmqagents._secrets import masked
from zmqagents.errors import ConfigError
from zmqagents.http.problems import ProblemError

USER = "zmqagents.user"
"""The member of the ASGI scope that holds the user's id; None without authentication."""

MAX_ID_CHARS = 256
ID_PATTERN = r"^[^/\x00-\x1f\x7f]+$"
MIN_TOKEN_CHARS = 16  # too many combinations to guess
MAX_TOKEN_FILE_BYTES = 16 << 20

_ID = re.compile(ID_PATTERN)
_TOKEN = re.compile(f"[!-~]{{{MIN_TOKEN_CHARS},}}")


def user_key(user: str | None, key: str) -> str:
    """Return the agent key or conversation id that a user's HTTP requests reach under ``key``.

    Args:
        user: What ``authenticate`` returns; None for an app without it.
        key: The key or id in the URL.
    """
    if user is None:
        return key
    return f"{hashlib.blake2b(user.encode(errors='surrogatepass'), digest_size=16).hexdigest()}.{key}"


def check_id(what: str, text: str) -> str:
    """Returns an id that a client has chosen. Raises ProblemError unless it can be a path segment."""
    if len(text) > MAX_ID_CHARS or not _ID.fullmatch(text):
        detail = f"{what} must have 1 to {MAX_ID_CHARS} characters, without slashes and control characters"
        raise ProblemError("invalid-request", detail, field=what)
    return text


class TokenFile:
    """An ``authenticate`` function for ``Authorization: Bearer TOKEN``.

    Args:
        path: A file with one ``USER TOKEN`` per line. A token alone belongs to the user ``default``, and ``#`` starts a
            comment line. It is read once.

    Raises:
        ConfigError: The file is unreadable or has no token, or a token is repeated or shorter than 16 characters.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        label = f"the token file {masked(os.fspath(path))}"
        try:
            with Path(path).open("rb") as file:
                text = read_text(file, MAX_TOKEN_FILE_BYTES) or ""
        except (OSError, ValueError) as error:
            raise ConfigError(f"{label} can't be read: {getattr(error, 'strerror', error)}") from None
        self._users: dict[bytes, str] = {}
        """By the token's digest, so that the duration of a lookup reveals nothing about a token."""
        for number, words in enumerate(map(str.split, text.splitlines()), 1):
            if not words or words[0].startswith("#"):
                continue
            if len(words) > 2 or not _TOKEN.fullmatch(words[-1]) or _digest(words[-1]) in self._users:
                raise ConfigError(
                    f"{label}, line {number}: write USER TOKEN, with a unique token of {MIN_TOKEN_CHARS} or more ASCII"
                    " characters, such as what `openssl rand -hex 16` prints"
                )
            self._users[_digest(words[-1])] = words[0] if len(words) == 2 else "default"
        if not self._users:
            raise ConfigError(f"{label} has no token: write one USER TOKEN per line")

    async def __call__(self, request: Request) -> str | None:
        """Return the user of the request's token, if it has one."""
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        return self._users.get(_digest(token.strip())) if scheme.lower() == "bearer" else None


def _digest(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()
