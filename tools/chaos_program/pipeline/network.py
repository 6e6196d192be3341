"""The hosts of a run: a network namespace each if the run cuts links between them, and otherwise all on loopback."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from tools.netlab_program.lab import Lab

CLIENT = "client"
WORKER_HOSTS = "a", "b", "c", "d"
"""One more than there are workers, for the successor in a rolling restart."""


@dataclass(frozen=True, slots=True)
class Host:
    """Where a runtime runs, and the settings that it needs there."""

    name: str
    namespace: str | None = None
    settings: dict[str, Any] = field(default_factory=dict)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """This thread is on the host during the block, and so are the threads that it starts. Raises OSError."""
        with ExitStack() as stack:
            if self.namespace is not None:
                stack.callback(_set_namespace, stack.enter_context(Path("/proc/thread-self/ns/net").open()))
                _set_namespace(stack.enter_context(Path("/run/netns", self.namespace).open()))
            yield


def _set_namespace(file: IO[str]) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def host_in(lab: Lab | None, name: str) -> Host:
    """The host of that name."""
    if lab is None:
        return Host(name)
    settings = {"insecure_lan": True, "listen": [lab.address(name)], "interfaces": ["eth0"]}
    return Host(name, lab.namespace(name), settings)
