"""Events on both sides of one link that are not yet finished (SPEC.md sections 5 and 8.5).

The sender keeps them until EVENT_DONE, so that they can go to their agents' next home if the peer is lost, and counts
them, so that a peer that handles them slowly slows the publisher rather than fill somebody's memory. The receiver
counts too, for a sender that doesn't.

One large event can fill the window for as long as its handler runs. So the bytes of large events don't count against
small ones, if the receiver has the feature SMALL_EVENTS.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from msgspec import Struct

from zmqagents.protocol.link.windows import Load
from zmqagents.protocol.wire.bounds import MAX_EVENT_HOPS
from zmqagents.protocol.wire.frames import Event
from zmqagents.protocol.wire.ids import AgentKey, NodeId

SMALL_BYTES = 1 << 20  # the weight of a small event at most: a long conversation, but no document or picture


@dataclass(frozen=True, slots=True, kw_only=True)
class EventLimits:
    """The event window of SPEC.md section 5."""

    window_events: int = 8_192
    window_bytes: int = 32 << 20


class Receipt(Struct, eq=False, gc=False):
    """An event that came, from a peer or from this node, for agents here."""

    unfinished: int
    """The recipients that have not finished it."""
    inbox: EventInbox | None = None
    """That of the peer's link in the life in which it came; None for an event of this node."""
    number: int = 0
    """Its sequence number there."""
    weight_bytes: int = 0
    hops: int = 0
    ended: set[AgentKey] | None = None
    """The recipients that have finished it, if there are others that have not."""

    def finish(self, recipients: int = 1) -> bool:
        """So many of its recipients have finished it. Returns whether its sender is to be told that all have."""
        self.unfinished -= recipients
        inbox = self.inbox
        if self.unfinished or inbox is None:
            return False
        load = inbox.load  # as its ``remove``, whose call would take longer than what it does
        load.count -= 1
        load.weight_bytes -= self.weight_bytes
        if self.weight_bytes > SMALL_BYTES:
            inbox.large_bytes -= self.weight_bytes
        if self.hops:
            inbox.onward.remove(self.hops)
        inbox.done.append(self.number)
        return True


class Origin(NamedTuple):
    """Where an event is from that this node forwards: the peer, the receipt to finish, and the hops when it came."""

    peer: NodeId
    receipt: Receipt
    hops: int


class Sent(Struct, eq=False, gc=False):
    """An event on its way to one node."""

    event: Event
    weight_bytes: int
    origin: Origin | None = None
    reported: bool = False
    """Whether the receiver has the feature SUSPECTS; only known for an event that was sent again."""
    blamed: bool = False
    """Whether the loss of the link counts as one of its crashes."""


class _Onward:
    """How many events that have made hops are unfinished on a link."""

    __slots__ = ("_counts",)

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}

    def has_any_from(self, hops: int) -> bool:
        """Whether any has made as many hops, or more."""
        return any(other >= hops for other in self._counts)

    def add(self, hops: int) -> None:
        """One more is unfinished."""
        self._counts[hops] = self._counts.get(hops, 0) + 1

    def remove(self, hops: int) -> None:
        """One is finished."""
        self._counts[hops] -= 1
        if not self._counts[hops]:
            del self._counts[hops]


