"""How long a call waits for a host that was here, and has left or died.

It waits until its deadline, or two minutes without one: a worker may need that long to load its model again. These
calls wait only ``discovery_timeout_s``, as for a type that nobody knows:

- all calls of a program that has set it;
- those of stored work, which waits for the type by itself, and then holds no slot and uses no attempt;
- those that would delay a stop;
- those of a server whose client can retry; see ``HostWait``.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from zmqagents.config import DISCOVERY_TIMEOUT_S, RuntimeConfig
from zmqagents.driver import Driver
from zmqagents.protocol.wire.ids import AgentKey, is_stored
from zmqagents.protocol.wire.records import LEAVING
from zmqagents.runtime.context import HostWait, host_wait, running_handler

ABSENT_HOST_S = 120.0  # as long as a runner gives a worker to start
NESTED_MARGIN_S = 0.5  # for the error to reach an outer caller with the same deadline, who would see only a timeout


class Absences(Protocol):
    """What is known of former hosts; see ``cluster/absences.py``."""

    def is_absent(self, agent: AgentKey) -> bool:
        """Return whether the agent had a host, and has none now."""

    def account_of(self, agent: AgentKey) -> str:
        """Return a sentence that says who has hosted the agent last; empty unless it ``is_absent``."""


class Patience:
    """Decides the waits of one started runtime's calls."""

    def __init__(self, config: RuntimeConfig, driver: Driver, absences: Absences) -> None:
        self._usual_s = config.discovery_timeout_s
        self._driver = driver
        self.absences = absences
        self._idle_waiters = 0

    @contextmanager
    def awaiting_idle(self) -> Iterator[None]:
        """Keep calls without a deadline from delaying the block, which waits for them to end."""
        self._idle_waiters += 1
        self._driver.changed()
        try:
            yield
        finally:
            self._idle_waiters -= 1

    def for_call(self, left_s: float, *, is_nested: bool) -> float:
        """Return the whole wait of the current task's call, whose host is or was absent.

        ``left_s`` is the time from the start of the wait until the deadline, and infinite without one.
        """
        is_explicit = self._usual_s is not DISCOVERY_TIMEOUT_S  # the default differs from an explicit 5 only so
        is_stopping = self._driver.node.record.phase is LEAVING
        if is_explicit or is_stopping or host_wait.get() is not HostWait.LONG or _is_stored_work():
            return self._usual_s
        if math.isinf(left_s):
            return self._usual_s if self._idle_waiters else ABSENT_HOST_S
        if is_nested:
            return max(left_s - NESTED_MARGIN_S, self._usual_s)
        return math.inf


def _is_stored_work() -> bool:
    handler = running_handler()
    if handler is None or handler.has_ended:
        return False
    return handler.serves_stored_work or is_stored(handler.token)
