"""A process's latest writes, to be replayed if a lagging replica takes over; see recovery.py.

Each request is held as one byte string. As objects, its transactions would outlive the young generations of the
garbage collector, and cause full collections.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import Any, TypeAlias

from msgspec import Struct, msgpack

from zmqagents.state.records import Transaction

MAX_LAG_S = 300.0  # well below the lifetime of the marker of a forgotten agent
MAX_BYTES = 8 << 20
_OVERHEAD_BYTES = 200  # the Python objects of one entry


class _Request(Struct, array_like=True, gc=False):
    at_us: int
    """The server's time while it held the request's locks. It orders the requests of all processes for each key."""


class Committed(_Request, tag=1):
    """The transactions of one request that were applied."""

    transactions: list[Transaction]


class Claimed(_Request, tag=2):
    """A row was given this version."""

    key: str
    version: int
    digest: bytes
    """The digest of the value that the row had, on which the claimant's writes build."""


class Forgot(_Request, tag=3):
    """Rows were deleted with their outcomes and chunks."""

    keys: Sequence[str]


LoggedWrite: TypeAlias = Committed | Claimed | Forgot


def _builtin(value: Any) -> object:
    """Convert a value that a transaction may hold, but msgspec doesn't encode, to a built-in type."""
    if isinstance(value, Mapping):
        return dict(value)
    return str.__str__(value) if isinstance(value, str) else list(value)


encode_log = msgpack.Encoder(enc_hook=_builtin).encode
decode_log = msgpack.Decoder(list[LoggedWrite]).decode
_decode_write = msgpack.Decoder(LoggedWrite).decode


class TransactionLog:
    """Writes by the number of their request. The oldest are dropped beyond MAX_BYTES or MAX_LAG_S."""

    def __init__(self) -> None:
        self._entries: deque[tuple[int, float, bytes]] = deque()
        """The number, time and encoding of each write."""
        self._size_bytes = 0
        self._dropped = 0

    def add(self, number: int, write: LoggedWrite, now_s: float) -> None:
        """Append a write. Its request need not be the latest."""
        encoded = bytes(memoryview(encode_log(write)))  # a copy, without the encoder's spare capacity
        self._entries.append((number, now_s, encoded))
        self._size_bytes += len(encoded) + _OVERHEAD_BYTES
        self._trim(now_s)

    def after(self, number: int, now_s: float) -> list[LoggedWrite] | None:
        """Return the writes of later requests, in order. None if some were dropped: the rest may depend on them."""
        self._trim(now_s)
        if self._dropped > number:
            return None
        later = sorted((entry for entry in self._entries if entry[0] > number), key=itemgetter(0))
        return [_decode_write(encoded) for _, _, encoded in later]

    def time_of(self, number: int) -> int:
        """Return a server time by which no later request had been applied; 0 if unknown."""
        earlier = [entry for entry in self._entries if entry[0] <= number]
        return _decode_write(max(earlier)[2]).at_us if earlier else 0

    def _trim(self, now_s: float) -> None:
        while self._entries and (self._size_bytes > MAX_BYTES or now_s - self._entries[0][1] > MAX_LAG_S):
            number, _, encoded = self._entries.popleft()
            self._dropped = max(self._dropped, number)
            self._size_bytes -= len(encoded) + _OVERHEAD_BYTES
