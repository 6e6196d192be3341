"""The latest record of each attached node, for a forwarder that repeats them (SPEC.md section 12.3).

A node whose event loop is blocked can't tell a newcomer its subscriptions. But it has sent each version of its record
to its forwarders, as gossip. A record that is known to be outdated is forgotten, since it could revive a subscription.

Rejected: making the forwarder a member. It would be listed among the peers, and its end would be reported as a death.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import cached_property
from typing import Any

import msgspec

from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.wire.codec import MAX_RECORD_BYTES, Delta, decode_gossip, encode_gossip, read
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.record_edits import EncodedRecord, decode_edits, is_edits
from zmqagents.protocol.wire.records import Record, apply_changes, author_of, decode_record, is_changes

# Unlike ``decode_record``, it leaves pages of subscriptions to the receivers, or each change would cost all of them.
_outline = msgspec.msgpack.Decoder(Record)


class _Entry:
    """One node's record: its bytes as they have arrived, or the result of edits."""

    def __init__(self, sender: NodeId, version: int, content: bytes | EncodedRecord) -> None:
        self._sender = sender
        self.version = version
        self._content = content
        self.size_bytes = len(content) if isinstance(content, bytes) else content.max_bytes

    @property
    def encoded(self) -> bytes:
        return self._content if isinstance(self._content, bytes) else self._content.encoded

    def decoded(self) -> EncodedRecord:
        """Return the record, for edits. Raises RemoteProtocolError."""
        if isinstance(self._content, bytes):
            return EncodedRecord(decode_record(self._content), self._content, is_received=True)
        return self._content

    @cached_property
    def gossip(self) -> list[bytes]:
        """A DELTA with the record, which all its receivers share."""
        return encode_gossip(Delta(self._sender, [self.encoded]))


class RecordCache:
    """One record for each node, of at most ``max_bytes`` in all."""

    def __init__(self, *, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._entries: dict[NodeId, _Entry] = {}
        self._size_bytes = 0

    @property
    def nodes(self) -> Collection[NodeId]:
        """The nodes whose records are retained; a view."""
        return self._entries.keys()

    def gossip_of(self, node_id: NodeId) -> list[bytes]:
        """Return a DELTA of one of ``nodes``, with its whole record."""
        return self._entries[node_id].gossip

    def learn(self, sender: NodeId, parts: Sequence[Any]) -> None:
        """Keep what the sender's gossip says about its own record.

        Raises RemoteProtocolError, and forgets that record, if the gossip is invalid or the record doesn't fit.
        """
        try:
            gossip = decode_gossip([bytes(part) for part in parts])
            if isinstance(gossip, Delta):
                for update in gossip.records:
                    self._update(sender, update)
        except RemoteProtocolError:
            self.forget(sender)
            raise

    def forget(self, node_id: NodeId) -> None:
        """Remove the node's record, if there is one."""
        entry = self._entries.pop(node_id, None)
        if entry is not None:
            self._size_bytes -= entry.size_bytes

    def _update(self, sender: NodeId, update: bytes) -> None:
        if is_edits(update):
            edits = decode_edits(update)
            base = self._base(sender, edits.node_id, edits.version - 1)
            if base is not None:
                self._keep(sender, edits.version, base.decoded().apply(edits, len(update)))
            return

        def encoded_base(node_id: NodeId, version: int) -> bytes | None:
            base = self._base(sender, node_id, version)
            return None if base is None else base.encoded

        encoded = apply_changes(update, encoded_base) if is_changes(update) else update
        if encoded is not None and author_of(encoded) == sender:
            self._keep(sender, read(_outline, encoded, MAX_RECORD_BYTES).version, encoded)

    def _base(self, sender: NodeId, author: NodeId, version: int) -> _Entry | None:
        """Return the sender's record if changes or edits to this version apply to it. Forget it if it is older."""
        entry = self._entries.get(sender)
        if author != sender or entry is None:  # nodes also pass on the changes of others
            return None
        if version > entry.version:  # a change was lost to a full queue
            self.forget(sender)
        return entry if version == entry.version else None

    def _keep(self, sender: NodeId, version: int, content: bytes | EncodedRecord) -> None:
        known = self._entries.get(sender)
        if known is not None and version <= known.version:
            return
        self.forget(sender)
        entry = self._entries[sender] = _Entry(sender, version, content)
        self._size_bytes += entry.size_bytes
        if self._size_bytes > self._max_bytes:  # after edits, the sizes are only upper bounds
            for other in self._entries.values():
                other.size_bytes = len(other.encoded)
            self._size_bytes = sum(other.size_bytes for other in self._entries.values())
        if self._size_bytes > self._max_bytes:
            self.forget(sender)
            raise RemoteProtocolError(WireCode.TOO_LARGE, f"all records would exceed {self._max_bytes:,} bytes")
