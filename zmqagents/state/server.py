"""What stores on a server share: they survive lost connections, and repair what a failover loses.

Each process has a *session* in the store: the number and the result of its latest write, updated in the transaction of
that write. A request carries its own number and the last one that was confirmed. The server compares them:

| the stored number is     | meaning                                 | the server            |
|--------------------------|-----------------------------------------|-----------------------|
| the request's            | a retry of a write that was applied     | repeats its result    |
| higher                   | an abandoned request has arrived late   | does nothing          |
| lower than the confirmed | the store has lost writes               | reports its number    |
| otherwise                | a new write                             | applies it            |

So any request can be retried on a new connection, and any notices a failover, even behind a proxy that hides it. The
process then replays its journal, and rewrites the last confirmed state of each live agent that was affected. It repairs
nothing in a backup that was restored (restores.py): there, each live agent must load its state again.

*Rejected:* reading a row back after a failure, which can't rule out that the write arrives later.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import math
import sys
from abc import abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

from zmqagents._logging import get_logger
from zmqagents._platform import environment
from zmqagents._platform.threads import resolve_tcp
from zmqagents._text import printable
from zmqagents.errors import StoreError
from zmqagents.state.engine import Engine, FullError, GoneError, RejectedError
from zmqagents.state.journal import MAX_LAG_S, TransactionLog
from zmqagents.state.reads import INTERNAL, GetOutcomes, GetRecords, Read
from zmqagents.state.records import Transaction
from zmqagents.state.restores import NOTICE_KEY, RestoreDetector, notice
from zmqagents.state.store import Change, Row

logger = get_logger()
T = TypeVar("T")

RECONNECT_S = 5.0  # requests wait for this much of an outage; later ones fail at once until the server is back
SILENCE_S = 2.0  # without a response, before a new connection is tried: another server may have been promoted
SESSION_RETENTION_S = 30 * 86_400
FORGOTTEN = "@forgotten"  # the message id of an outcome that records when a row was forgotten; see ``_alias``
_RECONNECT_PAUSE_S = 0.1
_NO_VERSION = -1  # no row has it
_REPAIR_ROWS = 32  # in one request; each may have megabytes


class UnavailableError(StoreError):
    """The connection has failed, or the server is not the primary now."""


class WritesLostError(StoreError):
    """The store lacks this session's writes after ``number``, or the rows ``keys``. The request was not applied."""

    def __init__(self, number: int, keys: Sequence[str] = ()) -> None:
        super().__init__("it has lost committed writes", committed=False)
        self.number = number
        self.keys = keys


class Ticket(NamedTuple):
    """The position of a request in its session."""

    session: int
    number: int
    """Its number; 0 if the session is not updated: the request only checks, or deletes on a full store."""
    confirmed: int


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


