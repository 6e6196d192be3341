"""An exclusive lock between processes, which ends with its holder.

Waiters block in the kernel. The ``filelock`` package and ``msvcrt.locking`` poll instead, which lets a busy writer
starve the others.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from zmqagents._platform.forking import close_in_children

_MAX_NOTE_BYTES = 256

if sys.platform == "win32":
    import ctypes
    import msvcrt
    from ctypes.wintypes import HANDLE

    _kernel = ctypes.WinDLL("kernel32", use_last_error=True)
    _EXCLUSIVE = 2  # LOCKFILE_EXCLUSIVE_LOCK
    _Overlapped = ctypes.c_uint64 * 4  # an OVERLAPPED structure of zeros: the locked byte is the first

    def _lock(descriptor: int) -> None:
        if not _kernel.LockFileEx(HANDLE(msvcrt.get_osfhandle(descriptor)), _EXCLUSIVE, 0, 1, 0, _Overlapped()):
            raise ctypes.WinError(ctypes.get_last_error())

    def _unlock(descriptor: int) -> None:
        if not _kernel.UnlockFileEx(HANDLE(msvcrt.get_osfhandle(descriptor)), 0, 1, 0, _Overlapped()):
            raise ctypes.WinError(ctypes.get_last_error())

else:
    import fcntl

    def _lock(descriptor: int) -> None:
        fcntl.flock(descriptor, fcntl.LOCK_EX)

    def _unlock(descriptor: int) -> None:
        fcntl.flock(descriptor, fcntl.LOCK_UN)


class FileLock:
    """Opens or creates ``path``; ``with lock:`` blocks until it is acquired. Forked children don't inherit it."""

    def __init__(self, path: str | Path) -> None:
        self._descriptor = -1
        close_in_children(self, FileLock._open_descriptors)
        self._descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)

    def __enter__(self) -> None:
        _lock(self._descriptor)

    def __exit__(self, *exception: object) -> None:
        _unlock(self._descriptor)

    def read(self) -> bytes:
        """Return the short note that a holder has left in the file. The caller must hold the lock."""
        os.lseek(self._descriptor, 0, os.SEEK_SET)
        return os.read(self._descriptor, _MAX_NOTE_BYTES)

    def write(self, note: bytes) -> None:
        """Replace the note. The caller must hold the lock."""
        os.lseek(self._descriptor, 0, os.SEEK_SET)
        os.ftruncate(self._descriptor, os.write(self._descriptor, note))

    def close(self) -> None:
        """Close the file. Idempotent."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def _open_descriptors(self) -> list[int]:
        return [self._descriptor] if self._descriptor >= 0 else []
