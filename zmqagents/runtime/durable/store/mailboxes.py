"""Encodes a job's *mailbox*, the one record with all of its signals, and caches large ones. It does no I/O.

Release 0.13.0 takes a signal's value only from that record's body, even when it replays a finished wait, and a store
replaces a body whole. So each write passes all of the job's signals to the store. The other costs don't grow:

- A process caches a large mailbox, and reads only the record's version to check its copy.
- Concurrent signals share one write; see ``signals.py``.
- In an SQLite file, a large body is padded, and so keeps its size for many writes. SQLite then writes only the pages
  that have changed.

*Rejected:* a record for each signal, which release 0.13.0 would not find; an append operation for stores, since
PostgreSQL and Redis would still rewrite the whole value.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextvars import Context

import msgspec
from msgspec import Raw, Struct
from msgspec.structs import astuple, replace

from zmqagents.runtime.context import User
from zmqagents.runtime.durable.core.message import DurableMessage, Payload, encode
from zmqagents.state.damage import require_stored
from zmqagents.state.records import ABSENT, StoredRecord, Write

LARGE_MAILBOX_BYTES = 8 << 10  # a smaller one is read faster than its version is checked, and fills few pages
MAX_CACHED_BYTES = 64 << 20  # of the bodies of all cached mailboxes
CACHED_S = 60.0  # then a process forgets the signals, since their job may have been deleted
_OVERHEAD_BYTES = 100  # a stored signal's usual size without its value
_SIZE_BITS = 3  # the significant bits of a padded size: it has four steps for each doubling, of at most a quarter
_LENGTH_BYTES = 4
_NO_PADDING = Raw(b"\xc6" + bytes(_LENGTH_BYTES))  # MessagePack's "bin 32", whose header has a fixed size


class Signal(Struct, frozen=True, array_like=True, gc=False):
    """A named value sent to a job, which the job receives with ``wait_for_signal``.

    A mailbox's last signal may have padding as a seventh element, which readers skip.
    """

    name: str
    id: str
    value: Payload
    sent_ms: int = 0
    user: User | None = None
    approval: str = ""
    """The id of the approval request that the signal decides; empty if none was open when the signal arrived."""


_decode_signal = msgspec.msgpack.Decoder(Signal).decode
_decode_body = msgspec.msgpack.Decoder(tuple[int, int, list[Signal]]).decode


class Mailbox(Struct, frozen=True, gc=False):
    """The signals that a job has received since its submission or last ``retry()``, including consumed signals."""

    version: int
    run: tuple[int, int] = (0, 0)
    """The ``created_us`` and ``planned_ms`` of the job that has received the signals."""
    signals: tuple[Signal, ...] = ()
    ids: frozenset[str] = frozenset()
    positions: Mapping[str, tuple[int, ...]] = {}
    """The indexes into ``signals``, by name."""
    size_bytes: int = 0
    """The total size of the signals' values."""

    def of(self, job: DurableMessage) -> Mailbox:
        """Return the mailbox without signals from before the job's last ``retry()``, or to an earlier job."""
        run = job.created_us, job.planned_ms
        return self if self.run == run else Mailbox(self.version, run)

    def extended(self, signals: Sequence[Signal]) -> Mailbox:
        """Return a copy that also has these signals."""
        added: dict[str, list[int]] = {}
        size_bytes = self.size_bytes
        for position, signal in enumerate(signals, len(self.signals)):
            added.setdefault(signal.name, []).append(position)
            size_bytes += len(signal.value[2])
        positions = dict(self.positions)
        for name, new in added.items():
            positions[name] = (*positions.get(name, ()), *new)
        ids = self.ids.union([signal.id for signal in signals])
        return replace(self, signals=(*self.signals, *signals), ids=ids, positions=positions, size_bytes=size_bytes)

    def encode(self, *, may_pad: bool = False) -> bytes:
        """Return the body of the mailbox's record."""
        is_large = self.size_bytes + _OVERHEAD_BYTES * len(self.signals) >= LARGE_MAILBOX_BYTES
        if not (may_pad and is_large and self.signals):
            return encode((*self.run, self.signals))
        *earlier, last = self.signals
        body = encode((*self.run, [*earlier, (*astuple(last), _NO_PADDING)]))
        step_bytes = 1 << (len(body).bit_length() - _SIZE_BITS)
        padding_bytes = -len(body) % step_bytes
        length = padding_bytes.to_bytes(_LENGTH_BYTES)
        return b"".join((memoryview(body)[:-_LENGTH_BYTES], length, bytes(padding_bytes)))


def as_stored(signal: Signal) -> Signal:
    """Return the signal as a reader of the store gets it, so that a cached mailbox equals a decoded one."""
    return _decode_signal(encode(signal))


def mailbox_in(record: StoredRecord | None) -> Mailbox:
    """Decode a mailbox, whichever job or run its signals are for. Raises DamagedRecordError."""
    if record is None or not record.body:
        return Mailbox(ABSENT if record is None else record.version)
    created_us, epoch, signals = require_stored(record.key, _decode_body, record.body)
    return Mailbox(record.version, (created_us, epoch)).extended(signals)


class _Cached(Struct):
    mailbox: Mailbox
    size_bytes: int
    expiry: asyncio.TimerHandle
    rewritten: int | None = None
    """The version that a write without a body gives the record, if that write is applied."""


class MailboxCache:
    """The large mailboxes that this process has recently read or written, by their records' keys.

    Versions are random, so a record that has a cached version has the cached body, even after a failover or a restore.
    """

    def __init__(self) -> None:
        self._cached: dict[str, _Cached] = {}
        """The oldest comes first."""
        self._size_bytes = 0

    def __contains__(self, key: str) -> bool:
        return key in self._cached

    def get(self, key: str, version: int) -> Mailbox | None:
        """Return the mailbox that the record holds at this version, or None if that is unknown."""
        cached = self._cached.get(key)
        if cached is None:
            return None
        if version == cached.rewritten:
            cached.mailbox = replace(cached.mailbox, version=version)
        return cached.mailbox if version == cached.mailbox.version else None

    def put(self, record: StoredRecord, mailbox: Mailbox) -> None:
        """Note that a stored record holds ``mailbox``. A small one isn't cached."""
        self._drop(record.key)
        size_bytes = len(record.body or b"")
        if size_bytes < LARGE_MAILBOX_BYTES:
            return
        while self._cached and self._size_bytes + size_bytes > MAX_CACHED_BYTES:
            self._drop(next(iter(self._cached)))
        # The current context would keep a job's attempt in memory.
        expiry = asyncio.get_running_loop().call_later(CACHED_S, self._drop, record.key, context=Context())
        self._cached[record.key] = _Cached(replace(mailbox, version=record.version), size_bytes, expiry)
        self._size_bytes += size_bytes

    def note_rewrite(self, write: Write) -> None:
        """Note a write without a body. If it requires the cached version, the mailbox also holds for its new one."""
        cached = self._cached.get(write.key)
        if cached is not None and write.record is not None and write.expected == cached.mailbox.version:
            cached.rewritten = write.record.version

    def _drop(self, key: str) -> None:
        cached = self._cached.pop(key, None)
        if cached is not None:
            cached.expiry.cancel()
            self._size_bytes -= cached.size_bytes
