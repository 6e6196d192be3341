"""What a server has confirmed to this process, and what of that a failover has lost. It does no I/O.

Writes that concern others are logged (journal.py), and replayed in order with theirs (recovery.py). A live agent's
state is also held whole: one that was written alone needs no order, so it stays out of the log, and this process
rewrites it after the replay. That also works if the log has overflowed, or Redis has evicted the row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from zmqagents.state.chunks import LARGE_BYTES, digest_of
from zmqagents.state.journal import MAX_LAG_S, Claimed, Committed, Forgot, LoggedWrite, TransactionLog
from zmqagents.state.reads import INTERNAL
from zmqagents.state.records import Transaction
from zmqagents.state.store import Change, Row


@dataclass(slots=True)
class ConfirmedRow:
    """What the store has confirmed for a live agent, and the numbers of those requests."""

    key: str
    version: int
    value: bytes | None
    claimed: int
    written: int
    is_claim_lost: bool = False
    """Whether the store has lost the claim too. If it hasn't, a missing row was deleted on purpose."""
    base: bytes = b""
    """The digest of the value that the claim has found."""
    written_us: int = 0
    coupled: int = 0
    """The latest request in which the state has changed together with records, such as a job's."""
    is_logged: bool = True
    """Whether ``value`` is in the log, or was found by the claim."""


@dataclass(slots=True)
class LostRow:
    """A live agent's row that lacks a confirmed write."""

    row: ConfirmedRow
    expected: bytes | None = None
    """The digest of its stored value once this process's log was replayed. Any other shows that a write was refused."""
    must_rewrite: bool = True


class ConfirmedWrites:
    """The confirmed writes of one session. ``now_s`` is a monotonic clock."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._log = TransactionLog()
        self.rows: dict[str, ConfirmedRow] = {}
        self._released: set[str] = set()
        self.lost: dict[str, LostRow] = {}
        """The rows that have yet to be checked or rewritten."""

    # -- what the server has applied ---------------------------------------------------------------------------

    def claimed(self, number: int, at_us: int, row: Row, *, is_live: bool) -> None:
        """Log a claim. ``row`` is as it is stored."""
        if (former := self.rows.pop(row.key, None)) is not None:
            self._log_state(former, at_us)
        base = digest_of(row.value or b"")
        self._log.add(number, Claimed(at_us, row.key, row.version, base), self._now_s())
        if is_live:
            self.rows[row.key] = ConfirmedRow(*row, number, number, base=base)

    def committed(self, number: int, at_us: int, transactions: Iterable[Transaction]) -> None:
        """Log the transactions that have records or outcomes. They are as stored, with the chunks of large states."""
        logged = []
        for transaction in transactions:
            is_logged = bool(transaction.writes) or any(change.outcomes for change in transaction.changes)
            if is_logged:
                logged.append(transaction)
            for key, _, value, _ in transaction.changes:
                if value is not None and (row := self.rows.get(key)) is not None:
                    row.is_logged = is_logged
        if logged:
            self._log.add(number, Committed(at_us, logged), self._now_s())

    def changed(self, number: int, at_us: int, transaction: Transaction) -> None:
        """Remember the live agents' new states, which ``transaction`` has whole."""
        for key, _, value, _ in transaction.changes:
            if value is not None and (row := self.rows.get(key)) is not None:
                row.value = value
                row.written = number
                row.written_us = at_us
                if any(not write.key.startswith(INTERNAL) for write in transaction.writes):  # unlike its summaries
                    row.coupled = number

    def forgot(self, number: int, at_us: int, keys: Sequence[str]) -> None:
        """Log the deletion of rows."""
        self._log.add(number, Forgot(at_us, keys), self._now_s())
        for key in keys:
            self.rows.pop(key, None)

    def release(self, key: str) -> None:
        """Release a row, which stays repairable until the next response: agents often end because of a failover."""
        if key in self.rows:
            self._released.add(key)

    def drop_released(self, held: set[str], now_us: Callable[[], int]) -> None:
        """Drop the released rows, once a response has shown that the store has lost nothing."""
        while self._released:
            key = self._released.pop()
            if key not in held and (row := self.rows.pop(key, None)) is not None:
                self._log_state(row, now_us())

    def _log_state(self, row: ConfirmedRow, now_us: int) -> None:
        """Log a recent state, on which the agent's next claim builds. A large one's chunks are logged already."""
        is_recent = now_us - row.written_us < MAX_LAG_S * 1_000_000
        if is_recent and not row.is_logged and len(row.value or b"") < LARGE_BYTES:
            state = Transaction((), [Change(row.key, row.version, row.value)])
            self._log.add(row.written, Committed(row.written_us, [state]), self._now_s())
            row.is_logged = True

    def renumber(self) -> None:
        """Begin a new session. Nothing before it will be repaired."""
        self._log = TransactionLog()
        for row in self.rows.values():
            row.claimed = row.written = row.coupled = 0

    # -- what it has lost --------------------------------------------------------------------------------------

    def evicted(self, keys: Iterable[str]) -> None:
        """Mark rows that Redis has evicted as lost."""
        self.lost.update((key, LostRow(self.rows[key])) for key in keys)

    def lose_after(self, number: int, now_us: int) -> list[LoggedWrite] | None:
        """Add the rows of later requests to ``lost``, and return the logged writes. None if the log has overflowed.

        The log retains them, since a second failover may lose their repair.
        """
        for key in self._released & self.rows.keys():
            self._log_state(self.rows[key], now_us)
        writes = self._log.after(number, self._now_s())
        digests = _final_digests(writes or ())
        for row in self.rows.values():
            if max(row.claimed, row.written) <= number:
                continue
            # The flag stays set if a second failover interrupts the repair.
            row.is_claim_lost = row.is_claim_lost or row.claimed > number
            if writes is None:
                self.lost[row.key] = LostRow(row, row.base if row.claimed > number else None)
            else:
                self.lost[row.key] = LostRow(row, digests.get((row.key, row.version)), must_rewrite=not row.is_logged)
        return writes

    def replicated_us(self, number: int) -> int:
        """Return the time until which a store that has this request has the writes of all processes."""
        return self._log.time_of(number)

    def reinstated(self, number: int, key: str) -> None:
        """Record that a lost row has its version again."""
        row = self.rows[key]
        row.is_logged = False  # a rewrite follows, which another failover may lose
        if row.is_claim_lost:
            row.claimed = number
            row.is_claim_lost = False

    def repaired(self, key: str, rewritten: int = 0) -> None:
        """Record that a lost row has its state again, from the replay or from the request ``rewritten``."""
        row = self.lost.pop(key).row
        row.written = rewritten or row.written
        row.is_claim_lost = False

    def drop(self, key: str) -> None:
        """Forget a row that can't be repaired, or is no longer this process's."""
        self.lost.pop(key, None)
        self.rows.pop(key, None)


def _final_digests(writes: Iterable[LoggedWrite]) -> dict[tuple[str, int], bytes]:
    """Return the digests of the values that the writes leave, by key and version."""
    digests = {}
    for write in writes:
        if isinstance(write, Claimed):
            digests[write.key, write.version] = write.digest
        elif isinstance(write, Committed):
            changes = (change for transaction in write.transactions for change in transaction.changes)
            digests.update(
                ((change.key, change.version), digest_of(change.value))
                for change in changes
                if change.value is not None
            )
    return digests
