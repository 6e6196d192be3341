"""Distinguishes a backup that was restored from a replica that has taken over.

Both lack a process's latest writes. After a failover the process repeats them (server.py). After a restore it must
not: the operator wants the older data, and a part of the newer on top of it would be neither. It was a restore if:

- the data was missing or incomplete in between;
- it has another *origin*: new tables on PostgreSQL, or on Redis the mark that an operator sets in a backup;
- it lacks more than MAX_LAG_S of writes; or
- another process has concluded so, and has left a notice in the store.

After a restore, a job that was running is retried, so its agent's next job can overtake it.
"""

from __future__ import annotations

from collections import deque

from zmqagents.state.journal import MAX_LAG_S
from zmqagents.state.reads import INTERNAL, INTERNAL_QUEUE
from zmqagents.state.records import StoredRecord, Transaction, Write

NOTICE_KEY = f"{INTERNAL}restored"
_MAX_LAG_US = int(MAX_LAG_S * 1_000_000)
_SAMPLE_US = 5_000_000  # between the writes whose times are remembered


def notice(now_us: int) -> Transaction:
    """Return a transaction that tells the other processes that the data was restored before this time."""
    return Transaction([Write(NOTICE_KEY, None, StoredRecord(NOTICE_KEY, 1, INTERNAL_QUEUE, now_us // 1_000, b""))])


class RestoreDetector:
    """What one session has seen of its store. Times are the store's."""

    def __init__(self) -> None:
        self.was_replaced = False
        """Whether the data has been missing or recreated since the store last had all writes of this session."""
        self._origin: object = None
        self._recent: deque[tuple[int, int]] = deque()
        """The numbers and times of some writes within the greatest lag of the latest."""
        self._settled = 0
        """A write that every replica has."""
        self._written_us = 0

    def connected(self, origin: object) -> None:
        """Record the origin that a new connection has found. It is the same on a replica, and None if unknown."""
        if None not in (origin, self._origin) and origin != self._origin:
            self.was_replaced = True
        self._origin = origin

    def confirmed(self, number: int, sent_us: int) -> None:
        """Record that the store has confirmed a write."""
        self._written_us = sent_us
        if not self._recent or sent_us - self._recent[-1][1] >= _SAMPLE_US:
            self._recent.append((number, sent_us))
        while sent_us - self._recent[0][1] > _MAX_LAG_US:
            self._settled, _ = self._recent.popleft()

    def is_restore(self, number: int, stored_notice: StoredRecord | None, used_us: int | None) -> bool:
        """Return whether a store whose latest write of this session is ``number`` was restored.

        ``used_us`` is the time of its latest write of any session.
        """
        if self.was_replaced or number < self._settled:
            return True
        if stored_notice is not None and stored_notice.due_ms * 1_000 > self._written_us:
            return True
        # A session that is younger than the greatest lag can judge the age of the data only by the other sessions.
        return not number and used_us is not None and self._written_us - used_us > _MAX_LAG_US

    def rewind(self, number: int) -> None:
        """Continue the session from this write."""
        self._settled = min(self._settled, number)
        self._recent = deque(write for write in self._recent if write[0] <= number)
