"""Users, and the keys that keep them apart.

No route checks who owns an agent. Every key that a client sends is prefixed with its user's digest instead, so another
user's agents have no name in that client's requests.

An ownership check could be missing from one route, and would need a stored owner.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections import Counter
from itertools import product
from typing import NamedTuple

from starlette.requests import Request

from zmqagents._input import BOM, strip_quotes
from zmqagents._logging import get_logger
from zmqagents._secret_files import SecretFile, explain, readings
from zmqagents._secrets import masked
from zmqagents.errors import ConfigError
from zmqagents.http.problems import ProblemError
from zmqagents.runtime.context import User, user_prefix

logger = get_logger()

USER = "zmqagents.user"
"""The member of the ASGI scope that holds the user's id; None without authentication."""

MAX_ID_CHARS = 256
ID_PATTERN = r"^[^/\x00-\x1f\x7f]+$"
MIN_TOKEN_CHARS = 16  # too many combinations to guess

_ID = re.compile(ID_PATTERN)
_TOKEN = re.compile(f"[!-~]{{{MIN_TOKEN_CHARS},}}")
_QUOTED = r"""(?:"[^"]+"|'[^']+')"""
_LINE_FORMS = (
    re.compile(rf"(?P<user>{_QUOTED}|[\w.@+-]+)\s*(?P<separator>[:,;=|])\s*(?P<token>\S+)"),
    re.compile(rf"""(?:(?P<user>{_QUOTED}|[^\s"']\S*)\s+)?(?P<separator>)(?P<token>\S+)"""),
)
_WITH_GROUPS = re.compile(r"(?P<credential>.*\S)\s+groups=(?P<groups>[^\s,\"']+(?:,[^\s,\"']+)*)\s*")
_EMAIL = re.compile(r"[\w.+-]+@[\w.-]+")
_DEFAULT_USER = "default"


def user_key(user: User | str | None, key: str) -> str:
    """Return the agent key or conversation id that a user's HTTP requests reach under ``key``.

    Args:
        user: What ``authenticate`` returns; None for an app without it.
        key: The key or id in the URL.
    """
    return key if user is None else user_prefix(str(user)) + key


def check_id(what: str, text: str) -> str:
    """Returns an id that a client has chosen. Raises ProblemError unless it can be a path segment."""
    if len(text) > MAX_ID_CHARS or not _ID.fullmatch(text):
        detail = f"{what} must have 1 to {MAX_ID_CHARS} characters, without slashes and control characters"
        raise ProblemError("invalid-request", detail, field=what)
    return text


class TokenFile:
    """An ``authenticate`` function for ``Authorization: Bearer TOKEN``.

    Args:
        path: A file with one ``USER TOKEN`` or ``USER TOKEN groups=ONE,OTHER`` per line. A token alone belongs to the
            user ``default``, and ``#`` starts a comment line. It is read once. A line such as ``USER:TOKEN`` logs a
            warning, and counts both as that user's token and, as a whole, as a token of ``default``.

    Raises:
        ConfigError: The file is unreadable or has no token, or a token is repeated or shorter than 16 characters.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        label = f"the token file {masked(os.fspath(path))}"
        try:
            text = SecretFile.read(path).text()
        except (OSError, ValueError) as error:
            raise ConfigError(f"{label} can't be read: {explain(error)}") from None
        self._users = {_digest(token): user for token, user in _users_by_token(text, label).items()}
        """The users by their token's digest, so that the duration of a lookup reveals nothing about a token."""
        if not self._users:
            raise ConfigError(f"{label} has no token: write one USER TOKEN per line")

    async def __call__(self, request: Request) -> User | str | None:
        """Return the user of the request's token, if it has one: its id, or a ``User`` if its line names groups."""
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        return self._users.get(_digest(token.strip())) if scheme.lower() == "bearer" else None