class EventOutbox:
    """The unfinished events of one link, by sequence number.

    A publisher asks ``has_room`` first, and waits. Events that this node only sends on, and those that had another
    home, can't: those beyond the window are kept here until it has room. They are bounded where they came from.

    Events may go in circles while nodes disagree. Then two nodes could fill each other's windows with events that each
    has to send back, and wait for ever. So one event of each count of hops always has room, if none that has come
    farther is unfinished: those that have come farthest go on, and at the latest end where no further hop is allowed
    (after P. M. Merlin and P. J. Schweitzer: Deadlock Avoidance in Store-and-Forward Networks, 1980).
    """

    __slots__ = ("_events", "_large_bytes", "_later", "_limits", "_load", "_onward")

    def __init__(self, limits: EventLimits | None = None) -> None:
        self._limits = limits or EventLimits()
        self._events: dict[int, Sent] = {}
        self._later: dict[int, deque[Sent]] = {}
        """Those that are kept, by hops."""
        self._onward = _Onward()
        self._load = Load()
        self._large_bytes = 0

    def __len__(self) -> int:
        return len(self._events) + sum(map(len, self._later.values()))

    def __iter__(self) -> Iterator[Sent]:
        yield from self._events.values()
        for waiting in self._later.values():
            yield from waiting

    def has_room(self, hops: int = 0, *, small: bool = False) -> bool:
        """Whether one more event that has made so many hops may be sent; always, if there is none.

        ``small`` says that the event is small, and that the peer has the feature SMALL_EVENTS.
        """
        if self._later and hops in self._later:
            return False
        load, limits = self._load, self._limits
        weight_bytes = load.weight_bytes - self._large_bytes if small else load.weight_bytes
        if load.count < limits.window_events and weight_bytes < limits.window_bytes:
            return True
        return not load.count or (hops > 0 and not self._onward.has_any_from(hops))

    def keep(self, sent: Sent) -> None:
        """The event is to be sent when there is room, in its turn."""
        self._later.setdefault(sent.event.hops, deque()).append(sent)

    def take(self, *, small_events: bool = False) -> Sent | None:
        """The next event that was kept and that there is room for now; ``small_events`` is the peer's feature."""
        hops = max(self._later, default=None)  # if it has no room, none has
        if hops is None:
            return None
        waiting = self._later.pop(hops)
        small = small_events and waiting[0].weight_bytes <= SMALL_BYTES
        sent = waiting.popleft() if self.has_room(hops, small=small) else None
        if waiting:
            self._later[hops] = waiting
        return sent

    def take_kept(self) -> list[Sent]:
        """Remove and return all that wait for the window."""
        later, self._later = self._later, {}
        return [sent for hops in sorted(later, reverse=True) for sent in later[hops]]

    def sent(self, number: int, sent: Sent) -> None:
        """The event left with this sequence number."""
        self._events[number] = sent
        if sent.event.hops:
            self._onward.add(sent.event.hops)
        load = self._load
        load.count += 1
        load.weight_bytes += sent.weight_bytes
        if sent.weight_bytes > SMALL_BYTES:
            self._large_bytes += sent.weight_bytes

    def done(self, numbers: Iterable[int]) -> list[Sent]:
        """EVENT_DONE came; returns those of the numbers that were unfinished."""
        finished: list[Sent] = []
        take = self._events.pop
        for number in numbers:
            sent = take(number, None)
            if sent is not None:
                finished.append(sent)
                if sent.event.hops:
                    self._onward.remove(sent.event.hops)
        self._load.count -= len(finished)
        self._load.weight_bytes -= sum([sent.weight_bytes for sent in finished])
        if self._large_bytes:
            self._large_bytes -= sum(sent.weight_bytes for sent in finished if sent.weight_bytes > SMALL_BYTES)
        return finished

    def starting(self, number: int) -> Event | None:
        """The peer is about to handle this suspect. Returns it, if it is unfinished."""
        sent = self._events.get(number)
        if sent is None:
            return None
        sent.blamed = True
        return sent.event

    def drain(self, *, crashed: bool = False) -> list[Sent]:
        """The link was reset: everything unfinished, and what was kept, in order.

        Only the starts of suspects are reported, so any other event may have been running when the peer ``crashed``.
        """
        events = list(self._events.values())
        for sent in events:
            sent.blamed = crashed and (sent.blamed or not sent.event.crashes)
        events += self.take_kept()
        self._events.clear()
        self._onward = _Onward()
        self._load = Load()
        self._large_bytes = 0
        return events


class EventInbox:
    """The events of one life of a link that are being handled here."""

    __slots__ = ("_limits", "done", "large_bytes", "load", "onward")

    def __init__(self, limits: EventLimits | None = None) -> None:
        self._limits = limits or EventLimits()
        self.onward = _Onward()
        self.load = Load()
        self.large_bytes = 0
        """The share of large events in ``load``."""
        self.done: list[int] = []
        """The sequence numbers of those that are finished, until the peer is told."""

    def __len__(self) -> int:
        return self.load.count

    def came(self, number: int, weight: int, recipients: int = 1, hops: int = 0) -> Receipt:
        """An event of that weight, for so many agents, came with this sequence number.

        RemoteProtocolError if the peer, sending it, ignores its window.
        """
        load, limits = self.load, self._limits
        if hops:
            hops = min(hops, MAX_EVENT_HOPS)
            self._came_on(weight, hops)
        elif load.count < limits.window_events and load.weight_bytes < limits.window_bytes:  # as it is most of the time
            load.count += 1
            load.weight_bytes += weight
        else:
            self._admit(weight)
        if weight > SMALL_BYTES:
            self.large_bytes += weight
        return Receipt(recipients, self, number, weight, hops)

    def _admit(self, weight: int) -> None:
        window_bytes = self._limits.window_bytes + (self.large_bytes if weight <= SMALL_BYTES else 0)
        self.load.admit(weight, "events", self._limits.window_events, window_bytes)

    def _came_on(self, weight: int, hops: int) -> None:
        """It was sent on, and may have had room for that reason alone."""
        if self.onward.has_any_from(hops):
            self._admit(weight)
        else:
            self.load.add(weight)
        self.onward.add(hops)
