"""Checks of the host: its clock, and how many files and sockets a process may open."""

from __future__ import annotations

import datetime
import shutil
import subprocess
import time
from pathlib import Path

import zmqagents
from zmqagents.cli.checks.findings import Finding, fail, ok, warn
from zmqagents.transport.descriptors import ENOUGH_DESCRIPTORS, UNLIMITED, allow_descriptors

OPEN_FILES, CLOCK = "open files", "clock"

# Measured: seven per peer, for connections and libzmq's own use, and one more during a reconnect.
FILES_PER_PEER = 8
OWN_FILES = 64  # a process without peers was measured at 24; the rest is for its agents
ENOUGH_PEERS = 64  # larger clusters gossip over an overlay, where not every process is connected to every other

_TIMEDATECTL_S = 5.0  # it queries a service that may have to start first


def check_open_files() -> Finding:
    """Check whether the limit on open files, raised as a runtime would, is enough for a full mesh of a usual size."""
    allowed = allow_descriptors(ENOUGH_DESCRIPTORS)
    if allowed == UNLIMITED:
        return ok(OPEN_FILES, "no limit")
    peers = max((allowed - OWN_FILES) // FILES_PER_PEER, 0)
    seen = f"{allowed:,} allowed, enough for about {peers:,} processes that are connected with each other"
    if peers >= ENOUGH_PEERS:
        return ok(OPEN_FILES, seen)
    return warn(OPEN_FILES, seen, "have an administrator raise the hard limit: ulimit -Hn 4096")


def check_clock(now_s: float | None = None) -> Finding:
    """Check whether this host's clock can be right.

    The protocol needs it for one thing only: if two processes have the same instance id, the one with the later
    start wins. So clocks may differ, but must not go back.
    """
    now_s = time.time() if now_s is None else now_s
    installed_s = Path(zmqagents.__file__).stat().st_mtime
    if now_s < installed_s - 1:
        return fail(
            CLOCK,
            f"it says {_text(now_s)}, which is before this package was installed ({_text(installed_s)})",
            "set the clock, and switch time synchronisation on: timedatectl set-ntp true",
        )
    synchronised = _synchronised()
    if synchronised is None:
        return ok(CLOCK, f"{_text(now_s)}; whether it is synchronised is not known here")
    if synchronised:
        return ok(CLOCK, f"{_text(now_s)}, synchronised")
    return warn(
        CLOCK,
        f"{_text(now_s)}, not synchronised",
        "timedatectl set-ntp true; a clock that goes back can make a restarted process look older than its predecessor",
    )


def _synchronised() -> bool | None:
    """Return whether systemd reports the clock as synchronised, or None without systemd."""
    command = shutil.which("timedatectl")
    if command is None:
        return None
    try:
        reported = subprocess.run(  # noqa: S603 - a fixed command
            [command, "show", "--property=NTPSynchronized", "--value"],
            capture_output=True,
            text=True,
            timeout=_TIMEDATECTL_S,
            check=False,
        )
    except OSError, subprocess.TimeoutExpired:
        return None
    return {"yes": True, "no": False}.get(reported.stdout.strip()) if reported.returncode == 0 else None


def _text(time_s: float) -> str:
    return datetime.datetime.fromtimestamp(time_s, datetime.UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
