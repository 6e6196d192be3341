"""An in-memory store with faults on demand: the twin of the real ones, for tests.

Stores that are given the same ``MemoryData`` see the same rows, like processes that share a database.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from zmqagents.errors import StoreError
from zmqagents.state import Change, Row, Store


class MemoryData:
    """The data that stores share, and the controls for their faults."""

    def __init__(self, identity: str = "memory") -> None:
        self.identity = identity
        self.rows: dict[str, Row] = {}
        self.outcomes: dict[tuple[str, str], bytes] = {}
        self.versions = itertools.count(1)
        self.delay_s = 0.0
        """How long every call takes."""
        self.is_away = False
        """Whether every call fails without doing anything."""
        self.lost_answers = 0
        """The number of calls that take effect and then fail."""


class MemoryStore(Store):
    """Rows in memory. Like the real stores, it handles one call at a time."""

    def __init__(self, data: MemoryData | None = None) -> None:
        self.data = data or MemoryData()
        self.commits: list[Sequence[Change]] = []
        """What each call of ``commit`` was given."""
        self.opened = 0
        self.busy = asyncio.Event()
        """Set while a call is in progress."""

    async def open(self) -> str:
        async with self._call():
            self.opened += 1
        return self.data.identity

    async def claim(self, keys: Sequence[str]) -> list[Row]:
        async with self._call():
            for key in keys:
                former = self.data.rows.get(key)
                self.data.rows[key] = Row(key, next(self.data.versions), former and former.value)
            return [self.data.rows[key] for key in keys]

    async def commit(self, changes: Sequence[Change]) -> list[bool]:
        async with self._call():
            self.commits.append(changes)
            return list(map(self._keep, changes))

    async def outcomes(self, asked: Sequence[tuple[str, str]]) -> list[bytes | None]:
        async with self._call():
            return [self.data.outcomes.get(one) for one in asked]

    async def rows(self, prefix: str, after: str, limit: int) -> list[Row]:
        async with self._call():
            found = sorted(key for key in self.data.rows if key.startswith(prefix) and key > after)
            return [self.data.rows[key] for key in found[:limit]]

    async def forget(self, keys: Sequence[str]) -> None:
        async with self._call():
            for key in keys:
                self.data.rows.pop(key, None)
            self.data.outcomes = {one: value for one, value in self.data.outcomes.items() if one[0] not in keys}

    async def close(self) -> None:
        pass

    @asynccontextmanager
    async def _call(self) -> AsyncIterator[None]:
        assert not self.busy.is_set(), "two calls at once"
        self.busy.set()
        try:
            if self.data.delay_s:
                await asyncio.sleep(self.data.delay_s)
            if self.data.is_away:
                raise StoreError("it is away")
            yield
            if self.data.lost_answers:
                self.data.lost_answers -= 1
                raise StoreError("the answer was lost")
        finally:
            self.busy.clear()

    def _keep(self, change: Change) -> bool:
        row = self.data.rows.get(change.key)
        if row is None or row.version != change.version:
            return False
        if change.value == b"":
            del self.data.rows[change.key]
        elif change.value is not None:
            self.data.rows[change.key] = row._replace(value=change.value)
        for message_id, outcome in change.outcomes.items():
            self.data.outcomes[change.key, message_id] = outcome
        return True
