"""Gossip subscriptions at a forwarder (SPEC.md section 12.3)."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType

from zmqagents.protocol.wire.ids import NodeId

_NOBODY: Mapping[NodeId, None] = MappingProxyType({})


class Listeners:
    """Pairs of listener and (possibly unknown) publisher: ``max_each`` per listener, ``max_total`` in all."""

    def __init__(self, *, max_each: int, max_total: int) -> None:
        self._max_each = max_each
        self._max_total = max_total
        # Dictionaries, not sets, so that the order in which gossip is relayed is deterministic.
        self._publishers: dict[NodeId, dict[NodeId, None]] = {}  # by listener
        self._listeners: dict[NodeId, dict[NodeId, None]] = {}  # by publisher
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def of(self, publisher: NodeId) -> Collection[NodeId]:
        """Return the listeners of ``publisher``, in the order in which they subscribed."""
        return self._listeners.get(publisher, _NOBODY)

    def replace(self, listener: NodeId, publishers: Iterable[NodeId]) -> int:
        """Replace the listener's subscriptions; returns how many of the new ones exceeded a bound."""
        self.forget(listener)
        return self.add(listener, publishers)

    def add(self, listener: NodeId, publishers: Iterable[NodeId]) -> int:
        """Add subscriptions; returns how many of them exceeded a bound."""
        wanted = self._publishers.setdefault(listener, {})
        excess = 0
        for publisher in publishers:
            if publisher in wanted:
                continue
            if len(wanted) >= self._max_each or self._count >= self._max_total:
                excess += 1
                continue
            wanted[publisher] = None
            self._listeners.setdefault(publisher, {})[listener] = None
            self._count += 1
        if not wanted:
            del self._publishers[listener]
        return excess

    def drop(self, listener: NodeId, publishers: Iterable[NodeId]) -> None:
        """Remove some of the listener's subscriptions."""
        wanted = self._publishers.get(listener)
        if wanted is None:
            return
        for publisher in publishers:
            if publisher in wanted:
                del wanted[publisher]
                self._unlink(listener, publisher)
        if not wanted:
            del self._publishers[listener]

    def forget(self, listener: NodeId) -> None:
        """Remove all subscriptions of the listener."""
        for publisher in self._publishers.pop(listener, ()):
            self._unlink(listener, publisher)

    def _unlink(self, listener: NodeId, publisher: NodeId) -> None:
        listeners = self._listeners[publisher]
        del listeners[listener]
        if not listeners:
            del self._listeners[publisher]
        self._count -= 1
