"""Parses the lines of a token file: ``USER TOKEN`` or ``USER TOKEN groups=ONE,OTHER``, and nothing else.

No problem quotes any part of a line, since a misplaced token may be any of its words.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping

from zmqagents._input import QUOTES, is_quoted
from zmqagents._secret_files import kind_of_non_secret
from zmqagents.runtime.api.users import User

MIN_TOKEN_CHARS = 16  # too many combinations to guess

_USER_START = re.compile(r"[+@]?\w")  # not another language's comment, or a bullet; but a phone number or a handle
_PRINTABLE_ASCII = re.compile("[!-~]+")
_GROUPS = re.compile(r"""groups=([^,"']+(?:,[^,"']+)*)""")
_GROUPS_START = re.compile("groups?=", re.IGNORECASE)


def users_by_token(lines: Mapping[int, str]) -> tuple[dict[str, User | str], dict[int, str]]:
    """Return the users of the valid lines by their tokens, and the problem of each other line by its number."""
    users: dict[str, User | str] = {}
    problems: dict[int, str] = {}
    numbers_by_token: defaultdict[str, list[int]] = defaultdict(list)
    for number, line in lines.items():
        try:
            token, user = _parse(line)
        except ValueError as error:
            problems[number] = str(error)
        else:
            users[token] = user
            numbers_by_token[token].append(number)
    for token, (first, *repeats) in numbers_by_token.items():
        if repeats:  # neither line counts, or a copied token could give its holder another user's agents
            del users[token]
            problems[first] = f"line {repeats[0]} has the same token"
            problems.update(dict.fromkeys(repeats, f"line {first} has the same token"))
    return users, problems


def _parse(line: str) -> tuple[str, User | str]:
    """Return a line's token and user. Raises ValueError with the cause."""
    user, *rest = line.split()
    _check_user(user)
    if not rest:
        raise ValueError("it has only one word, but needs a user and a token, with a space between them")
    if any(word.startswith("#") for word in rest):
        raise ValueError("a word starts with #, but a comment needs a line of its own")
    token, *options = rest
    _check_token(token)
    if not options:
        return token, user
    groups = _GROUPS.fullmatch(options[0])
    if groups is None or len(options) > 1:
        raise ValueError("only groups=ONE,OTHER may follow the token, without spaces, quotes or empty names")
    return token, User(user, groups[1].split(","))


def _check_user(user: str) -> None:
    if user.startswith(QUOTES):
        raise ValueError("the user starts with a quote")
    if not _USER_START.match(user):
        raise ValueError("the user doesn't start with a letter, a digit or _; only # starts a comment")
    if user.endswith((":", ",", ";")):
        raise ValueError("the user ends with a colon, comma or semicolon, but only a space may follow it")


def _check_token(token: str) -> None:
    """Raise ValueError unless the word can be a secret. Others end up in its place if it is missing or misplaced."""
    if _GROUPS_START.match(token):
        raise ValueError("the token is missing before the groups")
    if kind := kind_of_non_secret(token):
        raise ValueError(f"the second word is {kind}, not a token")
    if is_quoted(token):
        raise ValueError("the token is in quotes")
    if len(token) < MIN_TOKEN_CHARS:
        raise ValueError(f"the second word, the token, has fewer than {MIN_TOKEN_CHARS} characters")
    if not _PRINTABLE_ASCII.fullmatch(token):
        raise ValueError("the token has a character that is not printable ASCII")
