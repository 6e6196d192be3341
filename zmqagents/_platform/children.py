"""Child processes that don't get the terminal's Ctrl-C, and that end, with their own children, when the parent does."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Container
from contextlib import suppress
from typing import Any, NoReturn

OWN_GROUP: dict[str, Any]
"""The arguments of ``Popen`` that start a child in its own process group."""
if sys.platform == "win32":
    OWN_GROUP = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
else:
    OWN_GROUP = {"start_new_session": True}


def kill_group(leader: int) -> None:
    """Kill what is left of a process group. Windows has no such call."""
    if sys.platform != "win32":
        with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter for a group of zombies
            os.killpg(leader, signal.SIGKILL)


def is_group_alive(leader: int) -> bool:
    """Return whether a process group still has a member. On Linux, that may be a zombie. Always False on Windows."""
    if sys.platform != "win32":
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(leader, 0)
            return True
    return False


def kill_own_group() -> NoReturn:
    """End this process at once, from any thread."""
    kill_group(os.getpid())
    os._exit(1)


def reap_orphans(own: Container[int | None]) -> None:
    """Collect the exited processes that this one has adopted as PID 1 or as a subreaper, which only Linux has.

    The children in ``own`` are left to whoever awaits their status. Orphans queued behind them wait for a later call.
    """
    if sys.platform == "linux":
        with suppress(ChildProcessError):
            while (exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) and exited.si_pid not in own:
                os.waitpid(exited.si_pid, 0)


def hold_lifeline() -> None:
    """Have Linux kill this process group when standard input, a pipe without data, is closed.

    Unlike a thread, that works while a C extension holds the GIL. Unlike PR_SET_PDEATHSIG, it includes process pools.
    Standard input becomes the null device.
    """
    if sys.platform == "linux":
        import fcntl  # noqa: PLC0415 - Unix only

        lifeline = os.dup(0)
        with suppress(OSError):  # a sandbox may lack it
            fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
            fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
    null = os.open(os.devnull, os.O_RDONLY)
    os.dup2(null, 0)
    os.close(null)


def is_sigkill(status: int) -> bool:
    """Return whether ``Popen.returncode`` stands for SIGKILL, which Windows lacks."""
    return sys.platform != "win32" and status == -signal.SIGKILL


def describe_exit(status: int) -> str:
    """Describe ``Popen.returncode`` in words."""
    with suppress(ValueError):
        return f"was killed by {signal.Signals(-status).name}"
    return f"exited with status {status}"
