"""How much memory this process uses."""

from __future__ import annotations

import os
import sys
from pathlib import Path


def memory_bytes() -> int:
    """The resident set size; 0 where it isn't known."""
    if sys.platform == "linux":
        try:
            return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
        except OSError:  # /proc is not mounted
            return 0
    else:
        import psutil  # noqa: PLC0415 - not installed on Linux

        return psutil.Process().memory_info().rss
