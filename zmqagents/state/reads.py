"""The reads of a built-in store, as values. Those that wait together share one round trip, whatever their kinds.

*Rejected:* a pool of connections, which would multiply the server's load, and could not check the session in order with
the writes.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, TypeAlias

INTERNAL = "\U0010ffff"  # prefixes the store's own records, which thus sort last and are easily hidden
INTERNAL_QUEUE = "@store"
ALL = (1 << 31) - 1  # as the limit of a listing


class QueueCursor(NamedTuple):
    """A position in a queue: after the record with this due time and key."""

    queue: str
    due_ms: int = -1
    key: str = ""


class QueueCount(NamedTuple):
    """The due records on one page of a queue."""

    length: int
    oldest_due_ms: int | None
    rest: QueueCursor | None
    """Where the next page starts; None if this is the last."""


class GetRecords(NamedTuple):
    """A read of records by key; see ``RecordStore.get_records``."""

    keys: Sequence[str]


class GetOutcomes(NamedTuple):
    """A read of outcomes by key and message id; see ``Store.outcomes``."""

    asked: Sequence[tuple[str, str]]


class ListRecords(NamedTuple):
    """A read of a page of records; see ``RecordStore.list_records``."""

    prefix: str
    after: str
    limit: int


class ListRows(NamedTuple):
    """A read of a page of rows; see ``Store.rows``."""

    prefix: str
    after: str
    limit: int
    is_raw: bool = False
    """Whether a state in chunks is left unread: its value is then the manifest, which changes with the state."""


class ListQueue(NamedTuple):
    """A read of a page of a queue; see ``RecordStore.queued_records``."""

    after: QueueCursor
    limit: int


class CountQueues(NamedTuple):
    """A ``QueueCount`` after each cursor, in no more time than reading ``limit`` records after each takes."""

    cursors: Sequence[QueueCursor]
    until_ms: int
    limit: int


class StoredOutcome(NamedTuple):
    """The outcome of a call, with the time until which the store has to retain it."""

    key: str
    message_id: str
    value: bytes
    until_ms: int


class OutcomePage(NamedTuple):
    """Some outcomes of a listing. It may be empty, and still not be the last."""

    outcomes: list[StoredOutcome]
    rest: Any
    """The engine's own cursor, from which the listing continues; None if this is the last page."""


Read: TypeAlias = GetRecords | GetOutcomes | ListRecords | ListRows | ListQueue | CountQueues


def key_range(prefix: str, after: str = "") -> tuple[bytes, bytes]:
    """Return a listing's first key and the first beyond it.

    With two lower bounds, a database may seek to the worse one.
    """
    first = after + "\0" if after and after >= prefix else prefix
    return first.encode(), prefix.encode() + b"\xff"  # UTF-8 has no such byte
