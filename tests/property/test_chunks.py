"""Chunks add up to their state, and an edit replaces only those near it."""

from __future__ import annotations

import random

from hypothesis import given, settings
from hypothesis import strategies as st

from zmqagents.state.chunks import CHUNK_BYTES, ChunkedState, digest_of, split

edits = st.tuples(st.floats(0, 1), st.integers(0, 40_000), st.integers(0, 40_000))


@settings(max_examples=40)
@given(st.lists(edits, max_size=8), st.booleans())
def test_edit_costs_its_own_size_and_a_few_chunks(changes, is_repetitive):
    chance = random.Random(1)
    value = b"abc" * 200_000 if is_repetitive else chance.randbytes(600_000)
    state = split(value, ChunkedState())
    for place, removed, added in changes:
        start = int(place * len(value))
        value = value[:start] + chance.randbytes(added) + value[start + removed :]
        previous, state = state, split(value, state)
        assert b"".join(data for _, data in state.parts()) == value
        assert all(chunk == (digest_of(data), len(data)) for chunk, data in state.parts())
        assert min(chunk.size_bytes for chunk in state.chunks) >= CHUNK_BYTES // 4
        written = sum(chunk.size_bytes for chunk in set(state.chunks) - set(previous.chunks))
        assert is_repetitive or written <= added + 2 * removed + 4 * CHUNK_BYTES
