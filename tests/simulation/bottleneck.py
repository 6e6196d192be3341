"""An access link with little bandwidth.

Each direction is one queue without a limit, shared by all connections of the machine: the deep buffer of a modem.
libzmq counts only a complete part as a sign of life, and its PINGs wait in that queue like everything else.
"""

from __future__ import annotations

from collections import deque

PACKET_BYTES = 1_400
PACKET_OVERHEAD_BYTES = 100  # the headers of TCP/IP and Ethernet, and CURVE's


class Bottleneck:
    """One direction. Like a traffic shaper, it lets ``burst_bytes`` pass at once after a pause."""

    def __init__(self, network, bytes_per_s, burst_bytes):
        self.bytes_per_s = bytes_per_s
        self._network = network
        self._burst_s = burst_bytes / bytes_per_s
        self._paid_until_s = 0.0
        self._packets = deque()

    def carry(self, connection, size_bytes, then):
        """Call ``then`` when the last byte has crossed. The bytes of a closed connection are discarded."""
        was_idle = not self._packets
        whole, rest = divmod(size_bytes, PACKET_BYTES)
        self._packets += [(connection, PACKET_BYTES, None)] * whole + [(connection, rest, then)]
        if was_idle:
            self._serve()

    def _serve(self):
        while self._packets and not self._packets[0][0].open:
            self._packets.popleft()
        if self._packets:
            now_s = self._network.now_s
            takes_s = (self._packets[0][1] + PACKET_OVERHEAD_BYTES) / self.bytes_per_s
            self._paid_until_s = max(self._paid_until_s, now_s - self._burst_s) + takes_s
            self._network.at(max(self._paid_until_s, now_s), self._crossed)

    def _crossed(self):
        _, _, then = self._packets.popleft()
        self._serve()
        if then is not None:
            then()


class Crossing:
    """The way of one connection through the bottlenecks."""

    def __init__(self, connection, *, to_listener, to_dialler):
        self._connection = connection
        self._to_listener = to_listener
        self._to_dialler = to_dialler

    def carry(self, to, size_bytes, then):
        """Call ``then`` when a part has crossed."""
        bottleneck = self._to_dialler if to is self._connection.dialler else self._to_listener
        bottleneck.carry(self._connection, size_bytes, then)
