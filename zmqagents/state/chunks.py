"""Splits a large state into chunks, so that a change writes only the chunks it touches.

The row holds a *manifest*: the digests of its chunks, in order. Each chunk is a record, written in the row's
transaction. A new state is cut where the previous chunks are found in it, so appending, inserting and trimming leave
the other chunks alone. A manifest is not JSON, so it can't be mistaken for a state.

A state counts as large from 32 KiB, and a chunk holds up to 8 KiB.

*Rejected:* a log of patches, which needs compaction; a rolling hash, which takes a second for 5 MB in Python.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

LARGE_BYTES = 32 << 10  # below this, writing a state whole costs little more than a chunk and its index entries
CHUNK_BYTES = 8 << 10  # a conversation grows in two places, and a turn rewrites a chunk in each
_MIN_BYTES = CHUNK_BYTES // 4  # a smaller gap absorbs the next chunk, or a state would fragment over time
_SEARCH_BYTES = 256 << 10  # how far a chunk may have moved, beyond the growth of the state
_DIGEST_BYTES = 16
_MAGIC = b"#zmqagents chunks 1\n"


class Chunk(NamedTuple):
    """Identifies a part of a state."""

    digest: bytes
    size_bytes: int


class ChunkedState(NamedTuple):
    """A state and its chunks, which hold no copy of it."""

    value: bytes = b""
    chunks: Sequence[Chunk] = ()

    def parts(self) -> Iterator[tuple[Chunk, memoryview]]:
        """Yield each chunk with its contents."""
        view = memoryview(self.value)
        start = 0
        for chunk in self.chunks:
            end = start + chunk.size_bytes
            yield chunk, view[start:end]
            start = end


def digest_of(data: bytes) -> bytes:
    """Return the digest that names a chunk, and also reveals damage."""
    return hashlib.blake2b(data, digest_size=_DIGEST_BYTES).digest()


def split(value: bytes, previous: ChunkedState) -> ChunkedState:
    """Cut ``value`` into chunks, reusing the previous ones where they occur in order."""
    reach = max(len(value) - len(previous.value), 0) + _SEARCH_BYTES
    chunks: list[Chunk] = []
    position = misses = 0
    for chunk, data in previous.parts():
        found = -1
        if value.startswith(data, position):
            found = position
        elif misses.bit_count() <= 1:  # ever more rarely, so that a wholly new state takes linear time
            found = value.find(data, position, position + misses * CHUNK_BYTES + reach)
        if found < 0 or 0 < found - position < _MIN_BYTES:
            misses += 1
            continue
        if found > position:
            chunks += _cut(value[position:found])
        chunks.append(chunk)
        position = found + chunk.size_bytes
        misses = 0
    if chunks and 0 < len(value) - position < _MIN_BYTES:
        position -= chunks.pop().size_bytes
    return ChunkedState(value, [*chunks, *_cut(value[position:])])


def _cut(data: bytes) -> Iterator[Chunk]:
    count = -(-len(data) // CHUNK_BYTES)
    for number in range(count):
        part = data[len(data) * number // count : len(data) * (number + 1) // count]
        yield Chunk(digest_of(part), len(part))


def manifest_of(chunks: Sequence[Chunk]) -> bytes:
    """Return what the row holds in place of the state."""
    return _MAGIC + b"".join(chunk.digest for chunk in chunks)


def digests_in(value: bytes | None) -> list[bytes]:
    """Return the digests in a row's manifest; none if the row holds the state itself."""
    if value is None or not value.startswith(_MAGIC):
        return []
    return [value[start : start + _DIGEST_BYTES] for start in range(len(_MAGIC), len(value), _DIGEST_BYTES)]
