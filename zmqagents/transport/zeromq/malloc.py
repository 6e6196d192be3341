"""Tells the C library how to deal with large blocks of memory.

**Freed memory is kept.** glibc returns memory to the kernel when more than a threshold is free at the end of the heap:
at first 128 KiB. A program that forwards messages of 1 MiB frees and allocates several MiB all the time, page by page;
that took a third of the time of an echo.

**Long texts grow without being copied.** Blocks from ``MAPPED_BYTES`` on are mapped into the address space one by one,
where they can grow. Below, they lie on the heap, and glibc raises that bound up to 32 MiB as a program frees such
blocks. A text of 100 MiB that arrives in pieces then had to be copied when it reached
the bound, and the event loop was blocked for 40 ms.

Both thresholds are fixed after this call (mallopt(3)). Without glibc, this does nothing.
"""

from __future__ import annotations

import ctypes
import os

KEPT_BYTES = 64 << 20  # the most to which glibc would raise its own threshold
MAPPED_BYTES = 8 << 20  # several times as much as a message of 1 MiB needs in one block

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_OWN_SETTINGS = {"MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_"}


def set_thresholds() -> None:
    """Let the process keep up to ``KEPT_BYTES`` of free memory, unless its environment sets such thresholds."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None) if os.name == "posix" else None
    if mallopt is not None and not _OWN_SETTINGS & os.environ.keys():
        mallopt(_M_TRIM_THRESHOLD, KEPT_BYTES)
        mallopt(_M_MMAP_THRESHOLD, MAPPED_BYTES)
