"""Reminders as rows, in the format of release 0.1.0: for stores without records, and beside hosts of that release.

Rows can't be read by due time, so their headers are indexed in memory. The scheduler is the same as for records.
"""

from __future__ import annotations

import hashlib
import logging
from bisect import bisect_left, bisect_right, insort
from collections.abc import AsyncIterator

import msgspec
from msgspec.structs import astuple, replace

from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.durable.store.message import Body, DurableMessage, Kind, Payload, RetryPolicy, decode_body
from zmqagents.runtime.durable.store.schema import reminder_row_of, split_key
from zmqagents.runtime.durable.store.storage import (
    PAGE,
    MessageStore,
    Page,
    Position,
    Swap,
    by_prefix,
    clock_of,
    record_of,
    versioned,
)
from zmqagents.state import Change, Row, Store
from zmqagents.state.records import Transaction, Write

logger = logging.getLogger("zmqagents")

LATEST_MS = 2 * 10**14  # the year 8307: release 0.1.0 stored any time, also one that no record can hold
RETRY = RetryPolicy(attempts=8)  # the last attempt comes about two minutes after the first


class ReminderRow(msgspec.Struct, array_like=True):
    """The value of a reminder's row, in msgpack."""

    agent: AgentKey
    name: str
    due_ms: int
    every_ms: int
    type_name: str
    content_type: str
    payload: bytes
    planned_ms: int
    tries: int = 0

    @classmethod
    def of(cls, one: DurableMessage) -> ReminderRow:
        """The row of a reminder that has its body."""
        payload = decode_body(one.body or b"").message
        return cls(one.agent, one.id, one.unblocked().due_ms, one.every_ms, *payload, one.planned_ms, one.failures)

    @property
    def message(self) -> Payload:
        """What the agent gets."""
        return self.type_name, self.content_type, self.payload

    def reminder(self) -> DurableMessage:
        """As a durable message."""
        return DurableMessage(
            Kind.REMINDER,
            self.agent,
            self.name,
            self.type_name,
            created_us=min(max(self.planned_ms, 0), LATEST_MS) * 1_000,
            due_ms=min(max(self.due_ms, 0), LATEST_MS),
            size_bytes=len(self.payload),
            retry=RETRY,
            retention_ms=0,
            every_ms=min(max(self.every_ms, 0), LATEST_MS),
            planned_ms=self.planned_ms,
            attempts=self.tries,
            failures=self.tries,
            body=encode(Body(self.message)),
        )


class _RowWithHeader(ReminderRow, array_like=True):
    header: DurableMessage | None = None
    """Release 0.1.0 ignores it, and drops it when it rewrites the row."""


encode = msgspec.msgpack.encode
decode = msgspec.msgpack.Decoder(ReminderRow).decode
_decode_with_header = msgspec.msgpack.Decoder(_RowWithHeader).decode


class ReminderRows:
    """A ``Storage`` on the seven methods that every store has. Dead letters are not retained."""

    name = "rows"

    def __init__(self, store: Store) -> None:
        self._store = store
        self.clock = clock_of(store)
        self._headers: dict[str, DurableMessage] = {}
        self._positions: dict[str, list[Position]] = {}
        """Sorted, by agent type."""

    async def get(self, key: str) -> DurableMessage | None:
        """See ``Storage``."""
        name = _row_key(key)
        rows = await self._store.rows(name, "", 1)
        return self.observe(key, _read(rows[0]) if rows and rows[0].key == name else None)

    async def put(self, message: DurableMessage) -> DurableMessage:
        """Store a reminder in place of any other with its name."""
        return (await self._write(message.key, None, message)).latest or message

    async def delete(self, keys: list[str]) -> None:
        """Delete reminders."""
        await self._store.forget([_row_key(key) for key in keys])
        for key in keys:
            self.observe(key, None)

    async def swap(self, old: DurableMessage, new: DurableMessage | None) -> Swap:
        """See ``Storage``."""
        return await self._write(old.key, old.version, new)

    async def _write(self, key: str, expected: int | None, new: DurableMessage | None) -> Swap:
        value = encode((*astuple(ReminderRow.of(new)), new.header())) if new is not None and new.is_pending else b""
        while True:
            [row] = await self._store.claim([_row_key(key)])
            found = _read(row)
            if expected is not None and (found is None or found.version != expected):
                if row.value is None:  # the claim has created it
                    await self._store.commit([Change(row.key, row.version, b"")])
                return Swap(False, self.observe(key, found))
            if all(await self._store.commit([Change(row.key, row.version, value)])):
                return Swap(True, self.observe(key, _read(row._replace(value=value))))

    async def pending(self, agent_type: str, after: Position) -> Page:
        """See ``Storage``. It returns what has been indexed."""
        positions = self._positions.get(agent_type, [])
        first = bisect_right(positions, after)
        page = positions[first : first + PAGE]
        return Page([self._headers[key] for _, key in page], page[-1] if len(page) == PAGE else None)

    def observe(self, key: str, message: DurableMessage | None) -> DurableMessage | None:
        """Index what the store holds under a key, and return it."""
        if (old := self._headers.pop(key, None)) is not None:
            positions = self._positions[agent_type_of(old.agent)]
            del positions[bisect_left(positions, (old.due_ms, key))]
        if message is not None:
            self._headers[key] = message.header()
            insort(self._positions.setdefault(agent_type_of(message.agent), []), (message.due_ms, key))
        return message

    async def with_prefix(self, prefix: str) -> AsyncIterator[list[DurableMessage]]:
        """The reminders whose rows' keys have this prefix, a page at a time."""
        async for rows in by_prefix(self._store.rows, prefix):
            yield [message for message in map(_read, rows) if message is not None]

    async def migrate(self, keys: list[str], records: MessageStore) -> list[str]:
        """Move reminders to records, each in one transaction. Returns the keys of those that were in use."""
        moves = {}
        for key, row in zip(keys, await self._store.claim([_row_key(key) for key in keys]), strict=True):
            message = _read(row)
            if message is None or message.state == "queued":
                writes = [] if message is None else [Write(key, None, record_of(versioned(message)))]
                moves[key] = Transaction(writes, [Change(row.key, row.version, b"")])
        applied = dict(zip(moves, await records.store.transact(list(moves.values())), strict=True))
        for key in filter(applied.get, keys):
            self.observe(key, None)
        return [key for key in keys if not applied.get(key)]


def _row_key(key: str) -> str:
    agent, _, name = split_key(key)
    return reminder_row_of(agent, name)


def _read(row: Row) -> DurableMessage | None:
    """Its version is a digest of the value, because that of the row changes with every claim."""
    if not row.value:
        return None
    version = int.from_bytes(hashlib.blake2b(row.value, digest_size=6).digest(), "big")
    try:
        stored = _decode_with_header(row.value)
    except msgspec.DecodeError as error:
        logger.warning("the reminder %r is damaged, and is skipped: %s", row.key, error)
        return None
    reminder = stored.reminder()
    return replace(stored.header or reminder, version=version, body=reminder.body)
