"""Keeps passwords, keys and tokens out of errors and logs.

A secret ends up in the wrong setting by an ordinary slip: a database URL in ``BROKER_URL``, or the key itself where the
path of its file belongs. So every error that repeats a setting's value takes it from ``quoted``. A short password
without any context can't be distinguished from a typo, and is shown like one.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

HIDDEN = "***"
MAX_QUOTED_CHARS = 200

_CREDENTIALS = re.compile(
    r"""@|%40                                  # user:password@host
    |(?:pass|pwd|secret|token|key)\w{0,20}['"]?\s{0,3}(?:=|%3D)  # connection strings and options
    |(?:pass|pwd|secret|token|key)\w{0,20}['"]\s{0,3}:           # JSON and dictionaries
    |-----BEGIN""",
    re.IGNORECASE | re.VERBOSE,
)
_PRIVATE_URL_PART = re.compile(
    r"""://[^/:\[\s]{0,256}:(?![0-9a-f]{0,4}:)[^/,;\sa-z]{0,64}[a-z]  # neither a port nor IPv6: a cut-off password
    |://[^/?\s]{1,256}(?:/[^\s'"]|\?)                             # webhooks have their token in the path""",
    re.IGNORECASE | re.VERBOSE,
)
_GENERATED_KEY = re.compile(r"zak1-[\w-]{8,}", re.IGNORECASE)
_LONG_WORD = re.compile(r"[A-Za-z0-9]{16,}")
_SELF_CHOSEN_KEY = re.compile(r"[!-~]{32,}")
_PATH_OR_ADDRESS = re.compile(r"([\w-]{1,20}://|[a-z]:|~)?(?=.*[./\\:])[\w./\\:%\[\],;-]+", re.IGNORECASE)
_ESCAPED = re.compile(r"[^ -~]|['\\]")
_SCHEME = re.compile(r"[a-z][a-z0-9+]{0,20}://", re.IGNORECASE)
_URL_PASSWORD = re.compile(r"(?<=://)[^\s/:@]{0,256}:[^\s/]{1,256}(?=@)")


def has_credentials(text: str) -> bool:
    """Return whether the text looks like a URL or connection string with a password."""
    return _CREDENTIALS.search(text) is not None


def may_be_secret(text: str) -> bool:
    """Return whether the value of a setting could be, or contain, a password, key or token."""
    if has_credentials(text) or _PRIVATE_URL_PART.search(text) or _GENERATED_KEY.search(text):
        return True
    if any(map(_is_random, _LONG_WORD.findall(text))):
        return True
    return bool(_SELF_CHOSEN_KEY.fullmatch(text.strip())) and not _PATH_OR_ADDRESS.fullmatch(text.strip())


def masked(text: str) -> str:
    """Return the value of a setting, or only its URL scheme if it may be a secret."""
    if not may_be_secret(text):
        return text
    scheme = _SCHEME.match(text)
    return f"{scheme[0] if scheme else ''}{HIDDEN}"


def quoted(value: object) -> str:
    """Return a setting's ``repr`` for an error message: shortened, and masked if it may be a secret."""
    if isinstance(value, str):
        return repr(masked(value))[:MAX_QUOTED_CHARS]
    text = repr(value)
    is_secret = any(map(may_be_secret, text.split("'")[1::2])) or has_credentials(text)
    return HIDDEN if is_secret else text[:MAX_QUOTED_CHARS]


def without_arguments(message: str, arguments: Iterable[str]) -> str:
    """Mask the command line arguments that may be secrets in an argument parser's message."""
    values = {re.sub(r"^--[\w-]+=", "", argument) for argument in arguments}
    for value in sorted(filter(may_be_secret, values), key=len, reverse=True):
        escaped = ".{1,6}?".join(map(re.escape, _ESCAPED.split(value)))  # parsers escape these, and may lower the case
        message = re.sub(escaped, masked(value), message, flags=re.IGNORECASE | re.DOTALL)
    return redacted(message)


def redacted(text: str) -> str:
    """Mask generated cluster keys and the passwords of URLs in any text, such as a log line."""
    return _GENERATED_KEY.sub(HIDDEN, _URL_PASSWORD.sub(HIDDEN, text))


def _is_random(word: str) -> bool:
    """Return whether letters alternate with digits, or lower with upper case, more often than in a name."""
    kinds = [char.isdigit() + 2 * char.isupper() for char in word]
    return sum(map(int.__ne__, kinds, kinds[1:])) > len(word) // 4