class _Credential(NamedTuple):
    """One reading of a line of a token file."""

    user: str
    token: str
    separator: str = ""
    """What stands between the two, if it is not whitespace."""


def _users_by_token(text: str, label: str) -> dict[str, User | str]:
    """The literal reading of each line, and its intended one where that is unambiguous. Raises ConfigError.

    A literal reading always wins: clients may have used it, and the user's id is part of the keys of stored agents.
    """
    numbered = enumerate(text.splitlines(), 1)
    lines = {number: line for number, line in numbered if line.lstrip(BOM).strip()[:1] not in ("", "#")}
    groups: dict[int, list[str]] = {}
    for number, line in lines.items():
        lines[number], groups[number] = _split_groups(line, f"{label}, line {number}")
    literal = {number: found for number, line in lines.items() if (found := _literal_reading(line))}
    intended = {number: found for number, line in lines.items() if (found := _intended_reading(line))}
    users: dict[str, str] = {}
    line_of: dict[str, int] = {}
    for number in lines:
        credential = literal.get(number) or intended.get(number)
        if credential is None or credential.token in users:
            raise ConfigError(
                f"{label}, line {number}: write USER TOKEN, with a unique token of {MIN_TOKEN_CHARS} or more ASCII"
                " characters, such as what `openssl rand -hex 16` prints"
            )
        users[credential.token] = credential.user
        line_of[credential.token] = number
    claims = Counter(token for token, _ in {(one.token, one.user) for one in intended.values()})
    for number, credential in intended.items():
        if claims[credential.token] == 1:  # a token that two users share must not give one the other's agents
            users.setdefault(credential.token, credential.user)
            line_of.setdefault(credential.token, number)
        if problem := _problem(credential, users.get(credential.token), claims[credential.token]):
            logger.warning("%s, line %d: %s. Write USER TOKEN, separated by a space", label, number, problem)
    return {token: User(user, names) if (names := groups[line_of[token]]) else user for token, user in users.items()}


def _split_groups(line: str, label: str) -> tuple[str, list[str]]:
    """The line without its groups, and those. A line that release 0.3.0 could read has none, and keeps its meaning."""
    match = _WITH_GROUPS.fullmatch(line)
    if match is None:
        return line, []
    if _literal_reading(line) or _intended_reading(line):
        logger.warning("%s: what starts with groups= is taken for the token. Write USER TOKEN groups=NAME", label)
        return line, []
    return match["credential"], match["groups"].split(",")


def _literal_reading(line: str) -> _Credential | None:
    """The line as one or two words, with whatever quotes and punctuation they have."""
    *user, token = line.split()
    if len(user) > 1 or not _TOKEN.fullmatch(token):
        return None
    return _Credential(user[0] if user else _DEFAULT_USER, token)


def _intended_reading(line: str) -> _Credential | None:
    """The line without quotes, and split at another separator if it has one."""
    for form, text in product(_LINE_FORMS, readings(line.lstrip(BOM).strip())):
        if match := form.fullmatch(text):
            user, separator, token = match.groups(_DEFAULT_USER)
            if separator in (",", ";"):
                token = token.rstrip(separator)  # a spreadsheet's empty columns
            token = strip_quotes(token)
            is_reversed = separator and _EMAIL.fullmatch(token)  # TOKEN,USER must not make a known address a token
            if _TOKEN.fullmatch(token) and not is_reversed:
                return _Credential(strip_quotes(user), token, separator)
    return None


def _problem(intended: _Credential, actual_user: str | None, claims: int) -> str:
    """What to warn of; "" if nothing. It quotes no user, which may be the first part of a token."""
    if claims > 1:
        return "another user has the same token, so the line counts only as it is written"
    if actual_user != intended.user:
        return "the quotes or punctuation around the user count as part of its name, which selects its agents"
    if intended.separator:
        return f"what precedes {intended.separator!r} is taken for the user, and what follows for its token"
    return ""


def _digest(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()
