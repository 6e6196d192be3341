"""Reads what a list of runs shows beyond their headers: the user, the start of each message, and a turn's tokens.

A user's runs are the jobs of her own agents, and those that run for her at shared agents. The former have her prefix in
their keys, so a search goes straight to them. Only its body names a job's user, so the latter take a scan.

The index in ``jobs/quota_index.py`` can't serve, since it drops finished jobs.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec import UNSET, UnsetType

from zmqagents._text import abridged, printable
from zmqagents.runtime.context import user_in, user_prefix
from zmqagents.runtime.durable.core.message import Body, DurableMessage, Payload
from zmqagents.runtime.durable.store.journal_records import notes_in, read_journal
from zmqagents.runtime.durable.store.storage import MessageStore, body_of
from zmqagents.runtime.inspection.readers import turns
from zmqagents.runtime.inspection.reports import MessageSummary
from zmqagents.runtime.schema import user_scope_of
from zmqagents.runtime.serialization.tagged.compiler import simplified
from zmqagents.state.damage import DamagedRecordError
from zmqagents.state.records import RecordStore

PREVIEW_CHARS = 300
MAX_ENTRIES = 2_000  # of a journal that is read only to count its tokens
BYTES_PER_ENTRY = 4_096  # what reading a record costs beside its content


async def add_contents(store: RecordStore, job: DurableMessage, summary: MessageSummary, *, with_preview: bool) -> int:
    """Complete a job's summary, and return about how many bytes that has read. Raises StoreError."""
    is_turn = job.type_name in turns.MESSAGE_TYPES
    read_bytes = 0
    with suppress(DamagedRecordError, ValueError, RecursionError):  # a damaged job must not hide the others
        whole = await _with_body(store, job)
        read_bytes += len(whole.body or b"")
        body = body_of(whole)
        if body is None:  # damaged or expired
            return read_bytes
        summary.user = _user_of(body)
        if with_preview:
            text = turns.text_of(body.message[2]) if is_turn else _start_of(body.message)
            summary.preview = printable(abridged(" ".join(text[: 8 * PREVIEW_CHARS].split()), PREVIEW_CHARS))
        if is_turn and body.result is not None:
            summary.usage, summary.requests = turns.outcome_of(body.result[2])
            return read_bytes
        may_be_turn = is_turn or job.type_name == "str"  # a hosted agent takes a string too, and responds with one
        if may_be_turn and 0 < job.entries <= MAX_ENTRIES:
            entries, _ = await read_journal(store, job)
            read_bytes += sum(BYTES_PER_ENTRY + len(content) for _, content in entries)
            if notes := notes_in(entries):
                summary.usage = turns.usage_in(notes)
    return read_bytes


async def read_user(store: RecordStore, job: DurableMessage) -> str | UnsetType:
    """Return the id of the user whom a job runs for. Raises StoreError."""
    body = body_of(await _with_body(store, job))
    return UNSET if body is None else _user_of(body)


def is_owner(user_id: str, agent: str) -> bool | None:
    """Return whether the agent is one of this user's own, or None if it is shared."""
    scope = user_scope_of(agent)
    return None if scope is None else scope.endswith(user_prefix(user_id))


async def _with_body(store: RecordStore, job: DurableMessage) -> DurableMessage:
    return job if job.body else await MessageStore(store).get(job.key) or job


def _user_of(body: Body) -> str | UnsetType:
    user = user_in(body.trace)
    return UNSET if user is None else printable(user.id)


def _start_of(message: Payload) -> str:
    content_type, data = simplified(*message[1:])
    return data[: 8 * PREVIEW_CHARS].decode(errors="ignore") if content_type.endswith("json") else ""
