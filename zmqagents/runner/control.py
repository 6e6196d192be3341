"""What the runner and a worker exchange: lines of JSON over a loopback connection.

The worker connects and sends the token from its environment. It gets a ``Launch``, and later ``STOP``. It sends a
``Report`` every ``HEARTBEAT_S``. A reload may start workers of a newer release, so new fields need defaults.

A worker of ``zmqagents dev`` also waits for ``START`` before it imports the application, and reports its ``Footprint``.
"""

from __future__ import annotations

from typing import Any, Literal, TypeAlias

import msgspec

VARIABLE = "_ZMQAGENTS_RUNNER"
"""The environment variable that holds ``PORT:TOKEN``."""
START = b"start\n"
STOP = b"stop\n"
HEARTBEAT_S = 1.0
MAX_ERROR_CHARS = 50_000
MAX_LINE_BYTES = 1 << 20  # holds the longest error, however it is escaped

Stamp: TypeAlias = tuple[int, int] | None
"""A file's modification time in nanoseconds, and its size; None if it doesn't exist."""


class AppSpec(msgspec.Struct, frozen=True):
    """What every worker runs."""

    setup: str
    """The setup function, as ``module:function``."""
    factory: str
    """The function that creates the runtime from keyword arguments, as ``module:function``."""
    directory: str
    verbose: bool = False
    monitored: bool = False
    """Whether to keep checking that the store is writable, which takes a write each time."""
    env_file: str | None = None
    """The file of variables that a worker of ``zmqagents dev`` loads before it imports anything else."""
    exit_drain_s: float | None = None
    """How long handlers have to finish after a task's ``sys.exit()``, if not for ``drain_timeout_s``."""


class Launch(msgspec.Struct, frozen=True):
    """What one worker runs."""

    application: AppSpec
    settings: dict[str, Any]
    folder: tuple[str, ...]
    """The paths of the project's ``Folder``."""
    preload: tuple[str, ...] | None = None
    """The modules that a worker of ``zmqagents dev`` imports while it waits for ``START``."""


class Inventory(msgspec.Struct, frozen=True):
    """What an application hosts."""

    agents: tuple[str, ...] = ()
    """The types of Core agents."""
    conversations: tuple[str, ...] = ()
    """The names that were passed to ``host``."""


class Footprint(msgspec.Struct):
    """What an application has used. Each report adds to the earlier ones."""

    inventory: Inventory | None = None
    modules: list[str] = []
    """The frameworks' modules, which the next worker can import ahead of time."""
    read: dict[str, Stamp] = {}
    """The project's files that it has read while starting, as they were then."""
    listed: set[str] = set()
    """The project's folders that it has listed while starting."""
    written: set[str] = set()
    """The files that it writes itself, if they would otherwise count as edits."""

    def add(self, other: Footprint) -> None:
        """Merge a later report."""
        self.inventory = other.inventory or self.inventory
        self.modules += other.modules
        self.read |= other.read
        self.listed |= other.listed
        self.written |= other.written


class Report(msgspec.Struct, frozen=True):
    """The state of a worker."""

    phase: Literal["starting", "running", "stopping"] = "starting"
    problems: tuple[str, ...] = ()
    """Why a running worker is not ready."""
    endpoint: str = ""
    error: str = ""
    """The reason why the worker exits. The runner prints it, so that an error common to all workers appears once."""
    footprint: Footprint | None = None
    """An addition to the worker's footprint. If it is set, the other fields mean nothing."""
    awaits_lender: bool = False
    """Whether its start waits for the machine that has the store, which doesn't count towards the start's timeout."""


def encode(message: Launch | Report) -> bytes:
    """Encode a message as one line of JSON."""
    return msgspec.json.encode(message) + b"\n"
