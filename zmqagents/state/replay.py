"""Replays in memory what several processes have lost in a failover, and sums it up as one transaction. It does no I/O.

The writes run in their original order and under their original conditions. With every process's log, and a store that
nobody has changed since, that restores exactly what the former primary had. Otherwise a write is refused if it builds
on one that is missing, and so is each that builds on it in turn:

- a record's write names the version that it has found;
- a claim names the value that it has found;
- a state includes its earlier changes, so one that is refused takes the activation's later ones with it.

So a state is never restored without the end of a job whose effect it includes.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter

from zmqagents.state.chunked_rows import CHUNKS, chunk_prefix
from zmqagents.state.chunks import digest_of
from zmqagents.state.journal import Claimed, Committed, Forgot, LoggedWrite
from zmqagents.state.records import ABSENT, StoredRecord, Transaction, Write
from zmqagents.state.store import Change, Row


def in_order(logs: Iterable[Sequence[LoggedWrite]]) -> list[LoggedWrite]:
    """Merge the logs by time. Each log's writes stay in order, whatever the server's clock has done."""
    return list(heapq.merge(*logs, key=attrgetter("at_us")))


def keys_in(writes: Sequence[LoggedWrite]) -> tuple[list[str], list[str]]:
    """Return the keys of the rows and of the records that the writes name."""
    rows: set[str] = set()
    records: set[str] = set()
    for write in writes:
        if isinstance(write, Committed):
            for transaction in write.transactions:
                rows.update(change.key for change in transaction.changes)
                records.update(record_write.key for record_write in transaction.writes)
        else:
            rows.update([write.key] if isinstance(write, Claimed) else write.keys)
    return sorted(rows), sorted(records)


@dataclass(slots=True)
class _ReplayedRow:
    stored: Row
    """The row as it is stored, with version 0 if it is missing."""
    value: bytes | None
    fence: int
    """The latest claim or deletion that the store knows. It outranks the lost writes from before it."""
    lost_claims: set[int] = field(default_factory=set)
    claimed: int = 0
    """The version of the latest claim that was replayed."""
    has_diverged: bool = False
    """Whether the store lacks a change that the present claimant has made, or the row is deleted."""
    is_written: bool = False
    outcomes: dict[str, bytes] = field(default_factory=dict)

    def accepts(self, version: int) -> bool:
        if self.has_diverged:
            return False
        if self.claimed or version in self.lost_claims:
            return version == self.claimed
        return version == self.stored.version or self.is_reinstated

    @property
    def is_reinstated(self) -> bool:
        """Whether an earlier repair has restored the version, and has been interrupted before its transaction."""
        return self.stored.version in self.lost_claims

    def is_outranked(self, time_us: int) -> bool:
        """Return whether the store knows a claim or deletion after this time. Versions are times, too."""
        return self.fence > time_us and not self.is_reinstated

    def write(self, value: bytes) -> None:
        self.value = value or None
        self.is_written = True
        self.has_diverged = not value


class Replay:
    """The result of ``writes`` on the stored ``rows`` and ``records``, which have all of their keys.

    ``records`` also has the chunks of the rows that the writes forget. ``forgotten`` has the stored times of such
    deletions.
    """

    def __init__(
        self,
        writes: Sequence[LoggedWrite],
        rows: Iterable[Row],
        forgotten: Mapping[str, int],
        records: Mapping[str, StoredRecord | None],
    ) -> None:
        self._rows = {row.key: _ReplayedRow(row, row.value, max(row.version, forgotten[row.key])) for row in rows}
        self._stored = records
        self._records: dict[str, StoredRecord | None] = {}
        """The records that the replay has written or deleted."""
        self._chunks: defaultdict[str, list[str]] = defaultdict(list)
        """The keys of the records that go with a row, by ``chunk_prefix``."""
        for key in records:
            if key.startswith(CHUNKS):
                self._chunks[key[: len(chunk_prefix(""))]].append(key)
        self.total = 0
        self.refused = 0
        """How many transactions and claims there were, and how many of them were not applied."""
        self.refused_rows: set[str] = set()
        self.refused_records: set[str] = set()
        for write in writes:
            if isinstance(write, Claimed):
                self._rows[write.key].lost_claims.add(write.version)
        for write in writes:
            self._replay(write)

    def claims(self) -> dict[str, int]:
        """Return the versions that rows must be given before ``transaction``."""
        return {key: row.claimed for key, row in self._rows.items() if row.claimed}

    def transaction(self) -> Transaction:
        """Return all applied writes as one transaction. It is refused if the store has changed since it was read."""
        return Transaction(list(self._record_writes()), list(self._changes()))

    def _record_writes(self) -> Iterator[Write]:
        for key, record in self._records.items():
            if (stored := self._stored[key]) != record:
                yield Write(key, ABSENT if stored is None else stored.version, record)

    def _changes(self) -> Iterator[Change]:
        for key, row in self._rows.items():
            version = row.claimed or row.stored.version
            if version and (row.is_written or row.outcomes):
                yield Change(key, version, (row.value or b"") if row.is_written else None, row.outcomes)

    def _replay(self, write: LoggedWrite) -> None:
        if isinstance(write, Claimed):
            self._claim(write)
        elif isinstance(write, Forgot):
            for key in write.keys:
                self._forget(key, write.at_us)
        else:
            for transaction in write.transactions:
                self._transact(transaction)

    def _claim(self, claim: Claimed) -> None:
        row = self._rows[claim.key]
        self.total += 1
        if row.is_outranked(claim.version) or digest_of(row.value or b"") != claim.digest:
            self.refused += 1
            self.refused_rows.add(claim.key)
        else:
            row.claimed = claim.version
            row.has_diverged = False

    def _forget(self, key: str, at_us: int) -> None:
        row = self._rows[key]
        if not row.is_outranked(at_us):
            self._records.update(dict.fromkeys(self._chunks[chunk_prefix(key)]))
            row.outcomes.clear()
            row.write(b"")

    def _transact(self, transaction: Transaction) -> None:
        writes, changes = transaction
        self.total += 1
        if all(map(self._holds, writes)) and all(self._rows[change.key].accepts(change.version) for change in changes):
            self._apply(transaction)
            return
        self.refused += 1
        self.refused_records.update(write.key for write in writes if write.expected is not None)
        for change in changes:
            row = self._rows[change.key]
            if change.value is not None:
                self.refused_rows.add(change.key)
                row.has_diverged = row.has_diverged or row.accepts(change.version)

    def _record(self, key: str) -> StoredRecord | None:
        return self._records[key] if key in self._records else self._stored[key]

    def _holds(self, write: Write) -> bool:
        record = self._record(write.key)
        return write.expected in (None, ABSENT if record is None else record.version)

    def _apply(self, transaction: Transaction) -> None:
        for key, _, record in transaction.writes:
            if record is None or record.body is not None:
                self._records[key] = record
            else:
                former = self._record(key)
                self._records[key] = record._replace(body=b"" if former is None else former.body)
        for key, _, value, outcomes in transaction.changes:
            self._rows[key].outcomes.update(outcomes)
            if value is not None:
                self._rows[key].write(value)
