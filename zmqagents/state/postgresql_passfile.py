"""Finds the passwords in libpq's password file that libpq misses, because of an encoding, quotes or blanks.

libpq always tries the file first. The rules here are its own (PostgreSQL manual, "The Password File"), so a password
goes only to the server and user that its line names.
"""

from __future__ import annotations

import os
import re
import stat
import sys
from collections.abc import Mapping
from pathlib import Path

from psycopg.pq.abc import PGconn

from zmqagents._secret_files import SecretFile, readings

_FIELD = r"((?:[^:\\\0]|\\[^\0]|\\$)*)"
_ENTRY = re.compile(":".join([_FIELD] * 5))  # host:port:database:user:password


class Passfile:
    """The password file of a connection with these parameters. It is empty if libpq would not use it."""

    def __init__(self, parameters: Mapping[str, object]) -> None:
        self._lines: list[str] = []
        self.may_be_misread = False
        """Whether any line has another reading than libpq's."""
        if parameters.get("password", os.environ.get("PGPASSWORD")):
            return
        try:
            path = Path(str(parameters.get("passfile") or os.environ.get("PGPASSFILE") or _default_path()))
            if not _is_private(path):
                return
            file = SecretFile.read(path)
            text = file.text()
        except (OSError, ValueError, RuntimeError):  # most users have no such file, and some have no home
            return
        self._lines = [line for line in re.split("[\r\n]+", text) if not line.startswith("#")]
        is_plain_utf8 = file.as_utf8() == file.content
        self.may_be_misread = not is_plain_utf8 or any(map(_has_other_readings, self._lines))

    def other_passwords(self, refused: PGconn) -> list[str]:
        """Return the readings of the first line that matches a refused login, except the password that libpq sent."""
        # Without a host, libpq has used its default socket, which the file calls localhost.
        is_default_socket = not any(option.val for option in refused.info if option.keyword in (b"host", b"hostaddr"))
        host = b"localhost" if is_default_socket else refused.host
        login = [part.decode(errors="replace") for part in (host, refused.port or b"5432", refused.db, refused.user)]
        for line in self._lines:
            entries = filter(None, map(_ENTRY.match, readings(line)))
            if fields := [entry[5] for entry in entries if all(map(_matches, entry.groups()[:4], login))]:
                passwords = dict.fromkeys(_unescaped(reading) for field in fields for reading in readings(field))
                return [
                    password
                    for password in passwords
                    if password and password.encode(errors="replace") != refused.password
                ]
        return []


def _default_path() -> Path:
    if os.name == "nt":
        return Path(os.environ.get("APPDATA", ""), "postgresql", "pgpass.conf")
    return Path.home() / ".pgpass"


def _is_private(path: Path) -> bool:
    """Return whether libpq accepts the file: except on Windows, only its owner may have access."""
    mode = path.stat().st_mode
    return stat.S_ISREG(mode) and (sys.platform == "win32" or not mode & (stat.S_IRWXG | stat.S_IRWXO))


def _has_other_readings(line: str) -> bool:
    entry = _ENTRY.match(line)
    return entry is not None and (len(readings(line)) > 1 or len(readings(entry[5])) > 1)


def _matches(field: str, value: str) -> bool:
    return field == "*" or _unescaped(field) == value


def _unescaped(field: str) -> str:
    return re.sub(r"\\(.)", r"\1", field)
