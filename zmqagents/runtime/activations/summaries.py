"""Builds summaries of conversations, so that listing conversations needn't load their whole states.

A summary is committed together with the conversation's state. ``inspection/summary_index.py`` reads the summaries.

A large state is stored in chunks, and summaries use the same key format as those chunks. So the store treats a summary
as a chunk: it is deleted with the state, and left out of exports.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from typing import Any, TypeAlias

import msgspec
from msgspec import Struct

from zmqagents.protocol.wire.codec import to_base_type
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.schema import CHANGED_SUMMARIES, provisional_key_of, summary_keys_of
from zmqagents.state.records import MAX_NUMBER, StoredRecord, Write

Summarize: TypeAlias = Callable[[bytes | Mapping[str, Any]], tuple[str, str, int]]
"""A function that returns a conversation's last update time, title and archived bytes, given its state in any form."""


class StateSummary(Struct, frozen=True, array_like=True):
    """The data that a list of conversations shows about one conversation's agent."""

    agent: AgentKey
    size_bytes: int
    updated: str
    """The time of the last update, in ISO 8601; empty if the state holds no conversation to list."""
    title: str


def summarizer_of(cls: type | None) -> Summarize | None:
    """Return the agent class's function for summarizing a saved conversation, if it has one."""
    return getattr(cls, "_summarize", None)


def summary_from(
    agent: AgentKey, state: bytes, summarize: Summarize, saved: Mapping[str, Any] | None = None
) -> StateSummary:
    """Return the summary of a state. Its size includes the conversation's archive."""
    updated, title, archived_bytes = summarize(state if saved is None else saved)
    return StateSummary(agent, len(state) + archived_bytes, updated, title)


def summary_writes(
    agent: AgentKey,
    state: bytes,
    summarize: Summarize,
    saved: Mapping[str, Any] | None = None,
    *,
    is_replacing: bool = False,
) -> list[Write]:
    """Return the writes to commit with ``state`` that update its summary, or delete it if ``state`` is empty.

    ``saved`` is what ``state`` has just been encoded from, which saves parsing it again. With ``is_replacing``, a
    summary that lists the conversation also deletes its provisional entry.
    """
    keys = summary_keys_of(agent)
    if not state:
        return [Write(key, None, None) for key in keys.values()]
    summary = summary_from(agent, state, summarize, saved)
    header = msgspec.msgpack.encode(summary, enc_hook=to_base_type)
    version = zlib.crc32(header) + 1
    writes = [
        Write(
            key, None, StoredRecord(key, version, CHANGED_SUMMARIES.name + scope, position_of(summary.updated), header)
        )
        for scope, key in keys.items()
    ]
    if is_replacing and summary.updated:
        writes.append(Write(provisional_key_of(agent), None, None))
    return writes


def position_of(updated: str) -> int:
    """Return the sort key for an ISO 8601 update time: newest first, and an empty time last."""
    # The key is stored as the due time of the summary's record, since the store orders records by due time.
    if not updated:
        return MAX_NUMBER
    try:
        updated_ms = round(datetime.fromisoformat(updated).timestamp() * 1_000)
    except ValueError, OverflowError, OSError:  # an imported state may have been edited
        updated_ms = 0
    return MAX_NUMBER - max(updated_ms, 1)


def updated_at(position: int) -> str:
    """Return the update time that has this sort key."""
    return datetime.fromtimestamp((MAX_NUMBER - position) / 1_000, UTC).isoformat(timespec="milliseconds")
