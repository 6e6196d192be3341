"""Reads what a list of runs shows beyond their headers: the start of each message, and a turn's tokens."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from zmqagents._text import abridged, printable
from zmqagents.runtime.durable.core.message import DurableMessage, Payload, decode_body
from zmqagents.runtime.durable.store.journal_records import read_history
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.inspection import turns
from zmqagents.runtime.inspection.reports import MessageSummary
from zmqagents.runtime.serialization.tagged.compiler import simplified
from zmqagents.state.records import RecordStore

PREVIEW_CHARS = 300


async def add_contents(store: RecordStore, job: DurableMessage, summary: MessageSummary, *, with_preview: bool) -> int:
    """Set the summary's ``usage`` and ``preview``, and return the number of bytes read. Raises StoreError."""
    is_turn = job.type_name in turns.MESSAGE_TYPES
    if not (is_turn or with_preview):
        return 0
    # It may have expired since its header was read.
    encoded = job.body or (await MessageStore(store).get(job.key) or job).body or b""
    read_bytes = len(encoded)
    with suppress(msgspec.DecodeError, ValueError, RecursionError):  # one damaged job must not hide the others
        body = decode_body(encoded)
        if with_preview:
            text = turns.text_of(body.message[2]) if is_turn else _start_of(body.message)
            summary.preview = printable(abridged(" ".join(text[: 2 * PREVIEW_CHARS].split()), PREVIEW_CHARS))
        if is_turn and body.result is not None:
            summary.usage = turns.usage_of(body.result[2])
        elif is_turn and job.entries:
            history = await read_history(store, job)
            read_bytes += sum(map(len, history.notes)) + sum(len(value[2]) for _, value in history.entries if value)
            summary.usage = turns.usage_in(history.notes)
    return read_bytes


def _start_of(message: Payload) -> str:
    content_type, data = simplified(*message[1:])
    return data[: 8 * PREVIEW_CHARS].decode(errors="ignore") if content_type.endswith("json") else ""
