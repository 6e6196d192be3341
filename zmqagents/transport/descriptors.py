"""The limit on open files, and so on connections.

A connection takes four file descriptors in the process that dialled, and one in its peer.
"""

from __future__ import annotations

import sys

UNLIMITED = 1 << 30
ENOUGH_DESCRIPTORS = 16_384  # two connections with each of the 8,192 nodes of a table


def allow_descriptors(wanted: int) -> int:
    """Raise the soft limit to ``wanted``, as far as the hard one allows; returns what is allowed now.

    The usual soft limit is 1,024, which a program's connections and a thousand unidentified peers exhaust.
    """
    if sys.platform == "win32":
        return UNLIMITED
    else:  # noqa: RET505 - mypy skips only the branch of the other platform
        import resource  # noqa: PLC0415 - not on Windows

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft == resource.RLIM_INFINITY:
            return UNLIMITED
        if hard != resource.RLIM_INFINITY:
            wanted = min(wanted, hard)
        while wanted > soft:
            try:
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
                return wanted
            except ValueError, OSError:  # macOS has a further limit below the hard one
                wanted //= 2
        return soft
