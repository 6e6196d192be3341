"""A store in memory that fails as real ones do."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from tests.twins.store import MemoryData, MemoryStore
from zmqagents.state import Change, Row


class FaultyStore(MemoryStore):
    """Shows its data; commits wait while ``gate`` is cleared."""

    def __init__(self) -> None:
        super().__init__(MemoryData("3f2a91c0"))
        self.gate = asyncio.Event()
        self.gate.set()

    async def commit(self, changes: Sequence[Change]) -> list[bool]:
        await self.gate.wait()
        return await super().commit(changes)

    @property
    def rows_by_key(self) -> dict[str, Row]:
        """The committed state."""
        return self.data.rows

    @property
    def written(self) -> list[Change]:
        """All changes that had something to write."""
        changes = (change for commit in self.commits for change in commit)
        return [change for change in changes if change.value is not None or change.outcomes]
