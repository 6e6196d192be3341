"""The messages that wait for slow readers, and the memory they take.

libzmq limits its queue per connection in messages, however large they are, and refuses more. What it refuses waits
here. Large messages that it accepts are counted here until they have left (pyzmq's ``MessageTracker``). The total is
limited in bytes, per destination and overall: a destination may use as many bytes as are still free for all, at most
``each_bytes``, but always one message. So a slow reader can't use up the capacity of others, and many can't exceed
the total (dynamic thresholds: Choudhury and Hahne 1998, with a factor of 1).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import zmq

from zmqagents.protocol.wire.ids import NodeId

MAX_WAITING = 4_096
"""The maximum number of messages queued for one destination, however small."""

_OVERHEAD_BYTES = 200  # of a waiting message: the list and the objects of its parts


@dataclass(slots=True)
class _Destination:
    waiting: deque[tuple[list[Any], int]] = field(default_factory=deque)
    in_flight: deque[tuple[zmq.MessageTracker, int]] = field(default_factory=deque)
    in_flight_bytes: int = 0
    size_bytes: int = 0
    """The size of the messages that wait, and of large ones in libzmq."""


class RelayQueues:
    """The queues of all destinations."""

    def __init__(self, *, each_bytes: int, all_bytes: int) -> None:
        self._each_bytes = each_bytes
        self._all_bytes = all_bytes
        self._destinations: dict[NodeId, _Destination] = {}
        self.size_bytes = 0
        """The size of all messages that wait, and of large ones in libzmq."""
        self.waiting = 0
        """How many messages wait."""

    def __contains__(self, node_id: NodeId) -> bool:
        """Return whether messages wait for the node; then new ones have to wait, too."""
        destination = self._destinations.get(node_id)
        return destination is not None and bool(destination.waiting)

    def destinations(self) -> list[NodeId]:
        """Return the destinations for which messages wait."""
        return [node_id for node_id, destination in self._destinations.items() if destination.waiting]

    def has_capacity(self, node_id: NodeId, size_bytes: int) -> bool:
        """Return whether that many more bytes fit for the destination."""
        destination = self._destinations.get(node_id)
        if destination is None or not destination.size_bytes:
            return self.size_bytes < self._all_bytes or self._reap_all()
        self._reap(node_id, destination)
        if destination.size_bytes + size_bytes > self._each_bytes:
            return not destination.size_bytes
        free = self._all_bytes - self.size_bytes
        return destination.size_bytes + size_bytes <= free or not destination.size_bytes

    def can_send(self, node_id: NodeId, size_bytes: int) -> bool:
        """Return whether libzmq may get such a large message: it may hold half of the destination's capacity."""
        destination = self._destinations.get(node_id)
        if destination is None:
            return True
        self._reap(node_id, destination)
        return not destination.in_flight or destination.in_flight_bytes + size_bytes <= self._each_bytes // 2

    def enqueue(self, node_id: NodeId, parts: list[Any], size_bytes: int) -> bool:
        """Queue a message; False if it doesn't fit."""
        size_bytes += _OVERHEAD_BYTES
        destination = self._destinations.get(node_id)
        if destination is not None and len(destination.waiting) >= MAX_WAITING:
            return False
        if not self.has_capacity(node_id, size_bytes):
            return False
        destination = self._destinations.setdefault(node_id, _Destination())
        destination.waiting.append((parts, size_bytes))
        self.waiting += 1
        self._add(destination, size_bytes)
        return True

    def first(self, node_id: NodeId) -> list[Any]:
        """Return the message that has waited longest."""
        return self._destinations[node_id].waiting[0][0]

    def dequeue(self, node_id: NodeId) -> None:
        """Remove the first message, which has been sent."""
        destination = self._destinations[node_id]
        _, size_bytes = destination.waiting.popleft()
        self.waiting -= 1
        self._add(destination, -size_bytes)
        self._discard_if_empty(node_id, destination)

    def add_in_flight(self, node_id: NodeId, tracker: zmq.MessageTracker, size_bytes: int) -> None:
        """Count a large message that libzmq holds until the tracker is done."""
        destination = self._destinations.setdefault(node_id, _Destination())
        destination.in_flight.append((tracker, size_bytes))
        destination.in_flight_bytes += size_bytes
        self._add(destination, size_bytes)

    def forget(self, node_id: NodeId) -> int:
        """Drop a destination's queue. Returns how many messages waited for it; libzmq drops those that it has."""
        destination = self._destinations.pop(node_id, None)
        if destination is None:
            return 0
        self.size_bytes -= destination.size_bytes
        self.waiting -= len(destination.waiting)
        return len(destination.waiting)

    def reap(self) -> None:
        """Subtract the large messages that have left."""
        for node_id, destination in list(self._destinations.items()):
            self._reap(node_id, destination)

    def _reap_all(self) -> bool:
        self.reap()
        return self.size_bytes < self._all_bytes

    def _reap(self, node_id: NodeId, destination: _Destination) -> None:
        in_flight = destination.in_flight
        while in_flight and in_flight[0][0].done:
            _, size_bytes = in_flight.popleft()
            destination.in_flight_bytes -= size_bytes
            self._add(destination, -size_bytes)
        self._discard_if_empty(node_id, destination)

    def _discard_if_empty(self, node_id: NodeId, destination: _Destination) -> None:
        if not destination.waiting and not destination.in_flight:
            self._destinations.pop(node_id, None)

    def _add(self, destination: _Destination, size_bytes: int) -> None:
        destination.size_bytes += size_bytes
        self.size_bytes += size_bytes


def size_of(parts: Iterable[Any]) -> int:
    """Return the size of a message."""
    return sum(map(len, parts))
