"""The engine of ``state="cluster"``: another member performs each request on its SQLite file; see ``lent.py``.

States are split into chunks here, so that only the changed ones cross the network.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Collection, Sequence
from contextlib import closing
from typing import Any, NamedTuple, Protocol

from zmqagents._logging import Log
from zmqagents._platform import environment
from zmqagents.errors import StoreError
from zmqagents.state import loan_messages as m
from zmqagents.state.engine import Engine, GoneError, RejectedError
from zmqagents.state.reads import OutcomePage, Read, StoredOutcome
from zmqagents.state.records import Transaction
from zmqagents.state.server import NO_VERSION, RECONNECT_S, UnavailableError
from zmqagents.state.store import Change, Row
from zmqagents.state.timeouts import Countdown

logger = Log()

_RETRY_PAUSE_S = 0.02
_COPY = (
    "the file of {lender} is a copy of the one that this process has used. Start a process on the original file, or"
    " restart all processes to go on with the copy"
)


class Lender(NamedTuple):
    """A process that serves a file."""

    node_id: bytes
    label: str
    identity: str
    place: str
    """Equal for the lenders that have the same path on the same machine."""
    inode: str
    """Equal for the lenders that have one file, also in containers with other names; empty if unknown."""

    def has_file_of(self, other: Lender) -> bool:
        """Return whether both lend one file, as far as their records tell. A cloned disk has the same inode."""
        return self.place == other.place or self.inode == other.inode != ""


class Lenders(Protocol):
    """The members that lend the cluster's store."""

    def choose(self, identity: str, place: str, excluded: Collection[bytes]) -> Lender | None:
        """Return a connected lender of this identity, preferably at this place. Both are empty for the first choice."""

    async def ask(self, lender: Lender, request: bytes) -> bytes:
        """Return the response. Raises UnavailableError if the lender is lost, or RejectedError if it is too large."""

    def is_transferring(self) -> bool:
        """Return whether a large request or response is on its way, and advances."""

    def why_none(self, identity: str) -> str:
        """Explain why ``choose`` finds no lender."""


