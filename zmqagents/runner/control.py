"""What the runner and a worker exchange: lines of JSON over a loopback connection.

The worker connects and sends the token from its environment. It gets a ``Launch``, and later ``STOP``. It sends a
``Report`` every ``HEARTBEAT_S``. A reload may start workers of a newer release, so new fields need defaults.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec

VARIABLE = "_ZMQAGENTS_RUNNER"
"""Holds ``PORT:TOKEN``."""
STOP = b"stop\n"
HEARTBEAT_S = 1.0
MAX_ERROR_CHARS = 50_000
MAX_LINE_BYTES = 1 << 20  # holds the longest error, however it is escaped


class AppSpec(msgspec.Struct, frozen=True):
    """What every worker runs."""

    setup: str
    """``module:function``."""
    factory: str
    """Likewise: creates the runtime from keyword arguments."""
    directory: str
    verbose: bool = False
    monitored: bool = False
    """Whether to keep checking that the store is writable, which takes a write each time."""


class Launch(msgspec.Struct, frozen=True):
    """What one worker runs."""

    application: AppSpec
    settings: dict[str, Any]


class Report(msgspec.Struct, frozen=True):
    """The state of a worker."""

    phase: Literal["starting", "running", "stopping"] = "starting"
    problems: tuple[str, ...] = ()
    """Why a running worker is not ready."""
    endpoint: str = ""
    error: str = ""
    """Why it exits. The runner prints it, so that an error common to all workers appears once."""


def encode(message: Launch | Report) -> bytes:
    """One line."""
    return msgspec.json.encode(message) + b"\n"
