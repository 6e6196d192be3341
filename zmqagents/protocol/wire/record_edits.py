"""Edits: the entries that one version of a record removes and adds (SPEC.md section 6.1).

A process may register thousands of instances one by one, and its peers must know each before its next message. With
edits, each costs the author, the network and the receivers the same, however many there are. Nobody encodes the whole
record until a handshake or a pull asks for it.

*Rejected:* publishing a large record less often. That needs no new form, but a peer would miss an instance whose id it
has already been given.
"""

from __future__ import annotations

from collections.abc import Mapping
from operator import attrgetter
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from zmqagents.errors import LocalProtocolError, RemoteProtocolError, WireCode
from zmqagents.protocol.wire.bounds import MAX_UINT
from zmqagents.protocol.wire.codec import MAX_RECORD_BYTES, read
from zmqagents.protocol.wire.frames import Node, Uint
from zmqagents.protocol.wire.record_pages import MAX_PAGES, edited, edited_set, newer
from zmqagents.protocol.wire.records import (
    AgentId,
    AgentType,
    HostedType,
    Record,
    SubscriptionEntry,
    encode_record,
    encoded_types,
    write,
)

PAGING_BYTES = 4 * MAX_PAGES  # more than the headers of the pages, which a record gains with its 65th subscription

_PREFIX = b"\x92" + write(MAX_UINT)  # changes to a version that can have no successor, so that other nodes ignore them


class Edits(Struct, frozen=True, array_like=True):
    """The fields of a record up to ``readable``. Each collection is a pair: the removed keys, and the added entries."""

    node_id: Node
    version: Annotated[int, Meta(ge=2, le=MAX_UINT)]
    phase: None
    instance_id: None
    cluster: None
    endpoints: None
    gossip_endpoints: None
    protocol: None
    types: tuple[list[str], dict[AgentType, HostedType]]
    pinned: tuple[list[str], list[AgentId]]
    subscriptions: tuple[list[str], dict[str, SubscriptionEntry]]
    readable: tuple[list[str], dict[str, tuple[str, ...]]]


_UNCHANGED = (None,) * 6
_EDITED = ("version", "types", "pinned", "subscriptions", "readable")
_other_fields = attrgetter(*(name for name in Record.__struct_fields__ if name not in _EDITED))
_edits = msgspec.msgpack.Decoder(tuple[Uint, Edits])


def is_edits(data: bytes) -> bool:
    """Return whether ``data`` encodes edits. ``is_changes`` holds for those too."""
    return data.startswith(_PREFIX)


def encode_edits(old: Record, new: Record) -> bytes | None:
    """Encode the step from ``old`` to its next version; None if edits can't express it.

    Raises ValueError if an added entry is invalid, so that peers would reject it.
    """
    if _other_fields(old) != _other_fields(new):
        return None
    removed_types, added_types = _edits_of(old.types, new.types)
    fields = (
        new.node_id,
        new.version,
        *_UNCHANGED,
        (removed_types, encoded_types(added_types)),
        (sorted(old.pinned - new.pinned), sorted(new.pinned - old.pinned)),
        _edits_of(old.subscriptions, new.subscriptions),
        _edits_of(old.readable, new.readable),
    )
    encoded = _PREFIX + write(fields)
    try:
        _edits.decode(encoded)
    except msgspec.ValidationError as error:
        raise ValueError(f"this node's record is illegal: {error}") from error
    return encoded


def _edits_of[V](old: Mapping[str, V], new: Mapping[str, V]) -> tuple[list[str], dict[str, V]]:
    return sorted(key for key, _ in newer(new, old) if key not in new), dict(newer(old, new))


def decode_edits(data: bytes) -> Edits:
    """Decode what ``is_edits`` holds for. Raises RemoteProtocolError."""
    edits: Edits = read(_edits, data, MAX_RECORD_BYTES)[1]
    return edits


class EncodedRecord:
    """A record and its bytes. After edits, the bytes are encoded at their first use."""

    __slots__ = ("_encoded", "_is_received", "max_bytes", "record")

    def __init__(self, record: Record, encoded: bytes | None, *, is_received: bool = False) -> None:
        """``is_received`` says that another node has written the bytes, perhaps shorter than this one would."""
        self.record = record
        self._encoded = encoded
        self._is_received = is_received
        self.max_bytes = 0 if encoded is None else len(encoded)
        """At least the size of ``encoded``, and exactly that once it has been read."""

    @property
    def cached(self) -> bytes | None:
        """The bytes, if they exist already."""
        return self._encoded

    @property
    def encoded(self) -> bytes:
        """The whole record's bytes."""
        return self._encoded or self._encode()

    def _encode(self) -> bytes:
        self._encoded = encode_record(self.record)
        self.max_bytes = len(self._encoded)
        return self._encoded

    def followed_by(self, record: Record, edits_bytes: int) -> EncodedRecord:
        """Return the next version, which edits of this size lead to. Raises LocalProtocolError if it is too large."""
        following = EncodedRecord(record, None)
        # Twice, since an entry may have been sent without its optional fields, or may lengthen the header of its page.
        following.max_bytes = self.max_bytes + 2 * edits_bytes
        if self._encoded is not None:
            following.max_bytes += PAGING_BYTES
        if self._is_received or following.max_bytes > MAX_RECORD_BYTES:  # the estimate doesn't show that it fits
            following._encode()
        return following

    def apply(self, edits: Edits, edits_bytes: int) -> EncodedRecord:
        """Return the version that received edits lead to. Raises RemoteProtocolError if it is too large."""
        old = self.record
        record = replace(
            old,
            version=edits.version,
            types=edited(old.types, *edits.types),
            pinned=edited_set(old.pinned, *edits.pinned),
            subscriptions=edited(old.subscriptions, *edits.subscriptions),
            readable=_edited_dict(old.readable, *edits.readable),
        )
        try:
            return self.followed_by(record, edits_bytes)
        except LocalProtocolError as error:
            raise RemoteProtocolError(WireCode.TOO_LARGE, f"a record of over {MAX_RECORD_BYTES:,} bytes") from error


def _edited_dict(entries: Mapping[str, Any], removed: list[str], added: dict[str, Any]) -> Mapping[str, Any]:
    """Return what ``edited`` does, but without pages, which would slow down the lookup for each message."""
    if not removed and not added:
        return entries
    result = dict(entries)
    for key in removed:
        result.pop(key, None)
    result.update(added)
    return result
