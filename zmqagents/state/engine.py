"""What the built-in stores share: large states in chunks, and the check at a runtime's startup.

Release 0.1.0 refuses any layout number above 1. Records were therefore added beside its tables and keys without raising
that number, which changes only when older releases must be locked out.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from itertools import compress
from typing import NamedTuple

from zmqagents._logging import get_logger
from zmqagents.errors import StoreError
from zmqagents.state.chunks import LARGE_BYTES, Chunk, digest_of, digests_in, manifest_of, split
from zmqagents.state.clock import StoreClock
from zmqagents.state.records import QueueSize, RecordStore, StoredRecord, Transaction, Write
from zmqagents.state.store import Change, Row, Store

logger = get_logger()

COUNT_PAGE = 2_048  # records that one request counts: commits wait for it, a few milliseconds
_COUNTED_QUEUES = 256  # in one request

_INTERNAL = "\U0010ffff"  # prefixes the store's own records, which thus sort last and are easily hidden
_QUEUE = "@store"
_PROBE = f"{_INTERNAL}probe"
_CLUSTERS = f"{_INTERNAL}cluster/"
_CLUSTER_RETENTION_MS = 30 * 86_400_000  # after its last start; then a renamed cluster no longer causes a warning
_ALL = (1 << 31) - 1


class RejectedError(StoreError):
    """One item made the whole request fail. Nothing was changed, and the other items can be retried without it."""

    def __init__(self, text: str) -> None:
        super().__init__(text, committed=False)


class LockedError(RejectedError):
    """An item is locked by another transaction, and may succeed later."""


class FullError(RejectedError):
    """The store is out of memory or disk space. A request that only deletes, or a smaller one, may still succeed."""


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


class Engine(Store, RecordStore):
    """The base of the built-in stores. Subclasses read and write rows and records as they are stored."""

    def __init__(self) -> None:
        self.clock = StoreClock()
        self._chunks: dict[str, list[Chunk]] = {}
        """The chunks of the rows that this process has claimed."""
        self._held: dict[str, Callable[[str], bool]] = {}

    def hold(self, key: str, may_chunk: Callable[[str], bool]) -> None:
        """Announce that a live agent will claim this row. ``may_chunk(key)``: whether all readers support chunks."""
        self._held[key] = may_chunk

    def release(self, key: str) -> None:
        """The agent has left this process."""
        self._held.pop(key, None)
        self._chunks.pop(key, None)

    def needs_rewrite(self, key: str) -> bool:
        """Whether the row is in chunks although it no longer may be."""
        return key in self._chunks and not self._may_chunk(key)

    async def register(self, cluster: str) -> list[str]:
        """Prove that the store is writable, and return the other clusters that use it."""
        now_ms = self.clock.now_us() // 1_000
        own = _CLUSTERS + cluster
        try:
            await self.transact([Transaction([Write(own, None, StoredRecord(own, 1, _QUEUE, now_ms, b""))])])
        except FullError as error:  # only a running process deletes what has expired
            logger.warning("the state store is full, and refuses writes until there is space: %s", error)
        return [
            record.key.removeprefix(_CLUSTERS)
            for record in await self._list_records(_CLUSTERS, "", _ALL)
            if record.key != own and now_ms - record.due_ms < _CLUSTER_RETENTION_MS
        ]

    async def check_writable(self) -> None:
        """Write a hidden record, which all processes share."""
        await self.transact([Transaction([Write(_PROBE, None, StoredRecord(_PROBE, 1, _QUEUE, 0, b""))])])

    async def claim(self, keys: Sequence[str]) -> list[Row]:
        """As in ``Store``."""
        rows = []
        for stored in await self._claim(keys):
            row, chunks = await self._assemble(stored)
            self._remember(row.key, chunks)
            rows.append(row)
        return rows

    async def commit(self, changes: Sequence[Change]) -> list[bool]:
        """As in ``Store``."""
        return await self.transact([Transaction((), (change,)) for change in changes])

    async def transact(self, transactions: Sequence[Transaction]) -> list[bool]:
        """As in ``RecordStore``."""
        if not any(self._involves_chunks(change) for one in transactions for change in one.changes):
            return await self._transact(transactions)
        plans = [await self._plan(transaction) for transaction in transactions]
        applied = await self._transact([transaction for transaction, _ in plans])
        for _, chunked in compress(plans, applied):
            for key, chunks in chunked.items():
                # If the agent has left during the commit, no ``release`` would follow to free its chunks.
                self._remember(key, chunks if key in self._held else [])
        return applied

    async def rows(self, prefix: str, after: str, limit: int) -> list[Row]:
        """As in ``Store``."""
        return [(await self._assemble(row))[0] for row in await self._rows(prefix, after, limit)]

    async def raw_rows(self, prefix: str, after: str, limit: int) -> list[Row]:
        """As ``rows``, but a state in chunks is not read: its value is the manifest, which changes with the state."""
        return await self._rows(prefix, after, limit)

    async def erase(self, keys: Sequence[str]) -> None:
        """As ``forget``, but the store retains no trace of the keys."""
        await self.forget(keys)

    async def list_records(self, prefix: str, after: str, limit: int) -> list[StoredRecord]:
        """As in ``RecordStore``."""
        return [one for one in await self._list_records(prefix, after, limit) if not one.key.startswith(_INTERNAL)]

    async def queue_sizes(self, queues: Sequence[str], until_ms: int) -> list[QueueSize]:
        """As in ``RecordStore``."""
        return await measure_queues(self.count_queued, queues, until_ms)

    def _may_chunk(self, key: str) -> bool:
        return key in self._held and self._held[key](key)

    def _remember(self, key: str, chunks: list[Chunk]) -> None:
        if chunks:
            self._chunks[key] = chunks
        else:
            self._chunks.pop(key, None)

    def _involves_chunks(self, change: Change) -> bool:
        return change.value is not None and (len(change.value) >= LARGE_BYTES or change.key in self._chunks)

    async def _plan(self, transaction: Transaction) -> tuple[Transaction, dict[str, list[Chunk]]]:
        """The transaction as it is stored, and the chunks that its rows have afterwards."""
        writes = list(transaction.writes)
        changes = []
        chunked = {}
        for change in transaction.changes:
            key = change.key
            value = change.value or b""
            chunks: list[Chunk] = []
            if self._involves_chunks(change):
                if len(value) >= LARGE_BYTES and self._may_chunk(key):
                    chunks = split(value, self._chunks.get(key, ()))
                chunked[key] = chunks
                writes += await self._chunk_writes(key, chunks)
            changes.append(change._replace(value=manifest_of(chunks)) if chunks else change)
        return Transaction(writes, changes), chunked

    async def _chunk_writes(self, key: str, chunks: list[Chunk]) -> list[Write]:
        prefix = chunk_prefix(key)
        wanted = dict(chunks)
        stored = dict(self._chunks.get(key, ()))
        unused = {prefix + digest.hex() for digest in stored.keys() - wanted.keys()}
        new = {prefix + digest.hex(): wanted[digest] for digest in sorted(wanted.keys() - stored.keys())}
        if wanted and not stored:  # a failover, or an import by an older release, may have left some behind
            unused = {record.key for record in await self._list_records(prefix, "", _ALL)} - new.keys()
        added = [StoredRecord(name, 1, _QUEUE, 0, b"", data) for name, data in new.items()]
        deletions = [Write(name, None, None) for name in unused]
        return deletions + [Write(record.key, None, record) for record in added]

    async def _assemble(self, row: Row) -> tuple[Row, list[Chunk]]:
        """The row with its whole state. If a chunk is lost or damaged, the manifest stays, which no agent can load."""
        found: dict[bytes, bytes] = {}
        while digests := digests_in(row.value):
            prefix = chunk_prefix(row.key)
            records = await self.get_records([prefix + digest.hex() for digest in digests if digest not in found])
            found.update((digest_of(record.body), record.body) for record in records if record and record.body)
            if all(digest in found for digest in digests):
                chunks = [Chunk(digest, found[digest]) for digest in digests]
                return row._replace(value=b"".join(chunk.data for chunk in chunks)), chunks
            # Its owner may have replaced a chunk since the manifest was read.
            latest = next((one.value for one in await self._rows(row.key, "", 1) if one.key == row.key), None)
            if latest == row.value:
                break
            row = row._replace(value=latest)
        return row, []

    @abstractmethod
    async def measure_clock(self) -> None:
        """Update ``clock``, as ``open`` does."""

    @abstractmethod
    async def count_queued(self, cursors: Sequence[QueueCursor], until_ms: int, limit: int) -> list[QueueCount]:
        """Count the due records after each cursor, in no more time than reading ``limit`` of them takes."""

    @abstractmethod
    async def _claim(self, keys: Sequence[str]) -> list[Row]: ...

    @abstractmethod
    async def _transact(self, transactions: Sequence[Transaction]) -> list[bool]: ...

    @abstractmethod
    async def _rows(self, prefix: str, after: str, limit: int) -> list[Row]: ...

    @abstractmethod
    async def _list_records(self, prefix: str, after: str, limit: int) -> list[StoredRecord]: ...


async def measure_queues(
    count: Callable[[Sequence[QueueCursor], int, int], Awaitable[list[QueueCount]]],
    queues: Sequence[str],
    until_ms: int,
    limit: int | None = None,
) -> list[QueueSize]:
    """Add up the pages of ``Engine.count_queued``. A queue is counted no further once it has ``limit`` records."""
    sizes = dict.fromkeys(queues, QueueSize(0, None))
    pending = list(map(QueueCursor, sizes))
    while cursors := pending[-_COUNTED_QUEUES:]:
        del pending[-_COUNTED_QUEUES:]
        # The queues of one request share COUNT_PAGE, which bounds how long a commit waits behind it.
        page_size = max(min(COUNT_PAGE // len(cursors), limit or COUNT_PAGE), 1)
        for (queue, _, _), page in zip(cursors, await count(cursors, until_ms, page_size), strict=True):
            length, oldest_due_ms = sizes[queue]
            if not length:  # pages are sorted by due time, so the first has the oldest record
                oldest_due_ms = page.oldest_due_ms
            length += page.length
            sizes[queue] = QueueSize(length, oldest_due_ms)
            is_below_limit = limit is None or length < limit
            if page.rest is not None and is_below_limit:
                pending.append(page.rest)
    return [sizes[queue] for queue in queues]


def needs_space(transaction: Transaction) -> bool:
    """Whether a full store should refuse the transaction."""
    writes, changes = transaction
    records = [write.record for write in writes if write.record is not None]
    if any(change.value or change.outcomes for change in changes) or any(record.body for record in records):
        return True
    # Only headers remain. Beside a deletion they pass, such as a notice of it: else a full store could not be emptied.
    deletes_nothing = len(records) == len(writes)
    return bool(records) and deletes_nothing


def chunk_prefix(key: str) -> str:
    """What the record keys of a row's chunks start with. ``forget`` deletes them with the row."""
    return f"{_INTERNAL}chunk/{digest_of(key.encode()).hex()}/"


def key_range(prefix: str, after: str = "") -> tuple[bytes, bytes]:
    """The first key of a listing and the first beyond it. With two lower bounds, a database may seek to the worse."""
    first = after + "\0" if after and after >= prefix else prefix
    return first.encode(), prefix.encode() + b"\xff"  # UTF-8 has no such byte


def size_of(transaction: Transaction) -> int:
    """The size of a transaction's states, outcomes and records, in bytes."""
    size_bytes = 0
    for _, _, value, outcomes in transaction.changes:
        size_bytes += len(value or b"") + (sum(map(len, outcomes.values())) if outcomes else 0)
    for _, _, record in transaction.writes:
        if record is not None:
            size_bytes += len(record.header) + len(record.body or b"")
    return size_bytes
