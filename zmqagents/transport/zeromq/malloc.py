"""Lets glibc reuse the memory of large messages.

glibc returns free memory at the end of the heap to the kernel, at first from 128 KiB on. A process that handles
messages of 1 MiB then spends much of its time in page faults. glibc raises its two thresholds by itself as a program
frees larger blocks (mallopt(3)); this sets both to where that adjustment ends. Setting either one turns the adjustment
off, so any lower value would slow down the application's own large buffers.
"""

from __future__ import annotations

import ctypes
import os
import sys

MMAP_THRESHOLD_BYTES = 32 << 20
TRIM_THRESHOLD_BYTES = 2 * MMAP_THRESHOLD_BYTES

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_VARIABLES = {"MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_"}
_TUNABLES = ("glibc.malloc.trim_threshold", "glibc.malloc.mmap_threshold")


def set_thresholds() -> None:
    """Set glibc's mmap and trim thresholds, unless there is no glibc or the environment sets either."""
    if _VARIABLES & os.environ.keys() or any(name in os.environ.get("GLIBC_TUNABLES", "") for name in _TUNABLES):
        return
    if sys.platform == "linux":
        mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
        if mallopt is not None and mallopt(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES):
            mallopt(_M_TRIM_THRESHOLD, TRIM_THRESHOLD_BYTES)
