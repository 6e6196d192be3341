"""The file of ``--output``: UTF-8, private to its owner from its creation, and either complete or absent.

Windows ignores a file's mode, so there the file gets the permissions of its folder.
"""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from zmqagents.cli.session import CommandError

_STANDARD_STREAMS = (1, 2)


class OutputFile:
    """Collects text in a temporary file beside the target, and deletes that unless it is saved.

    All methods raise CommandError.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        given = Path(os.path.expanduser(name))  # noqa: PTH111 - Path.expanduser raises for an unknown user
        with self._reporting():
            self._check_target(given)
            self.path = Path(os.path.realpath(given))
            """The target. A symbolic link to it stays."""
            descriptor, draft = tempfile.mkstemp(prefix=".zmqagents-", suffix=".tmp", dir=self.path.parent)
        self._draft = Path(draft)
        self._file = os.fdopen(descriptor, "w", encoding="utf-8", newline="\n")

    def write(self, text: str) -> None:
        """Append text."""
        with self._reporting():
            self._file.write(text)

    def save(self, *, replace: bool, suffix: str = "") -> None:
        """Give the file the target's name, followed by ``suffix``."""
        path = self.path.with_name(self.path.name + suffix)
        with self._reporting():
            self._file.flush()
            os.fsync(self._file.fileno())
            self._file.close()  # Windows can't rename an open file
            if replace:
                self._draft.replace(path)
            else:
                self._create(path)
        with suppress(OSError):  # Windows can't open a folder, and some file systems can't sync one
            _sync_folder(path.parent)

    def close(self) -> None:
        """Delete the temporary file, unless it was saved."""
        with suppress(OSError):  # the disk is full, which was reported
            self._file.close()
        self._draft.unlink(missing_ok=True)

    def _create(self, path: Path) -> None:
        # Of two commands that run at once, only one creates the file. A hard link would need no empty file first, but
        # not every file system has those.
        path.touch(0o600, exist_ok=False)
        try:
            self._draft.replace(path)
        except OSError:
            path.unlink()
            raise

    def _check_target(self, path: Path) -> None:
        if self._name.endswith(("/", os.sep)) or path.is_dir():
            raise CommandError(f"--output {self._name} is a folder: name a file in it")
        try:
            status = path.stat()
        except FileNotFoundError:
            return
        # /dev/stdout can lead to a regular file, such as a log that the shell appends to.
        if not stat.S_ISREG(status.st_mode) or _is_standard_stream(status):
            raise CommandError(f"--output {self._name} is a device or a stream: omit --output to print instead")
        if not os.access(path, os.W_OK):  # a rename would replace it all the same
            raise CommandError(f"--output {self._name} exists, and is read-only")

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except FileNotFoundError:
            raise CommandError(f"--output {self._name}: its folder does not exist") from None
        except OSError as error:
            raise CommandError(f"--output {self._name} can't be written: {error.strerror}") from None


def _is_standard_stream(status: os.stat_result) -> bool:
    for descriptor in _STANDARD_STREAMS:
        with suppress(OSError):  # the stream is closed
            if os.path.samestat(status, os.fstat(descriptor)):
                return True
    return False


def _sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
