"""Which process this is, and whether a runtime can work in it."""

from __future__ import annotations

import os
import sys

from zmqagents._platform.forking import after_fork
from zmqagents.errors import ConfigError


class _Process:
    """The id of this process, cached: asking the operating system for each message would be slower."""

    def __init__(self) -> None:
        self.id = os.getpid()
        after_fork(self._forked)

    def _forked(self) -> None:
        self.id = os.getpid()


this_process = _Process()


def require_native_threads() -> None:
    """Raises ConfigError if threads are greenlets. Ours block in C, which would freeze the whole process."""
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        library = "gevent"
    elif eventlet is not None and eventlet.is_monkey_patched("thread"):
        library = "eventlet"
    else:
        return
    raise ConfigError(
        f"zmqagents needs native threads, but {library} has monkey-patched threading. Start the runtime in a process"
        f" without {library}; with gunicorn, use gthread or uvicorn workers"
    )