class ServerEngine(Engine):
    """The base of the Redis and PostgreSQL stores. ``name`` is for the log."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self._name = name
        self._is_connected = False
        self._reconnect_deadline_s = math.inf
        self._session = environment.current.entropy.getrandbits(63)
        self._numbers = itertools.count(1)
        self._confirmed = 0
        self._has_reconnected = False
        self._written_s = -math.inf
        self._live: dict[str, ConfirmedRow] = {}
        self._released: set[str] = set()
        self._journal = TransactionLog()
        self._lost_rows: dict[str, ConfirmedRow] = {}
        self._lost_requests: deque[list[Transaction]] = deque()
        self._diverged: set[str] = set()
        """Rows whose replayed transaction was refused; the later ones build on it."""
        self._restores = RestoreDetector()
        self._outdated: set[str] = set()
        """Rows that were claimed before a restore. The backup may have that very version, with an older state."""

    @property
    def has_recent_writes(self) -> bool:
        """Whether a replica may still lack some of this process's writes."""
        return _now_s() - self._written_s < MAX_LAG_S

    @property
    def _is_repairing(self) -> bool:
        return bool(self._lost_rows or self._lost_requests)

    def release(self, key: str) -> None:
        """The row stays repairable until the next response: a failover is a common reason for an agent to end."""
        super().release(key)
        if key in self._live:
            self._released.add(key)

    async def open(self) -> str:
        """As in ``Store``."""
        await self.close()
        await self._reconnect()
        return self._identity

    async def close(self) -> None:
        """As in ``Store``."""
        self._is_connected = False
        await self._disconnect()

    async def claim(self, keys: Sequence[str]) -> list[Row]:
        """As in ``Store``."""
        rows = await self._repairing(super().claim, keys)
        self._outdated.difference_update(keys)
        for row in rows:
            if row.key in self._held:
                self._live[row.key] = ConfirmedRow(*row, self._confirmed, self._confirmed)
        return rows

    async def transact(self, transactions: Sequence[Transaction]) -> list[bool]:
        """As in ``RecordStore``. Without transactions, it checks that no write was lost."""
        applied = await self._repairing(self._transact_unless_outdated, transactions)
        for transaction in itertools.compress(transactions, applied):
            for key, _, value, _ in transaction.changes:
                if value is not None and (row := self._live.get(key)) is not None:
                    row.value = value
                    row.written = self._confirmed
        return applied

    async def read(self, reads: Sequence[Read]) -> list[Any]:
        """As in ``Engine``. Lost writes are repaired first: a lost outcome, for one, would run a call twice."""
        return await self._repairing(super().read, reads)

    async def forget(self, keys: Sequence[str]) -> None:
        """As in ``Store``."""
        await self._repairing(self._forget, [*keys, *map(_alias, keys)])
        for key in keys:
            self._live.pop(key, None)
        try:
            await self._retrying(self._delete_outcomes, keys)
        except StoreError as error:
            error.committed = None  # the rows are gone already
            raise

    async def end_session(self) -> None:
        """Delete the session after its last request, or each short-lived process would leave one for a month.

        It stays if a request on a broken connection may still arrive, which only the session could refuse.
        """
        if not self._confirmed or self._has_reconnected or self._is_repairing or not self._is_connected:
            return
        session = self._session
        self._session = environment.current.entropy.getrandbits(63)
        self._confirmed = 0
        self._written_s = -math.inf
        self._journal = TransactionLog()
        self._restores = RestoreDetector()
        for row in self._live.values():
            row.claimed = row.written = 0
        await within(SILENCE_S, self._delete_session(session))

    # -- requests ----------------------------------------------------------------------------------------------

    async def _transact_unless_outdated(self, transactions: Sequence[Transaction]) -> list[bool]:
        def fenced(change: Change) -> Change:
            return change._replace(version=_NO_VERSION) if change.key in self._outdated else change

        if self._outdated:
            transactions = [Transaction(writes, list(map(fenced, changes))) for writes, changes in transactions]
        return await super().transact(transactions)

    async def _claim(self, keys: Sequence[str]) -> list[Row]:
        return await self._send(self._send_claim, self._ticket(), keys)

    async def _read(self, reads: Sequence[Read]) -> list[Any]:
        return await self._send(self._send_reads, self._ticket(writes=False), reads)

    async def _forget(self, keys: Sequence[str]) -> None:
        try:
            await self._send(self._send_forget, self._ticket(), keys)
        except FullError as error:
            if error.committed is None:
                raise
            await self._send(self._send_forget, self._ticket(writes=False), keys)

    async def _transact(self, transactions: Sequence[Transaction]) -> list[bool]:
        ticket = self._ticket(writes=any(map(_writes, transactions)))
        try:
            result = await self._send(self._send_transactions, ticket, transactions)
        except RejectedError as error:
            # An earlier attempt, on a connection that broke, may have been applied or may still arrive.
            result = "" if error.committed is False else await self._settle(ticket)
            if not result and isinstance(error, FullError) and all(map(_is_repeatable_deletion, transactions)):
                # Updating the session needs space too, and only deletions can free some.
                result = await self._send(self._send_transactions, self._ticket(writes=False), transactions)
            if not result:
                error.committed = False
                raise
        applied = [flag == "1" for flag in result]
        committed = itertools.compress(transactions, applied)
        # States alone need no journal: they are repaired from ``ConfirmedRow``.
        if journaled := [one for one in committed if one.writes or any(change.outcomes for change in one.changes)]:
            self._journal.add(ticket.number, journaled, _now_s())
        return applied

    async def _settle(self, ticket: Ticket) -> str:
        """Use up the number of a request that may still be in flight. Returns its result if it came first."""
        try:
            return await self._send(self._send_transactions, ticket, [])
        except StoreError as error:
            raise StoreError(str(error)) from None

    def _ticket(self, *, writes: bool = True) -> Ticket:
        return Ticket(self._session, next(self._numbers) if writes else 0, self._confirmed)

    async def _send(self, request: Callable[[Ticket, Any], Awaitable[T]], ticket: Ticket, items: Sequence[Any]) -> T:
        sent_us = self.clock.now_us()
        result = await self._retrying(request, ticket, items)
        self._restores.was_replaced = False
        if ticket.number:
            self._confirmed = ticket.number
            self._written_s = _now_s()
            self._restores.confirmed(ticket.number, sent_us)
        return result

    async def _retrying(self, request: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        """Send a request, reconnecting if necessary. Its error says whether any attempt may have been applied."""
        is_in_doubt = False
        while True:
            was_connected = self._is_connected
            try:
                if was_connected:
                    result = await within(SILENCE_S, request(*arguments))
                else:  # a server that has just accepted a connection is alive, and may take its time
                    self._has_reconnected = True
                    await self._reconnect()
                    result = await request(*arguments)
            except StoreError as error:
                # A failure to connect has sent nothing. But doubt remains, whatever later attempts report.
                is_in_doubt = is_in_doubt or (self._is_connected and error.committed is None)
                error.committed = None if is_in_doubt else False
                if isinstance(error, GoneError):
                    self._restores.was_replaced = True
                if not isinstance(error, UnavailableError):
                    raise
                await self.close()
                self._reconnect_deadline_s = min(self._reconnect_deadline_s, _now_s() + RECONNECT_S)
                # A connection that broke always gets one attempt to reconnect, even after the deadline.
                if _now_s() >= self._reconnect_deadline_s and not was_connected:
                    raise
                await asyncio.sleep(0 if was_connected else _RECONNECT_PAUSE_S)
            else:
                self._reconnect_deadline_s = math.inf
                return result

    async def _reconnect(self) -> None:
        try:
            self._identity = await self._connect()
        except GoneError:
            self._restores.was_replaced = True
            raise
        self._is_connected = True

    # -- repair ------------------------------------------------------------------------------------------------

    async def _repairing(self, method: Callable[[Any], Awaitable[T]], items: Sequence[Any]) -> T:
        while True:
            try:
                if self._is_repairing:
                    await self._repair()
                result = await method(items)
            except WritesLostError as loss:
                is_eviction = bool(loss.keys)
                if not is_eviction and await self._is_restore(loss):
                    await self._accept_restore(loss)
                else:
                    self._plan_repair(loss)
            else:
                for key in self._released:
                    if key not in self._held:
                        self._live.pop(key, None)
                self._released.clear()
                return result

    async def _is_restore(self, loss: WritesLostError) -> bool:
        await self.close()  # connecting checks that the data is this store's, and complete
        unchecked = Ticket(self._session, 0, 0)
        [[stored_notice]] = await self._retrying(self._send_reads, unchecked, [GetRecords([NOTICE_KEY])])
        return self._restores.is_restore(loss.number, stored_notice, await self._retrying(self._last_used_us))

    async def _accept_restore(self, loss: WritesLostError) -> None:
        """Drop all that this process remembers of the data."""
        self._outdated.update(self._held, self._live)
        self._live.clear()
        self._lost_rows.clear()
        self._lost_requests.clear()
        self._diverged.clear()
        self._journal = TransactionLog()
        self._rewind(loss.number)
        text = "%s was restored from a backup. Later commits are lost, and %s live agents load their states again"
        logger.warning(text, self._name, f"{len(self._held):,}")
        with suppress(RejectedError, WritesLostError):  # the caller's request reports them, if they concern it
            await self._transact([notice(self.clock.now_us())])

    def _rewind(self, number: int) -> None:
        self._confirmed = number
        self._restores.rewind(number)

    def _plan_repair(self, loss: WritesLostError) -> None:
        vanished = set(loss.keys)
        # A row needs repair if its last write is among the lost ones, or if Redis has evicted it.
        rows = [row for row in self._live.values() if row.written > loss.number or row.key in vanished]
        for row in rows:
            # The flag stays set if a second failover interrupts the repair.
            row.is_claim_lost = row.is_claim_lost or row.claimed > loss.number
            self._lost_rows[row.key] = row
            self.chunks.invalidate(row.key)
        requests = self._journal.take_after(loss.number, _now_s())
        # These are older than any that an interrupted repair has yet to replay.
        self._lost_requests.extendleft(reversed(requests or []))
        self._rewind(loss.number)
        logger.warning(
            "%s has lost committed writes, as when a lagging replica takes over or keys are evicted. Rewriting the"
            " states of %s live agents, unless they were forgotten or replaced: %s%s",
            self._name,
            f"{len(rows):,}",
            printable(", ".join(row.key for row in rows[:5])) or "none",
            "" if requests is not None else ". The other writes can't be repeated: calls and jobs may run twice",
        )

    async def _repair(self) -> None:
        """Restore the lost rows, then replay the lost requests. If interrupted, the next call resumes there."""
        rows = list(self._lost_rows.values())
        ours = await self._send(self._send_reinstate, self._ticket(), rows)
        forgotten = await self._delete_forgotten([row for row in itertools.compress(rows, ours) if row.is_claim_lost])
        for row, is_ours in zip(rows, ours, strict=True):
            if not is_ours or row.key in forgotten:  # another process has claimed or forgotten it since
                del self._lost_rows[row.key], self._live[row.key]
            elif row.is_claim_lost:
                row.claimed = self._confirmed
                row.is_claim_lost = False
        while rows := list(itertools.islice(self._lost_rows.values(), _REPAIR_ROWS)):
            await self._transact([Transaction((), [Change(row.key, row.version, row.value)]) for row in rows])
            for row in rows:
                row.written = self._confirmed
                del self._lost_rows[row.key]
        while self._lost_requests:
            await self._replay(self._lost_requests[0])
            self._lost_requests.popleft()
        self._diverged.clear()

    async def _delete_forgotten(self, reinstated: list[ConfirmedRow]) -> set[str]:
        """Delete those of the rows again that were forgotten after their claim, and return their keys.

        The check follows the reinstatement, since another process could forget a row in between.
        """
        if not reinstated:
            return set()
        [markers] = await self._read([GetOutcomes([(_alias(row.key), FORGOTTEN) for row in reinstated])])
        rows = [row for row, marker in zip(reinstated, markers, strict=True) if _version_in(marker) > row.version]
        if rows:
            await self._transact([Transaction((), [Change(row.key, row.version, b"")]) for row in rows])
        return {row.key for row in rows}

    async def _replay(self, lost: list[Transaction]) -> None:
        """Apply transactions again, under their own conditions. The states of live agents are already rewritten."""

        def adapted(change: Change) -> Change:
            row = self._live.get(change.key)
            # A live agent's row has its latest state already, which this older one must not overwrite.
            return change if row is None else change._replace(version=row.version, value=None)

        transactions = [
            Transaction(writes, [adapted(change) for change in changes])
            for writes, changes in lost
            if self._diverged.isdisjoint(change.key for change in changes)
        ]
        for transaction, is_applied in zip(transactions, await self._transact(transactions), strict=True):
            if not is_applied:
                # Its later transactions would store states that include the refused change.
                self._diverged.update(one.key for one in transaction.changes if one.key not in self._live)

    # -- implemented by each server; these raise only StoreError -----------------------------------------------

    @abstractmethod
    async def _connect(self) -> str:
        """Connect to the primary, create what is missing, and return the identity of the data.

        Raises GoneError, having changed nothing, if an earlier connection has found another identity.
        """

    @abstractmethod
    async def _disconnect(self) -> None: ...

    @abstractmethod
    async def _last_used_us(self) -> int | None:
        """The time of the latest write of any session."""

    @abstractmethod
    async def _send_reads(self, ticket: Ticket, reads: Sequence[Read]) -> list[Any]: ...

    @abstractmethod
    async def _send_claim(self, ticket: Ticket, keys: Sequence[str]) -> list[Row]: ...

    @abstractmethod
    async def _delete_session(self, session: int) -> None: ...

    @abstractmethod
    async def _delete_outcomes(self, keys: Sequence[str]) -> None: ...

    @abstractmethod
    async def _send_forget(self, ticket: Ticket, keys: Sequence[str]) -> None: ...

    @abstractmethod
    async def _send_transactions(self, ticket: Ticket, transactions: Sequence[Transaction]) -> str:
        """Returns "1" for each that was applied, and "0" for each that was refused."""

    @abstractmethod
    async def _send_reinstate(self, ticket: Ticket, rows: Sequence[ConfirmedRow]) -> list[bool]:
        """Restore the versions of rows, unless they were claimed or forgotten since. Returns which were restored."""


async def within(timeout_s: float, request: Awaitable[T]) -> T:
    """Raises UnavailableError if the request takes longer."""
    try:
        if sys.version_info >= (3, 11):  # without the task that wait_for creates
            async with asyncio.timeout(timeout_s):
                return await request
        else:
            return await asyncio.wait_for(request, timeout_s)
    except asyncio.TimeoutError:
        raise UnavailableError(f"no response within {timeout_s:g} s") from None


async def resolve_addresses(host: str) -> list[str]:
    """The IP addresses of a host, found without the event loop's default executor. Raises OSError."""
    try:
        found = [address for *_, address in await resolve_tcp(host, None)]
    except UnicodeError as error:
        raise OSError(f"invalid host name: {error}") from None
    return list(dict.fromkeys(f"{one[0]}%{one[3]}" if any(one[3:]) else one[0] for one in found))


def _now_s() -> float:
    return asyncio.get_running_loop().time()


def _alias(key: str) -> str:
    """The key under which a forgotten row leaves its ``FORGOTTEN`` outcome, so that nothing stored names the agent."""
    return f"{INTERNAL}forgotten/{hashlib.blake2b(key.encode(), digest_size=16).hexdigest()}"


def _version_in(marker: bytes | None) -> int:
    """PostgreSQL writes a ``FORGOTTEN`` outcome as 8 bytes, and Redis as 16 digits."""
    if marker is None:
        return 0
    return int.from_bytes(marker, "big") if len(marker) == 8 else int(marker)


def _is_repeatable_deletion(transaction: Transaction) -> bool:
    """Deleting a given version of a record is harmless if it is repeated or arrives late, so it needs no session."""
    return not transaction.changes and all(write.expected and not write.record for write in transaction.writes)


def _writes(transaction: Transaction) -> bool:
    return bool(transaction.writes) or any(one.value is not None or one.outcomes for one in transaction.changes)
