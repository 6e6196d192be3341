"""ZMTP's heartbeats, which close a connection that is silent.

The dialler sends a PING at fixed intervals, and closes the connection if nothing arrives within the timeout after
one. The listener closes it if nothing arrives for the interval plus the timeout, as when the dialler is suspended. So
with the defaults, a connection outlasts 2.75 s of silence, and never 3.5 s.

PINGs are only simulated while something might delay them, which saves most events of a run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqagents.config import zmtp_timeout_of

if TYPE_CHECKING:
    from tests.simulation.connections import Connection, Host
    from tests.simulation.network import Network

PING_BYTES = 10


class Heartbeat:
    """That of one connection."""

    def __init__(self, network: Network, connection: Connection) -> None:
        self._network = network
        self._connection = connection
        self._interval_s = connection.heartbeat_s
        self._timeout_s = zmtp_timeout_of(connection.heartbeat_s)
        self._opened_s = network.now_s
        self._heard_s = dict.fromkeys((connection.dialler, connection.listener), network.now_s)
        self._is_running = False
        if network.is_troubled(connection):
            self.start()

    def heard(self, end: Host) -> None:
        """Record that something has arrived at this end."""
        self._heard_s[end] = self._network.now_s

    def start(self) -> None:
        """Simulate the PINGs from now on. The last one has arrived."""
        if self._is_running:
            return
        self._is_running = True
        now_s, listener = self._network.now_s, self._connection.listener
        pinged_s = now_s - (now_s - self._opened_s) % self._interval_s
        self._heard_s[listener] = max(self._heard_s[listener], pinged_s)
        self._network.at(pinged_s + self._interval_s, self._ping)

    def _ping(self) -> None:
        network, connection = self._network, self._connection
        dialler, listener, now_s = connection.dialler, connection.listener, network.now_s
        is_well = not network.is_troubled(connection) and min(self._heard_s.values()) > now_s - self._interval_s
        if is_well or not connection.open:
            self._is_running = False
            return
        if not dialler.suspended:
            self._expect(dialler, now_s + self._timeout_s)
            connection.signal(listener, PING_BYTES, lambda: connection.signal(dialler, PING_BYTES))
        if self._heard_s[listener] + self._timeout_s <= now_s:
            self._expect(listener, self._heard_s[listener] + self._interval_s + self._timeout_s)
        network.after(self._interval_s, self._ping)

    def _expect(self, end: Host, by_s: float) -> None:
        """Close the connection then, unless something arrives at this end before."""
        network, connection, heard_s = self._network, self._connection, self._heard_s[end]

        def expire() -> None:
            if connection.open and self._heard_s[end] == heard_s:
                network.note(f"ZMTP times out from {connection.dialler.name} to {connection.dial.endpoint}")
                network.timeouts += 1
                connection.close()

        network.at(by_s, expire)
