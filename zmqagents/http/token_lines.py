"""Parses the lines of a token file, as people write them. No error or warning quotes any of them."""

from __future__ import annotations

import re
from collections import Counter
from itertools import product
from typing import NamedTuple

from zmqagents._input import is_quoted
from zmqagents._logging import Log
from zmqagents.errors import ConfigError
from zmqagents.runtime.api.users import User

logger = Log()

MIN_TOKEN_CHARS = 16  # too many combinations to guess

_BOM = "\ufeff"  # concatenated files have one on later lines
_TOKEN = re.compile(f"[!-~]{{{MIN_TOKEN_CHARS},}}")
_QUOTED = r"""(?:"[^"]+"|'[^']+')"""
_LINE_FORMS = (
    re.compile(rf"(?P<user>{_QUOTED}|[\w.@+-]+)\s*(?P<separator>[:,;=|])\s*(?P<token>\S+)"),
    re.compile(rf"""(?:(?P<user>{_QUOTED}|[^\s"']\S*)\s+)?(?P<separator>)(?P<token>\S+)"""),
)
_WITH_GROUPS = re.compile(r"(?P<credential>.*\S)\s+groups=(?P<groups>[^\s,\"']+(?:,[^\s,\"']+)*)\s*")
_EMAIL = re.compile(r"[\w.+-]+@[\w.-]+")
_CLASS_CHANGE = re.compile(r"\d(?=[A-Za-z])|[A-Za-z](?=\d)|[a-z](?=[A-Z])")
_MIN_CLASS_CHANGES = 4  # a random token has about one per two characters, and a name has few
_DEFAULT_USER = "default"
_SWAPPED = (
    "%s, line %d: the columns look swapped, so anyone who knows the user's name may have its token. Write USER TOKEN"
)


class _Credential(NamedTuple):
    """One reading of a line of a token file."""

    user: str
    token: str
    separator: str = ""
    """What stands between the two, if it is not whitespace."""


def credential_lines(text: str) -> dict[int, str]:
    """Return the lines that are neither blank nor comments, by their numbers."""
    numbered = enumerate(text.splitlines(), 1)
    return {number: line for number, line in numbered if line.lstrip(_BOM).strip()[:1] not in ("", "#")}


def users_by_token(text: str, label: str) -> dict[str, User | str]:
    """Return the literal reading of each line, and its intended one where that is unambiguous. Raises ConfigError.

    A literal reading always wins: clients may have used it, and the user's id is part of the keys of stored agents.
    """
    lines = credential_lines(text)
    groups: dict[int, list[str]] = {}
    for number, line in lines.items():
        lines[number], groups[number] = _split_groups(line, f"{label}, line {number}")
        if _looks_swapped(lines[number]):
            logger.warning("token-line-swapped", _SWAPPED, label, number)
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
    claims = Counter(token for token, _ in {(reading.token, reading.user) for reading in intended.values()})
    for number, credential in intended.items():
        if claims[credential.token] == 1:  # a token that two users share must not give one the other's agents
            users.setdefault(credential.token, credential.user)
            line_of.setdefault(credential.token, number)
        if problem := _problem(credential, users.get(credential.token), claims[credential.token]):
            logger.warning(
                "token-line-malformed",
                "%s, line %d: %s. Write USER TOKEN, separated by a space",
                label,
                number,
                problem,
            )
    return {token: User(user, names) if (names := groups[line_of[token]]) else user for token, user in users.items()}


def _split_groups(line: str, label: str) -> tuple[str, list[str]]:
    """Split a line into its credential and its groups.

    A line that is a valid credential as a whole has none.
    """
    match = _WITH_GROUPS.fullmatch(line)
    if match is None:
        return line, []
    if _literal_reading(line) or _intended_reading(line):
        logger.warning(
            "token-line-malformed",
            "%s: the field that starts with groups= is read as the token. Write USER TOKEN groups=NAME",
            label,
        )
        return line, []
    return match["credential"], match["groups"].split(",")


def _literal_reading(line: str) -> _Credential | None:
    """Read the line as one or two words, with whatever quotes and punctuation they have."""
    *user, token = line.split()
    if len(user) > 1 or not _TOKEN.fullmatch(token):
        return None
    return _Credential(user[0] if user else _DEFAULT_USER, token)


def _intended_reading(line: str) -> _Credential | None:
    """Read the line without quotes, and split at another separator if it has one."""
    for form, text in product(_LINE_FORMS, _readings(line.lstrip(_BOM).strip())):
        if match := form.fullmatch(text):
            user, separator, token = match.groups(_DEFAULT_USER)
            if separator in (",", ";"):
                token = token.rstrip(separator)  # a spreadsheet's empty columns
            token = _strip_quotes(token)
            is_reversed = separator and _EMAIL.fullmatch(token)  # TOKEN,USER must not make a known address a token
            if _TOKEN.fullmatch(token) and not is_reversed:
                return _Credential(_strip_quotes(user), token, separator)
    return None


def _readings(line: str) -> list[str]:
    """Return the line, and then what is inside any quotes around it."""
    return [line, line[1:-1], line[1:-1].strip()] if is_quoted(line) else [line]


def _strip_quotes(text: str) -> str:
    text = text.lstrip(_BOM).strip()
    return text[1:-1].strip() if is_quoted(text) else text


def _problem(intended: _Credential, actual_user: str | None, claims: int) -> str:
    """Return what to warn of; "" if nothing. It quotes no user, which may be the first part of a token."""
    if claims > 1:
        return "another user has the same token, so the line is read literally, with any quotes and punctuation"
    if actual_user != intended.user:
        return "the quotes or punctuation around the user count as part of its name, which selects its agents"
    if intended.separator:
        return f"the text before {intended.separator!r} is read as the user, and the rest as the token"
    return ""


def _looks_swapped(line: str) -> bool:
    """Return whether the line seems to be TOKEN USER.

    That only gets a warning: ids may be random, and tokens may be words.
    """
    match = next(filter(None, (form.fullmatch(line.strip()) for form in _LINE_FORMS)), None)
    if match is None or match["user"] is None:
        return False
    user, token = _strip_quotes(match["user"]), _strip_quotes(match["token"])
    if _EMAIL.fullmatch(user) or not _TOKEN.fullmatch(user):
        return False
    return bool(_EMAIL.fullmatch(token)) or (_looks_random(user) and not _looks_random(token))


def _looks_random(word: str) -> bool:
    return len(_CLASS_CHANGE.findall(word)) >= _MIN_CLASS_CHANGES
