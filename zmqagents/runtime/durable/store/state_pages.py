"""Reads many agents' states with little memory. Each may have megabytes, as a chat with photos does."""

from __future__ import annotations

from collections.abc import AsyncIterator

from zmqagents._tasks import gather_all
from zmqagents.runtime.durable.store.storage import take_fitting
from zmqagents.state.chunks import CHUNK_BYTES, digests_in
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.store import Row, read_value

PAGE_BYTES = 4 << 20
FIRST_PAGE_ROWS = 4
PAGE_GROWTH = 4


async def values_by_prefix(
    store: GroupCommit, prefix: str, max_rows: int, *, after: str = ""
) -> AsyncIterator[tuple[str, bytes]]:
    """Yield the key and the value of each row with this key prefix, reading about ``PAGE_BYTES`` at a time.

    The size of a state that is not in chunks is unknown until it is read. So pages start small, and each is sized by
    the largest row of the previous one. Large states that follow many small ones can still fill one page of
    ``max_rows``.
    """
    limit = min(max_rows, FIRST_PAGE_ROWS)
    while rows := await store.raw_rows(prefix, after, limit):
        after = rows[-1].key
        largest_bytes = max(len(row.value or b"") for row in rows)
        fitting_rows = 1 + PAGE_BYTES // max(largest_bytes, 1)
        limit = min(max_rows, PAGE_GROWTH * limit, fitting_rows)
        while rows:
            batch = take_fitting(rows, _chunked_bytes, PAGE_BYTES)
            rows = rows[len(batch) :]
            for pair in await _assemble(store, batch):
                yield pair


def _chunked_bytes(row: Row) -> int:
    """Estimate the size of a state from its manifest; 0 if the row holds the state itself."""
    return len(digests_in(row.value)) * CHUNK_BYTES


async def _assemble(store: GroupCommit, rows: list[Row]) -> list[tuple[str, bytes]]:
    """Return the keys and values of raw rows, with states in place of manifests."""
    values = {row.key: row.value or b"" for row in rows}
    chunked = [row.key for row in rows if digests_in(row.value)]
    states = await gather_all(read_value(store, key) for key in chunked)
    values.update(zip(chunked, states, strict=True))
    return list(values.items())
