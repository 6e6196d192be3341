"""Stores reminders as rows, which is all that a store without ``RecordStore`` has. Exports use the same fields."""

from __future__ import annotations

import hashlib
from bisect import bisect_left, bisect_right, insort
from collections.abc import AsyncIterator, Iterable

import msgspec
from msgspec.structs import astuple, replace

from zmqagents.protocol.wire.codec import to_base_type
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.durable.core.message import LATEST_MS, Body, DurableMessage, Payload, decode_body, new_reminder
from zmqagents.runtime.durable.store.storage import (
    MessageStore,
    Page,
    Position,
    Swap,
    by_prefix,
    record_of,
    versioned,
)
from zmqagents.runtime.schema import reminder_row_of, split_key
from zmqagents.state import Change, Row
from zmqagents.state.damage import decode_stored
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import Transaction, Write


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
    def of(cls, reminder: DurableMessage) -> ReminderRow:
        """Return the row of a reminder that has its body."""
        type_name, content_type, payload = decode_body(reminder.body or b"").message
        return cls(
            agent=reminder.agent,
            name=reminder.id,
            due_ms=reminder.position_ms,
            every_ms=reminder.every_ms,
            type_name=type_name,
            content_type=content_type,
            payload=payload,
            planned_ms=reminder.planned_ms,
            tries=reminder.failures,
        )

    @property
    def message(self) -> Payload:
        """The payload that the agent receives."""
        return self.type_name, self.content_type, self.payload

    def reminder(self) -> DurableMessage:
        """Return the row's reminder as a durable message."""
        created_us = min(max(self.planned_ms, 0), LATEST_MS) * 1_000
        reminder = new_reminder(
            self.agent, self.name, Body(self.message), created_us=created_us, due_ms=self.due_ms, every_ms=self.every_ms
        )
        return replace(reminder, planned_ms=self.planned_ms, attempts=self.tries, failures=self.tries)


class _RowWithHeader(ReminderRow, array_like=True):
    header: DurableMessage | None = None
    """The reminder's full header. An imported row has none."""


encode = msgspec.msgpack.Encoder(enc_hook=to_base_type).encode
decode = msgspec.msgpack.Decoder(ReminderRow).decode
_decode_with_header = msgspec.msgpack.Decoder(_RowWithHeader).decode


class ReminderRows(MessageStore):
    """Reminders on the seven methods that every store has. Dead letters are not retained.

    It overrides what a scheduler and an attempt need of reminders. Rows can't be read by due time, so their headers are
    indexed in memory.
    """

    name = "rows"
    uses_rows = True

    def __init__(self, store: GroupCommit) -> None:
        super().__init__(store)
        self._store = store
        self._headers: dict[str, DurableMessage] = {}
        self._positions: dict[str, list[Position]] = {}
        """The sorted positions of each agent type's reminders."""

    async def get(self, key: str) -> DurableMessage | None:
        """Read, index and return the reminder with this key, or None if there is none."""
        name = _row_key(key)
        rows = await self._store.rows(name, "", 1)
        message = None
        if rows and rows[0].key == name:
            message = _read(rows[0])
        return self.observe(key, message)

    async def put(self, message: DurableMessage) -> DurableMessage:
        """Store a reminder in place of any other with its name."""
        return (await self._write_row(message.key, None, message)).latest or message

    async def delete(self, keys: Iterable[str]) -> None:
        """Delete reminders."""
        keys = list(keys)
        await self._store.forget([_row_key(key) for key in keys])
        for key in keys:
            self.observe(key, None)

    async def swap(self, old: DurableMessage, new: DurableMessage | None) -> Swap:
        """Replace or delete a reminder, unless its version has changed."""
        return await self._write_row(old.key, old.version, new)

    async def _write_row(self, key: str, expected: int | None, new: DurableMessage | None) -> Swap:
        value = b""
        if new is not None and new.is_pending:
            value = encode((*astuple(ReminderRow.of(new)), new.header()))
        while True:  # until no other process claims the row between our claim and our commit
            [row] = await self._store.claim([_row_key(key)])
            found = _read(row)
            has_changed = expected is not None and (found is None or found.version != expected)
            if has_changed:
                if row.value is None:  # the claim has created it
                    await self._store.commit([Change(row.key, row.version, b"")])
                return Swap(False, self.observe(key, found))
            if all(await self._store.commit([Change(row.key, row.version, value)])):
                return Swap(True, self.observe(key, _read(row._replace(value=value))))

    async def pending(self, agent_type: str, after: Position, size: int) -> Page:
        """Return a page of a type's indexed reminders, by due time."""
        positions = self._positions.get(agent_type, [])
        first = bisect_right(positions, after)
        page = positions[first : first + size]
        end = page[-1] if len(page) == size else None
        return Page([self._headers[key] for _, key in page], end)

    def observe(self, key: str, message: DurableMessage | None) -> DurableMessage | None:
        """Index what the store holds under a key, and return it."""
        if (old := self._headers.pop(key, None)) is not None:
            positions = self._positions[agent_type_of(old.agent)]
            del positions[bisect_left(positions, (old.due_ms, key))]
        if message is not None:
            self._headers[key] = message.header()
            insort(self._positions.setdefault(agent_type_of(message.agent), []), (message.due_ms, key))
        return message

    async def with_row_prefix(self, prefix: str) -> AsyncIterator[list[DurableMessage]]:
        """Yield the reminders whose rows' keys have this prefix, a page at a time."""
        async for rows in by_prefix(self._store.rows, prefix):
            yield [message for message in map(_read, rows) if message is not None]

    async def migrate(self, keys: list[str], records: MessageStore) -> list[str]:
        """Move reminders to records, each in one transaction. Returns the keys of those that were in use."""
        moves = {}
        for key, row in zip(keys, await self._store.claim([_row_key(key) for key in keys]), strict=True):
            message = _read(row)
            if message is None or message.is_idle:  # a running one has to finish as a row
                writes = [] if message is None else [Write(key, None, record_of(versioned(message)))]
                links = [] if message is None else records.links_for(message)
                moves[key] = Transaction([*writes, *links], [Change(row.key, row.version, b"")])
        applied = dict(zip(moves, await records.store.transact(list(moves.values())), strict=True))
        for key in filter(applied.get, keys):
            self.observe(key, None)
        return [key for key in keys if not applied.get(key)]


def _row_key(key: str) -> str:
    agent, _, name = split_key(key)
    return reminder_row_of(agent, name)


def reminder_in(row: Row) -> DurableMessage | None:
    """Return the reminder in a row, for a listing. None if it is deleted or unreadable."""
    stored = decode_stored(row.key, decode, row.value) if row.value else None
    return None if stored is None else stored.reminder()


def _read(row: Row) -> DurableMessage | None:
    """Return the reminder in a row.

    Its version is a digest of the value, since that of the row changes with every claim.
    """
    if not row.value:
        return None
    version = int.from_bytes(hashlib.blake2b(row.value, digest_size=6).digest(), "big")
    stored = decode_stored(row.key, _decode_with_header, row.value)
    if stored is None:
        return None
    reminder = stored.reminder()
    return replace(stored.header or reminder, version=version, body=reminder.body)
