"""Deduplication of redelivered events (SPEC.md section 8.5).

When a link is reset, its sender redelivers the events that were unfinished on it. The receiver may be alive, and may
have handled or forwarded the original; either copy may arrive first. For handlers to run once, running events are
remembered, and finished ones for a while. Only events that were forwarded or redelivered can have copies. The others
are not looked up, and may share their ids.

A finished event is remembered as a number in an array: retaining an object for each would defeat memory reuse and the
CPU's caches.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable

from zmqagents.protocol.link.events import Origin, PendingAck
from zmqagents.protocol.wire.frames import Event
from zmqagents.protocol.wire.ids import AgentKey

REMEMBERED_S = 60.0  # after the handler's end, at least; a lost link is noticed, and its events sent again, long before
MAX_REMEMBERED = 1 << 17  # beyond it, older ones are forgotten with the next tick; twice as many take 2 MiB
MAX_COPIES = 64  # of one event while its handler runs: a link is lost 8 times at most before it is given up
_MIN_PRUNE_SIZE = 256


class DuplicateFilter:
    """The events that local agents are handling or have handled. ``finished`` acknowledges a copy."""

    __slots__ = (
        "_before",
        "_done",
        "_finished",
        "_index",
        "_limit",
        "_now_s",
        "_prune_at",
        "_resent_s",
        "_rotated_s",
        "_started",
        "copies",
        "resent",
    )

    def __init__(self, finished: Callable[[Origin, int], None], limit: int = MAX_REMEMBERED) -> None:
        self._finished = finished
        self._limit = limit
        self.copies: dict[tuple[PendingAck, AgentKey], list[Origin | None]] = {}
        """Copies that arrived while the original runs, by its ``PendingAck`` and recipient. None is our own."""
        self._started: dict[int, PendingAck] = {}
        """Unfinished events, and some that have just ended. All tables are keyed by ``_fingerprint``."""
        self._prune_at = _MIN_PRUNE_SIZE
        """The size of ``_started`` at which finished events are pruned."""
        self._done = array("q")
        """Events that have ended since ``_rotated_s``."""
        self._before = array("q")
        """Events that had ended earlier; they expire together."""
        self._index: set[int] | None = None
        """An index of both arrays, built when the first possible copy arrives."""
        self._rotated_s = 0.0
        self._now_s = 0.0
        """The time of the last tick, which is close enough here."""
        self.resent: set[int] = set()
        """Events that were redelivered: the original may still be in transit."""
        self._resent_s = 0.0
        """When the last redelivered event arrived."""

    def started(self, pending_ack: PendingAck, event: Event, key: AgentKey) -> None:
        """Record that a handler starts."""
        started = self._started
        # ``_fingerprint``, inlined to save a call per event.
        identity = event.token or event.message_id
        started[hash((identity, event.topic_type, event.topic_source, event.sender, key))] = pending_ack
        if len(started) >= self._prune_at:
            self._prune()

    def forget(self, event: Event, key: AgentKey) -> list[Origin | None]:
        """Forget an interrupted handler, so that a redelivery runs it again. Returns the copies that waited for it."""
        pending_ack = self._started.pop(_fingerprint(event, key), None)
        return [] if pending_ack is None else self.copies.pop((pending_ack, key), [])

    def is_running(self, event: Event, key: AgentKey) -> bool:
        """Return whether the recipient's handler has started and not ended."""
        pending_ack = self._started.get(_fingerprint(event, key))
        return (
            pending_ack is not None
            and pending_ack.unfinished > 0
            and not (pending_ack.ended and key in pending_ack.ended)
        )

    def _prune(self) -> None:
        """Reduce finished events to their fingerprints."""
        started = self._started
        self._started = {
            fingerprint: pending_ack for fingerprint, pending_ack in started.items() if pending_ack.unfinished > 0
        }
        done = started.keys() - self._started.keys()
        self._done.extend(done)
        if self._index is not None:
            self._index.update(done)
        self._prune_at = 2 * len(self._started) + _MIN_PRUNE_SIZE

    def is_copy(self, event: Event, key: AgentKey, origin: Origin | None) -> bool:
        """Return whether the recipient is handling this event or has done so. A copy finishes with its original."""
        fingerprint = _fingerprint(event, key)
        if event.losses:
            if len(self.resent) >= self._limit:
                self.resent.clear()
            self.resent.add(fingerprint)
            self._resent_s = self._now_s
        elif not event.hops and fingerprint not in self.resent:
            return False
        pending_ack = self._started.get(fingerprint)
        if pending_ack is None and not self._is_done(fingerprint):
            return False
        copies = None
        if pending_ack is not None and self.is_running(event, key):
            copies = self.copies.setdefault((pending_ack, key), [])
            if len(copies) >= MAX_COPIES:
                return False
        if copies is not None:
            copies.append(origin)
        elif origin is not None:  # our own event needs no acknowledgement
            self._finished(origin, 1)
        return True

    def _is_done(self, fingerprint: int) -> bool:
        if self._index is None:
            self._index = {*self._before, *self._done}
        return fingerprint in self._index

    def ended(self, pending_ack: PendingAck, key: AgentKey) -> None:
        """Acknowledge the copies that arrived while the handler ran."""
        for copy in self.copies.pop((pending_ack, key), ()):
            if copy is not None:
                self._finished(copy, 1)

    def tick(self, now_s: float) -> None:
        """Expire events that finished too long ago to be redelivered."""
        self._now_s = now_s
        if self.resent and now_s >= self._resent_s + REMEMBERED_S:
            self.resent.clear()
        self._prune()
        if now_s >= self._rotated_s + REMEMBERED_S or len(self._done) >= self._limit:
            self._rotated_s = now_s
            self._before, self._done, self._index = self._done, array("q"), None


def _fingerprint(event: Event, key: AgentKey) -> int:
    """Return a 64-bit hash of an event and one recipient, equal for all copies."""
    return hash((event.token or event.message_id, event.topic_type, event.topic_source, event.sender, key))
