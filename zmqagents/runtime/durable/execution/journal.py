"""One attempt's access to its job's journal.

Each write also rewrites the job's header, on condition of the version that this attempt wrote last. So an attempt that
was cancelled or taken over can't add anything. Entries that are appended during a write share the next one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from msgspec.structs import replace

from zmqagents._tasks import create_task
from zmqagents.errors import StoreError
from zmqagents.runtime.durable.store.journal_records import (
    Entry,
    EntryKind,
    Mailbox,
    Path,
    entry_write,
    mailbox_of,
    owned_write,
    read_journal,
)
from zmqagents.runtime.durable.store.message import DurableMessage, Wait
from zmqagents.runtime.durable.store.schema import MAILBOX, PIN, journal_of
from zmqagents.runtime.durable.store.storage import MessageStore, Swap, replacement
from zmqagents.state.records import Transaction, Write

T = TypeVar("T")

STORE_RETRY_S = 0.5


class Journal:
    """Waits out an outage of the store, which is cheaper than running a step again, unless ``is_abandoned``."""

    def __init__(
        self,
        records: MessageStore,
        job: DurableMessage,
        is_abandoned: Callable[[], bool],
        tokens: list[str],
    ) -> None:
        """The handler adds the ``tokens`` of its events, and each write pins the new ones."""
        self._tokens = tokens
        self._records = records
        self._is_abandoned = is_abandoned
        self._prefix = journal_of(job.key)
        self.job = job
        """As the store holds it."""
        self.waits: tuple[Wait, ...] = ()
        """For the header, with the next write."""
        self.is_lost = False
        """Whether a write has failed for good, so that the attempt must end."""
        self.size_bytes = 0
        self._is_loaded = not job.entries
        self._entries: dict[tuple[EntryKind, Path], tuple[Entry, bytes]] = {}
        self._unwritten: list[tuple[Entry, bytes]] = []
        self._mailbox: Mailbox | None = None
        self._mailbox_read_ms = 0
        self._consumed: set[int] = set()
        self._lock = asyncio.Lock()
        self._writers: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return len(self._entries)

    # -- reading -----------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Read what earlier attempts have stored, once."""
        if self._is_loaded:
            return
        async with self._lock:
            if not self._is_loaded:
                self._mailbox_read_ms = self._records.clock.now_ms()
                entries, self._mailbox = await self._retrying(lambda: read_journal(self._records.store, self.job))
                for entry, body in entries:
                    self._index(entry, body, len(body))
                self._is_loaded = True

    def find(self, kind: EntryKind, path: Path) -> tuple[Entry | None, bytes]:
        """An entry, with its body if an earlier attempt stored it."""
        return self._entries.get((kind, path), (None, b""))

    async def read_mailbox(self, not_before_ms: int | None = None) -> Mailbox:
        """Read the signals again, unless that was done since ``not_before_ms``."""
        if self._mailbox is None or not_before_ms is None or self._mailbox_read_ms < not_before_ms:
            now_ms = self._records.clock.now_ms()
            [record] = await self._retrying(lambda: self._records.store.get_records([self._prefix + MAILBOX]))
            self._mailbox, self._mailbox_read_ms = mailbox_of(self.job, record), now_ms
        return self._mailbox

    def next_signal(self, mailbox: Mailbox, wait: Wait) -> int | None:
        """The position of the first unconsumed signal that has come in time for this wait."""
        for position, signal in enumerate(mailbox.signals if wait.kind == "signal" else ()):
            if signal.name == wait.name and signal.sent_ms <= wait.deadline_ms and position not in self._consumed:
                return position
        return None

    # -- writing -----------------------------------------------------------------------------------------------

    def append(self, entry: Entry, body: bytes = b"") -> None:
        """Add an entry to the next write."""
        self._index(entry, b"", len(body))
        self._unwritten.append((entry, body))

    def _index(self, entry: Entry, body: bytes, size_bytes: int) -> None:
        self._entries[entry.kind, entry.path] = entry, body
        self.size_bytes += size_bytes
        if entry.signal is not None:
            self._consumed.add(entry.signal)

    @property
    def has_unwritten_outcome(self) -> bool:
        """Whether a wait has ended since the last write."""
        return any(entry.is_wait and entry.outcome for entry, _ in self._unwritten)

    def flush(self) -> Awaitable[None]:
        """Start a write, which nobody has to await, and which a cancellation doesn't interrupt. See ``is_lost``."""
        writer = create_task(self._flush())
        self._writers.add(writer)
        writer.add_done_callback(self._writers.discard)
        return asyncio.shield(writer)

    async def _flush(self) -> None:
        async with self._lock:
            if self.is_lost or not (self._unwritten or self.waits != self.job.waits):
                return
            count, pinned, after = len(self._unwritten), len(self._tokens), replace(self.job, waits=self.waits)
            if any(entry.outcome and not entry.is_wait for entry, _ in self._unwritten):
                after = after.progressed()
            try:
                applied, latest = await self.write(after)
            except StoreError:
                applied, latest = False, None
            if applied and latest is not None:
                self.job = latest
                del self._unwritten[:count], self._tokens[:pinned]
            else:
                self.is_lost = True

    def writes_for(self, after: DurableMessage, *more: Write) -> tuple[list[Write], DurableMessage | None]:
        """What replaces the job's record and adds the unwritten entries, and the job as it then is."""
        now_ms, tokens = self._records.clock.now_ms(), self._tokens if after.is_pending else ()
        pins = [owned_write(PIN.prefix + token, after, now_ms, None) for token in tokens]
        writes = {write.key: write for write in (*more, *pins)}
        if self._unwritten and not after.entries:
            mailbox = owned_write(self._prefix + MAILBOX, after, now_ms, None)
            writes.setdefault(mailbox.key, mailbox)
        entries, first_outcome, has_steps = after.entries, after.first_outcome, after.has_steps
        for entry, body in self._unwritten:
            if first_outcome is None and entry.is_wait and entry.outcome in ("done", "timeout"):
                first_outcome = entries
            key = f"{self._prefix}{entries}"
            writes[key] = entry_write(key, entry, body)
            entries, has_steps = entries + 1, has_steps or entry.kind != "job"
        after = replace(after, entries=entries, first_outcome=first_outcome, has_steps=has_steps)
        write, stored = replacement(self.job, after)
        return [write, *writes.values()], stored

    async def write(self, after: DurableMessage, *more: Write) -> Swap:
        """Replace the job's record, together with the unwritten entries. Raises StoreError if it is abandoned."""
        writes, stored = self.writes_for(after, *more)
        if all(await self._retrying(lambda: self._records.store.transact([Transaction(writes)]))):
            return Swap(applied=True, latest=stored)
        latest = await self._retrying(lambda: self._records.get(after.key))
        # An earlier try may have been applied without a response.
        return Swap(latest is not None and stored is not None and latest.version == stored.version, latest)

    async def suspend(self, waits: Sequence[Wait]) -> DurableMessage | None:
        """End the attempt with the job waiting, or due if a signal has just come. Returns what the store holds."""
        while True:
            mailbox, now_ms = await self.read_mailbox(), self._records.clock.now_ms()
            after = self.job.suspended(waits, now_ms)
            if any(self.next_signal(mailbox, wait) is not None for wait in waits):
                after = after.woken(now_ms)
            _, latest = await self.write(after, owned_write(self._prefix + MAILBOX, after, now_ms, mailbox.version))
            if latest is None or latest.version != self.job.version:
                return latest

    async def settle(self) -> None:
        """Wait for the writes in progress, after which ``job`` no longer changes."""
        while self._writers:
            await asyncio.wait(self._writers)

    def abort(self) -> None:
        """The attempt's task ends."""
        self.is_lost = True
        for writer in self._writers:
            writer.cancel()

    async def _retrying(self, request: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await request()
            except StoreError:
                if self._is_abandoned():
                    raise
            await asyncio.sleep(STORE_RETRY_S)
