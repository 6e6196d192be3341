"""Disk space that is set aside so that SQLite can delete on a full disk.

A deletion must first be appended to the write-ahead log, and the log can be reused only after a checkpoint, which may
extend the database. Both need space. So while the disk is nearly full, a file beside the database holds some. Once that
has been released, the database may reuse its free pages but not grow, until the reserve fits on the disk again.

The file is named ``NAME-reserve``, takes up to 8 MiB, and is created when less than 1 GiB is free.
"""

from __future__ import annotations

import math
import os
import shutil
import time
from contextlib import suppress
from pathlib import Path

RESERVE_BYTES = 8 << 20  # SQLite checkpoints a log of 4 MB, and a page of deletions may log as much again
_LOW_BYTES = 1 << 30  # with more free space than this, no reserve is created
_CHECK_S = 1.0


class DiskReserve:
    """The reserve of one database. Its processes share it, under the database's lock."""

    def __init__(self, database: Path) -> None:
        self._path = Path(f"{database}-reserve")
        self._checked_s = -math.inf
        self._is_low = False
        self.size_bytes = RESERVE_BYTES

    def permits_growth(self) -> bool:
        """Return whether the database may grow. Creates the reserve if it is needed and fits."""
        if time.monotonic() - self._checked_s >= _CHECK_S:
            self._checked_s = time.monotonic()
            if self._measure() < _LOW_BYTES and not self._exists():
                self._create()
        return not self._is_low or self._exists()

    def release(self) -> None:
        """Give the space to SQLite."""
        self._path.unlink(missing_ok=True)
        self._measure()

    def release_if_full(self) -> None:
        """Release the reserve on a full disk, because opening a database needs space for the log and its index."""
        if self._measure() < self.size_bytes // 2:
            self.release()

    def _measure(self) -> int:
        total_bytes, _, free_bytes = shutil.disk_usage(self._path.parent)
        self.size_bytes = min(RESERVE_BYTES, total_bytes // 8)
        self._is_low = free_bytes < _LOW_BYTES
        return free_bytes

    def _exists(self) -> bool:
        try:
            return self._path.stat().st_size >= self.size_bytes
        except FileNotFoundError:
            return False

    def _create(self) -> None:
        with suppress(OSError):
            self._path.touch(0o600)
            self._path.write_bytes(os.urandom(self.size_bytes))  # a file system may compress zeros away
        if not self._exists():
            self._path.unlink(missing_ok=True)
