"""Reads the messages and journal entries of every release, and returns them in today's form.

- Releases 0.3.0 to 0.13.0 hid some headers and entries from their predecessors, by a prefix or an envelope.
- Release 0.2.0 stored no ``changed_ms``, and no times of attempts. Release 0.3.0 stored no ``Entry.index``.

A fact that can't be derived stays at its default, which means "unknown":

============================================  =====================
Field                                         Stored since
============================================  =====================
``changed_ms``, unless the job has finished   0.3.0
``Entry.seen``, and the failures of steps     0.4.0
``has_operations``, ``Entry.arguments``       0.5.0
``Entry.role``, ``Entry.submitted_in``        0.7.0
``Entry.replay_scope``                        0.11.0
``crc``                                       0.14.0
============================================  =====================

``replay/upgrades.py`` has what a replay needs for such journals.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from zmqagents.runtime.durable.core.bars import BARRED_STARTS, unbarred
from zmqagents.runtime.durable.core.checksums import verify_checksum
from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.core.message import DurableMessage, decode_header
from zmqagents.state.records import StoredRecord

_FOR_0_8_0 = b"\x92\x08"  # begins a msgpack array of the number 8 and the header or entry
_WRAPPER = b"\x91"  # begins a msgpack array of one item; a header has up to two


class _Envelope(Struct, gc=False):
    """An entry that release 0.3.0 was to skip as an obsolete sleep. It decodes as an ``Entry`` with an empty path."""

    entry: Entry | None = None


_decode_entry = msgspec.msgpack.Decoder(Entry).decode
_decode_envelope = msgspec.msgpack.Decoder(_Envelope).decode


def upgraded_message(record: StoredRecord) -> DurableMessage:
    """Return the job, reminder or event in a record. Raises ValueError."""
    header = decode_header(record.header.removeprefix(_FOR_0_8_0).lstrip(_WRAPPER))
    message = replace(header, version=record.version, due_ms=record.due_ms, body=record.body)
    if message.starts == BARRED_STARTS:
        message = unbarred(message)
    if message.changed_ms or message.is_pending or message.dead:
        return message
    # Release 0.2.0 has finished it, and only its expiry tells when.
    return replace(message, changed_ms=message.due_ms - message.retention_ms)


def upgraded_entry(record: StoredRecord) -> Entry:
    """Return the journal entry in a record. Raises ValueError."""
    header = record.header.removeprefix(_FOR_0_8_0)
    entry = _decode_entry(header)
    verify_checksum(header, entry.crc)
    entry.crc = b""
    if not entry.path:
        entry = _decode_envelope(header).entry or entry
    if not entry.index:  # it is the first, or of release 0.3.0
        entry.index = int(record.key.rpartition("/")[2])
    return entry
