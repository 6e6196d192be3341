"""The one reader of files that hold passwords, tokens or keys. No error contains any of a file's content."""

from __future__ import annotations

import os
import re
from pathlib import Path

from zmqagents._input import decode_text
from zmqagents._secrets import masked

MAX_BYTES = 65 << 20  # far more than a file of tokens has; a device or pipe may never end

_NO_SECRETS = {
    "a row of punctuation": re.compile(r"[\W_]+|([\W_])\1{3}.*"),  # also ====keys====
    "an e-mail address": re.compile(r"(?=.*\.)\W?[\w.+'%:-]+@[\w.-]+\W{0,2}"),
    "a URL": re.compile(r"\W?[a-z]+://.+"),
    "a placeholder": re.compile(r"\$[A-Z]+(_[A-Z\d]+)+|\$?[<\[{(%]{1,2}[\w.:-]+[>\]})%]{1,2}"),
}


class FileTooLargeError(ValueError):
    """The file is too large to be the intended one."""


def read_bytes(path: str | os.PathLike[str], max_bytes: int = MAX_BYTES) -> bytes:
    """Read a file. Raises OSError or FileTooLargeError; ``explain`` describes either without the path."""
    with Path(path).open("rb") as file:
        content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise FileTooLargeError(f"it has more than {max_bytes:,} bytes")
    return content


def read_text(path: str | os.PathLike[str], max_bytes: int = MAX_BYTES) -> str:
    """Read a file as ``read_bytes`` does, and decode it. Raises ValueError if it is not UTF-8."""
    return decode_text(read_bytes(path, max_bytes))


def credential_lines(content: bytes) -> tuple[dict[int, str], dict[int, str]]:
    """Return the lines of a token or key file that are neither blank nor comments, and why others can't be decoded.

    Both are by line number. Only CR and LF end a line: ``str.splitlines`` would also end a comment at a form feed or
    U+2028, and make a line of its rest.
    """
    lines: dict[int, str] = {}
    problems: dict[int, str] = {}
    for number, encoded in enumerate(content.splitlines(), 1):
        try:
            line = decode_text(encoded).replace("\ufeff", " ").strip()  # each concatenated file may have that mark
        except ValueError as error:
            problems[number] = str(error)
            continue
        if line and not line.startswith("#"):
            lines[number] = line
    return lines, problems


def kind_of_non_secret(word: str) -> str | None:
    """Return what a word in a secret's place is, such as "a URL", if others could know it. None if it may be secret."""
    return next((kind for kind, pattern in _NO_SECRETS.items() if pattern.fullmatch(word)), None)


def read_password(path: str) -> str:
    """Return the text of a store's ``password_file``, without the line ending. Raises OSError."""
    try:
        return read_text(path).rstrip("\r\n")
    except (OSError, ValueError) as error:
        raise OSError(f"the password file {masked(path)} can't be read: {explain(error)}") from None


def failed_login(path: str, error: Exception) -> str:
    """Describe the failure of a login with a ``password_file``."""
    return f"with the password file {masked(path)}, in which quotes and spaces count: {error}"


def explain(error: OSError | ValueError) -> str:
    """Return why a file can't be read, without its path, where a user may have put the secret itself."""
    if isinstance(error, OSError):
        return error.strerror or type(error).__name__
    return str(error)
