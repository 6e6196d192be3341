"""The twin of a store that has records. ``MemoryStore`` stands for a custom store that has none."""

from __future__ import annotations

from tests.twins.store import MemoryData, MemoryStore
from zmqagents.state.records import ABSENT, QueueSize


class RecordData(MemoryData):
    def __init__(self):
        super().__init__("5e1f00d5")
        self.records = {}
        self.heartbeats = {}
        """Records too, but apart: they change all the time, and few tests care."""

    def table(self, key):
        return self.heartbeats if key.startswith("heartbeat/") else self.records


class MemoryRecordStore(MemoryStore):
    async def transact(self, transactions):
        keys = [write.key for transaction in transactions for write in transaction.writes]
        assert len(keys) == len(set(keys)), "a key occurs twice"
        async with self._call():
            return list(map(self._apply, transactions))

    async def get_records(self, keys):
        async with self._call():
            return [self.data.table(key).get(key) for key in keys]

    async def list_records(self, prefix, after, limit):
        async with self._call():
            keys = sorted(key for key in self.data.table(prefix) if key.startswith(prefix) and key > after)
            return self._headers(keys[:limit])

    async def queued_records(self, queue, after, limit):
        async with self._call():
            return self._headers([position[1] for position in self._positions(queue) if position > after][:limit])

    async def queue_sizes(self, queues, until_ms):
        async with self._call():
            due = [[due_ms for due_ms, _ in self._positions(queue) if due_ms <= until_ms] for queue in queues]
            return [QueueSize(len(times), min(times, default=None)) for times in due]

    def _positions(self, queue):
        return sorted((record.due_ms, record.key) for record in self.data.records.values() if record.queue == queue)

    def _headers(self, keys):
        return [self.data.table(key)[key]._replace(body=None) for key in keys]

    def _apply(self, transaction):
        rows = self.data.rows
        for key, expected, _ in transaction.writes:
            records = self.data.table(key)
            if expected not in (None, records[key].version if key in records else ABSENT):
                return False
        if any(change.key not in rows or rows[change.key].version != change.version for change in transaction.changes):
            return False
        for change in transaction.changes:
            self._keep(change)
        for key, _, record in transaction.writes:
            records = self.data.table(key)
            old = records.pop(key, None)
            if record is not None:
                records[key] = record if record.body is not None else record._replace(body=old.body if old else b"")
        return True
