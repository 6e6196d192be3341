"""How much memory a process uses, and whether the garbage collector is ours to configure."""

from __future__ import annotations

import atexit
import ctypes
import gc
import os
import sys
from pathlib import Path

_DEFAULT_THRESHOLDS = (2_000, 10, 10)
_BRIEF_YOUNG_OBJECTS = 200_000  # more than a command's imports leave; a long export still collects its garbage


def has_default_collector() -> bool:
    """Return whether the application has left the garbage collector at its defaults."""
    return gc.isenabled() and gc.get_threshold() == _DEFAULT_THRESHOLDS


def freeze_imports() -> None:
    """Exempt all present objects from garbage collections, unless the application has configured the collector.

    Otherwise each full collection stalls the process while it traverses the imported modules. Reference counting still
    frees a frozen object, but a frozen cycle stays until the exit. Only call this in a process of our own commands.
    """
    if has_default_collector():
        gc.collect()  # or the garbage of the imports would stay too
        gc.freeze()
        atexit.register(gc.unfreeze)  # so that the exit still finalizes the application's objects


def expect_brief_life() -> None:
    """Spare this process the collections during its imports and at its exit, unless the collector is configured.

    Cycles are then not finalized at the exit, so only call this in a command that loads no application.
    """
    if has_default_collector():
        gc.set_threshold(_BRIEF_YOUNG_OBJECTS)
        atexit.register(gc.freeze)


def release_free_memory() -> None:
    """Return the free pages of glibc's heaps to the kernel. By itself, glibc returns only those at a heap's end."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))


def memory_bytes(pid: int | None = None) -> int:
    """Return the resident set size of a process, by default of this one; 0 where it isn't known."""
    if sys.platform == "linux":
        try:
            return int(Path(f"/proc/{pid or 'self'}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
        except OSError:  # /proc is not mounted, or the process has exited
            return 0
    else:
        import psutil  # noqa: PLC0415 - not installed on Linux

        try:
            return psutil.Process(pid).memory_info().rss
        except psutil.Error:  # it has exited
            return 0
