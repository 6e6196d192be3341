"""The one reader of files that hold passwords, tokens or keys.

Editors and shells add to what the user typed: a byte order mark, UTF-16, CRLF, and with ``echo "secret" > file`` in
cmd.exe, quotes and a trailing blank. But a password may really have quotes or blanks, and only its server knows. So a
secret has several *readings*, and the literal one always comes first.

No error contains any of a file's content.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from pathlib import Path

from zmqagents._input import BOM, decode_text, is_quoted
from zmqagents._secrets import masked

MAX_BYTES = 65 << 20  # 16 MiB of tokens, even in UTF-32; a device or pipe may never end


class FileTooLargeError(ValueError):
    """The file is too large to be the intended one."""


@dataclass(frozen=True, slots=True)
class SecretFile:
    """The content of a file with secrets."""

    content: bytes = field(repr=False)

    @classmethod
    def read(cls, path: str | os.PathLike[str], max_bytes: int = MAX_BYTES) -> SecretFile:
        """Read the file. Raises OSError or FileTooLargeError; ``explain`` describes either without the path."""
        with Path(path).open("rb") as file:
            content = file.read(max_bytes + 1)
        if len(content) > max_bytes:
            raise FileTooLargeError(f"it has more than {max_bytes:,} bytes")
        return cls(content)

    def text(self) -> str:
        """Return the content, decoded from UTF-8, UTF-16 or UTF-32. Raises ValueError for another encoding."""
        return decode_text(self.content)

    def as_utf8(self) -> bytes:
        """Return the content in UTF-8 without a byte order mark; unchanged if its encoding is unknown."""
        try:
            return self.text().encode()
        except ValueError:
            return self.content

    def passwords(self) -> list[bytes]:
        """Return the distinct readings of a file that holds one password, in the order in which to try them."""
        literal = self.content.rstrip(b"\r\n")  # a password may be binary, and only look like UTF-16
        text = self.as_utf8().decode(errors="surrogateescape").rstrip("\r\n")
        others = [reading.encode(errors="surrogateescape") for reading in readings(text) if reading]
        return list(dict.fromkeys([literal, *others]))


def read_passwords(path: str) -> list[bytes]:
    """Return the readings of a store's ``password_file``. Raises OSError."""
    try:
        return SecretFile.read(path).passwords()
    except (OSError, ValueError) as error:
        raise OSError(f"the password file {masked(path)} can't be read: {explain(error)}") from None


def readings(text: str) -> list[str]:
    """Return what a line or field may mean: itself, then without surrounding blanks, then also without quotes."""
    bare = text.lstrip(BOM).strip()  # concatenated files have byte order marks on later lines
    unquoted = bare[1:-1] if is_quoted(bare) else bare
    return list(dict.fromkeys([text, bare, unquoted, unquoted.strip()]))


def explain(error: OSError | ValueError) -> str:
    """Return why a file can't be read, without its path, where a user may have put the secret itself."""
    if isinstance(error, OSError):
        return error.strerror or type(error).__name__
    return str(error)
