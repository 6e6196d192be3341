"""Builds the summary that is committed with a conversation's state, so that listings needn't load whole states.

Summaries are stored under the same kind of key as the chunks of a large state. Releases that predate summaries
therefore still delete them with the state, and leave them out of exports. ``inspection/summary_index.py`` reads the
summaries.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from datetime import datetime
from typing import TypeAlias

import msgspec
from msgspec import Struct

from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.durable.store.schema import CHANGED_SUMMARIES, summary_keys_of
from zmqagents.state.records import MAX_NUMBER, StoredRecord, Write

Summarize: TypeAlias = Callable[[bytes], tuple[str, str]]
"""A function that returns the last update time and the title of a conversation, given its encoded state."""


class StateSummary(Struct, frozen=True, array_like=True):
    """The data that a listing shows for one persisted agent."""

    agent: AgentKey
    size_bytes: int
    updated: str
    """The time of the last update, in ISO 8601; empty if the state has nothing to list."""
    title: str


def summarizer_of(cls: type | None) -> Summarize | None:
    """Return the function that summarizes an agent class's states for listings, or None if the class has none."""
    return getattr(cls, "_summarize", None)


def summary_writes(agent: AgentKey, state: bytes, summarize: Summarize) -> list[Write]:
    """Return the writes that update an agent's summary, to commit with its state.

    An empty state deletes the summary.
    """
    keys = summary_keys_of(agent)
    if not state:
        return [Write(key, None, None) for key in keys.values()]
    summary = StateSummary(agent, len(state), *summarize(state))
    header = msgspec.msgpack.encode(summary)
    version = zlib.crc32(header) + 1
    return [
        Write(key, None, StoredRecord(key, version, CHANGED_SUMMARIES.name + scope, place_of(summary.updated), header))
        for scope, key in keys.items()
    ]


def place_of(updated: str) -> int:
    """Return the sort key of a conversation last updated at ``updated`` (ISO 8601): newest first, undated last.

    The key is stored as the due time of the summary's record, since the store orders records by that.
    """
    if not updated:
        return MAX_NUMBER
    try:
        updated_ms = round(datetime.fromisoformat(updated).timestamp() * 1_000)
    except (ValueError, OverflowError, OSError):  # an imported state may have been edited
        updated_ms = 0
    return MAX_NUMBER - max(updated_ms, 1)