class BorrowedEngine(Engine):
    """Sends each request to a lender, and repeats it at any other of the same file until one responds."""

    overlaps_steps = True

    def __init__(self, lenders: Lenders) -> None:
        super().__init__()
        self._lenders = lenders
        self._session = environment.current.entropy.getrandbits(63)
        self._numbers = itertools.count(1)
        self._confirmed = 0
        self._lender: Lender | None = None
        """The first lender that was chosen, and then the latest that has performed a request."""
        self._copies: dict[bytes, str] = {}
        """The labels of the lenders whose file is a copy, by node id."""
        self._is_out_of_patience = False
        """Whether a request has waited for RECONNECT_S in vain. Later ones fail at once, until a lender is back."""
        self._outdated: set[str] = set()
        """Rows whose agents are ahead of a restored file. It may have that very version, with an older state."""

    @property
    def identity(self) -> str:
        """The identity of the data; empty until a lender has responded."""
        return self._identity

    async def open(self) -> str:
        """Reach a lender, and return the id of the data."""
        await self.measure_clock()
        return self._identity

    async def close(self) -> None:
        """Do nothing: the connections belong to ``Lenders``, and outlast a failure."""

    async def measure_clock(self) -> None:
        """Update ``clock`` with an empty read, since every response has the time."""
        await self._read([])

    async def forget(self, keys: Sequence[str]) -> None:
        """Delete rows with their outcomes and chunks."""
        await self._request(m.Forget(keys))

    async def list_outcomes(self, prefix: str, after: tuple[str, str] | None, limit: int) -> OutcomePage:
        """Return a page of unexpired outcomes, by key and message id."""
        outcomes, rest = await self._request(m.ListOutcomes(prefix, after, limit))
        return OutcomePage(list(map(StoredOutcome._make, outcomes)), rest)

    async def purge_outcomes(self, limit: int) -> int:
        """Delete up to ``limit`` expired outcomes, and return how many."""
        return int(await self._request(m.PurgeOutcomes(limit)))

    async def _claim(self, keys: Sequence[str]) -> list[Row]:
        rows = await self._request(m.Claim(keys))
        self._outdated.difference_update(keys)
        return list(map(Row._make, rows))

    async def _transact(self, transactions: Sequence[Transaction]) -> list[bool]:
        def fenced(change: Change) -> Change:
            return change._replace(version=NO_VERSION) if change.key in self._outdated else change

        if self._outdated:
            transactions = [Transaction(writes, list(map(fenced, changes))) for writes, changes in transactions]
        return list(map(bool, await self._request(m.Transact(transactions))))

    async def _read(self, reads: Sequence[Read]) -> list[Any]:
        try:
            action = m.pack_reads(reads)
        except OverflowError as error:
            raise RejectedError(str(error)) from error
        return m.unpack_results(reads, await self._request(action))

    async def _request(self, action: m.Action) -> Any:
        """Return an action's result. The error says whether any attempt may have been applied."""
        is_write = not isinstance(action, m.READING)
        if is_write and self.is_read_only:
            raise StoreError("it was opened only for reading", committed=False)
        number = next(self._numbers) if is_write else 0
        try:
            request = m.encode(m.Request(self._session, number, self._confirmed, action))
        except OverflowError as error:
            raise RejectedError(str(error)) from error
        is_in_doubt = False
        with closing(Countdown(RECONNECT_S, self._lose_patience, self._lenders.is_transferring)):
            while True:
                try:
                    result = await self._attempt(request)
                except StoreError as error:
                    # Doubt remains whatever later attempts report: a sleeping lender may still apply the write.
                    is_in_doubt = is_in_doubt or (is_write and error.committed is None)
                    if isinstance(error, UnavailableError) and not self._is_out_of_patience:
                        await asyncio.sleep(_RETRY_PAUSE_S)
                        continue
                    if is_in_doubt and isinstance(error, RejectedError):  # whose items would be sent again
                        raise StoreError(str(error)) from None
                    error.committed = None if is_in_doubt else False
                    raise
                self._confirmed = max(self._confirmed, number)
                return result

    def _lose_patience(self) -> None:
        self._is_out_of_patience = True

    async def _attempt(self, request: bytes) -> Any:
        lender = self._choose(self._copies)
        if lender is None:
            raise self._no_lender()
        if self._lender is None:
            self._lender = lender
            self._identity = lender.identity
        if not lender.has_file_of(self._lender):
            raise self._exclude(lender)
        is_in_same_place = lender.place == self._lender.place
        sent_us = self.clock.uptime_us()
        response = m.decode_response(await self._lenders.ask(lender, request))
        if response.status is m.Status.BEHIND:
            raise self._accept_restore(lender, response.result) if is_in_same_place else self._exclude(lender)
        self._is_out_of_patience = False
        self.clock.observe(response.now_us, sent_us)
        if response.status is not m.Status.DONE:
            raise response.error(lender.label)
        self._lender = lender
        return response.result

    def _choose(self, excluded: Collection[bytes]) -> Lender | None:
        return self._lenders.choose(self._identity, "" if self._lender is None else self._lender.place, excluded)

    def _exclude(self, copy: Lender) -> StoreError:
        self._copies[copy.node_id] = copy.label
        return UnavailableError(_COPY.format(lender=copy.label), committed=False)

    def _no_lender(self) -> StoreError:
        for node_id, label in self._copies.items():
            others = self._copies.keys() - {node_id}
            if self._is_out_of_patience and self._choose(others) is not None:
                return GoneError(_COPY.format(lender=label))
        return UnavailableError(self._lenders.why_none(self._identity), committed=False)

    def _accept_restore(self, lender: Lender, latest: int) -> StoreError:
        """Go on with a file that has lost confirmed writes, and fence the agents that may remember them."""
        self._confirmed = latest
        self._outdated.update(self._held)
        for key in self._held:
            self.chunks.invalidate(key)
        text = "%s was restored from a backup. Later commits are lost, and %s live agents load their states again"
        logger.warning("store-restored", text, f"the store at {lender.label}", f"{len(self._held):,}")
        return StoreError(f"at {lender.label}: it was restored from a backup", committed=False)
