"""A CPU that handshakes use up.

Each process has one I/O thread, which does its work in order, so messages and PONGs wait behind its handshakes. The
threads that have work share the cores equally. Nothing else costs any time.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.simulation.connections import Callback, Host
    from tests.simulation.network import Network

HANDSHAKE_CPU_S = 0.0032  # of each end, with CURVE


class Processor:
    """The cores of all processes of a network. A fraction of a core is a slow machine, or one with other work."""

    def __init__(self, network: Network, cores: float) -> None:
        self.cores = cores
        self._network = network
        self._queues: dict[Host, deque[list[Callback]]] = {}
        """The handshakes of each busy thread, as the callbacks that wait for each."""

    def shake_hands(self, host: Host, then: Callback) -> None:
        """Call ``then`` when the process has computed its part of a handshake."""
        was_idle = not self._queues
        self._queues.setdefault(host, deque()).append([then])
        if was_idle:
            self._begin_round()

    def when_free(self, host: Host, then: Callback) -> None:
        """Call ``then`` after the handshakes that the process has now."""
        if self._queues.get(host):
            self._queues[host][-1].append(then)
        else:
            then()

    def _begin_round(self) -> None:
        """Have each busy thread compute one handshake."""
        busy = list(self._queues)
        self._network.after(HANDSHAKE_CPU_S * max(len(busy) / self.cores, 1.0), lambda: self._end_round(busy))

    def _end_round(self, busy: list[Host]) -> None:
        for host in busy:
            for callback in self._queues[host][0]:  # the list grows if a callback sends, which keeps the order
                callback()
            self._queues[host].popleft()
        self._queues = {host: queue for host, queue in self._queues.items() if queue}
        if self._queues:
            self._begin_round()
