"""Hides the default store's data from a visitor, by translating the keys and queues of its requests."""

from __future__ import annotations

from dataclasses import dataclass

from zmqagents.runtime.schema import JOURNAL, MESSAGE, POSITION, backlog_of, blocked_queue_of, markers_of, queue_of
from zmqagents.state.reads import (
    INTERNAL,
    CountQueues,
    GetOutcomes,
    GetRecords,
    ListQueue,
    ListRecords,
    ListRows,
    QueueCount,
    QueueCursor,
    Read,
)
from zmqagents.state.records import StoredRecord, Write

_VISITORS = f"{INTERNAL}visitor/"  # and a project, a slash and a record's own key or queue


@dataclass(frozen=True, slots=True)
class Shown:
    """The keys and queues of the store's data that a visitor may read."""

    prefixes: tuple[str, ...] = ()
    queues: frozenset[str] = frozenset()

    def with_jobs_of(self, agent_type: str) -> Shown:
        """Return these, and those of a type's jobs."""
        start = f"{agent_type}/"
        prefixes = (*(kind.of_agents(start) for kind in (MESSAGE, POSITION, JOURNAL)), backlog_of(start))
        queues = {queue_of(agent_type), blocked_queue_of(agent_type), markers_of(agent_type)}
        return Shown(self.prefixes + prefixes, self.queues | queues)

    def __contains__(self, name: str) -> bool:
        return name in self.queues or name.startswith(self.prefixes)


class Prefix:
    """Translates a visitor's keys and queues to the stored ones, and back."""

    def __init__(self, project: str, shown: Shown | None = None) -> None:
        self.text = f"{_VISITORS}{project}/"
        self.shown = shown or Shown()

    def write(self, write: Write) -> Write:
        """Return the write with its stored key and queue."""
        key, expected, record = write
        if record is not None:
            record = record._replace(key=self.text + key, queue=self.text + record.queue)
        return Write(self.text + key, expected, record)

    def read(self, read: Read) -> Read:
        """Return the read with its stored keys and queues."""
        match read:
            case GetRecords(keys):
                return GetRecords([key if key in self.shown else self.text + key for key in keys])
            case GetOutcomes(asked):
                return GetOutcomes([(self.text + key, message_id) for key, message_id in asked])
            case ListRecords(prefix) if prefix in self.shown:
                return read
            case ListRecords() | ListRows():
                return read._replace(prefix=self.text + read.prefix, after=read.after and self.text + read.after)
            case ListQueue(cursor, limit):
                return ListQueue(self._cursor(cursor), limit)
            case CountQueues(cursors):
                return read._replace(cursors=[self._cursor(cursor) for cursor in cursors])

    def _cursor(self, cursor: QueueCursor) -> QueueCursor:
        if cursor.queue in self.shown:
            return cursor
        return QueueCursor(self.text + cursor.queue, cursor.due_ms, self.text + cursor.key)

    def strip[Keyed: (StoredRecord, QueueCursor)](self, stored: Keyed) -> Keyed:
        """Return a record or cursor as the visitor knows it."""
        return stored._replace(key=stored.key.removeprefix(self.text), queue=stored.queue.removeprefix(self.text))

    def strip_item(self, item: object) -> object:
        """Translate one item of a read's result."""
        if isinstance(item, StoredRecord):
            return self.strip(item)
        if isinstance(item, QueueCount) and item.rest is not None:
            return item._replace(rest=self.strip(item.rest))
        return item
