"""The stamps of seals, by which a node refuses recordings (SPEC.md section 12.7).

A stamp is its sender's wall clock in microseconds. A node accepts one that is within MAX_AGE_US of its own clock, and
later than the last one from the same path of that sender. So a forwarder can drop and delay messages, but can't repeat
or reorder them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import NamedTuple

from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.wire.ids import NodeId

MAX_AGE_US = 300_000_000  # in either direction, so that a seal holds no longer than a tombstone
MAX_SENDERS = 16_384  # twice a membership table; links still recognize the frames of a sender that was forgotten

CLOCK_ADVICE = f"synchronize the clocks: with sealed://, they must agree within {MAX_AGE_US / 1e6:g} s"


class StaleSealError(RemoteProtocolError):
    """A genuine seal whose stamp is too far from this node's clock."""

    def __init__(self, source: NodeId, *, age_s: float, opened: Sequence[bytes]) -> None:
        self.source = source
        self.opened = opened
        """The message, which may only be used to name its sender."""
        self.age_s = age_s
        """Negative if the stamp lies in the future."""
        super().__init__(WireCode.ILLEGAL_NOW, f"its clock is {describe_age(age_s)}; {CLOCK_ADVICE}")


def describe_age(age_s: float) -> str:
    """Say what a refused stamp reveals about its sender's clock."""
    if age_s < 0:
        return f"{-age_s:,.0f} s ahead of this host's"
    return f"{age_s:,.0f} s behind this host's, or its message was held up for so long"


def next_stamp(last: int, *, now_us: int) -> int:
    """Return the stamp that follows ``last``. Stamps rise, unless the clock was set back by more than MAX_AGE_US."""
    if now_us <= last < now_us + MAX_AGE_US:
        return last + 1
    return now_us


def is_stale(stamp: int, *, now_us: int) -> bool:
    """Return whether the stamp is too old, or too far ahead."""
    return abs(now_us - stamp) > MAX_AGE_US


class _Sender(NamedTuple):
    first: int
    """The stamp of its first envelope to this node. Whatever has a higher one was sealed after this node's start."""
    last: dict[int, int]
    """The last stamp, by the sender's number for the path."""

    def last_on(self, path: int) -> int:
        return self.last.get(path, self.first)


class ReceivedStamps:
    """The last stamps of the MAX_SENDERS nodes that were heard most recently."""

    def __init__(self) -> None:
        self._senders: OrderedDict[NodeId, _Sender] = OrderedDict()

    def __contains__(self, source: NodeId) -> bool:
        return source in self._senders

    def admit(self, source: NodeId, path: int, stamp: int, *, now_us: int) -> bool:
        """Remember a stamp, and return whether it is new. A sender's first one must be that of an envelope."""
        sender = self._senders.get(source)
        # If the clocks were set back, all its stamps would lie in the future, on each path.
        if sender is None or sender.last_on(path) > now_us + MAX_AGE_US:
            sender = self._senders[source] = _Sender(first=stamp, last={})
        elif stamp <= sender.last_on(path):
            return False
        sender.last[path] = stamp
        self._senders.move_to_end(source)
        if len(self._senders) > MAX_SENDERS:
            self._senders.popitem(last=False)
        return True
