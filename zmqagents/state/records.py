"""The optional part of a store: records, which hold jobs, reminders, durable events and dead letters.

A record is two opaque byte strings under a key, and a position in one queue that is sorted by due time. Writes are
compare-and-set, and can share a transaction with an agent's state. Records and rows have separate key spaces, so
``Store.forget`` and ``Store.rows`` don't see records. The store interprets nothing, and expires nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from zmqagents.state.store import Change

ABSENT = 0
"""The value of ``Write.expected`` that requires that no record has the key."""
MAX_NUMBER = (1 << 53) - 1
"""The greatest version and due time: Redis holds them as doubles."""


class StoredRecord(NamedTuple):
    """What a store holds under a record key."""

    key: str
    version: int
    """A positive number. The writer picks a new one for each write; the store only compares it for equality."""
    queue: str
    due_ms: int
    """The position in the queue, in milliseconds since 1970; not negative."""
    header: bytes
    """The record's small part, which is rewritten with each change."""
    body: bytes | None = None
    """The part that may be large.

    None in scans, which don't read it. In a write, None leaves it as it is (empty if it is new).
    """


class Write(NamedTuple):
    """A conditional change of one record."""

    key: str
    expected: int | None
    """The version that the record must have, ``ABSENT``, or None for no condition."""
    record: StoredRecord | None
    """The new record, with the same key. None deletes the record."""


class Transaction(NamedTuple):
    """Writes that are applied together, or not at all if any of their conditions fails."""

    writes: Sequence[Write]
    changes: Sequence[Change] = ()
    """Changes of rows, as in ``Store.commit``. Their versions are conditions, too."""


class QueueSize(NamedTuple):
    """The records of one queue that are due."""

    length: int
    oldest_due_ms: int | None
    """The earliest due time; None if ``length`` is 0."""


@runtime_checkable
class RecordStore(Protocol):
    """The methods that a ``Store`` needs for jobs and durable events. The rules of ``Store`` apply to them."""

    async def transact(self, transactions: Sequence[Transaction]) -> list[bool]:
        """Apply each transaction whose conditions hold, durably, and return for each whether it was applied.

        No record key and no row key occurs twice in one call.
        """

    async def get_records(self, keys: Sequence[str]) -> list[StoredRecord | None]:
        """Return the records with their bodies, in this order. A key may occur twice."""

    async def list_records(self, prefix: str, after: str, limit: int) -> list[StoredRecord]:
        """Return a page of records without bodies, selected and sorted as in ``Store.rows``."""

    async def queued_records(self, queue: str, after: tuple[int, str], limit: int) -> list[StoredRecord]:
        """Return a queue's first ``limit`` records whose ``(due_ms, key)`` is greater than ``after``; without bodies.

        They are sorted by that pair. The cost depends on ``limit`` alone, also if many records have one due time.
        """

    async def queue_sizes(self, queues: Sequence[str], until_ms: int) -> list[QueueSize]:
        """Count the records of each queue with ``due_ms <= until_ms``."""
