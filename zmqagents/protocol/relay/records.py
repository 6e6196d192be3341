"""The latest record of each attached node, for a forwarder that repeats them (SPEC.md section 12.3).

A node whose event loop is blocked can't tell a newcomer its subscriptions. But it has sent each version of its record
to its forwarders, as gossip. A record that is known to be outdated is forgotten, since it could revive a subscription.

Rejected: making the forwarder a member. It would be listed among the peers, and its end would be reported as a death.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import msgspec

from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.wire.codec import MAX_RECORD_BYTES, Delta, decode_gossip, encode_gossip, read
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import Record, apply_changes, author_of, is_changes

# Unlike ``decode_record``, it leaves pages of subscriptions to the receivers, or each change would cost all of them.
_outline = msgspec.msgpack.Decoder(Record)


class _Entry(NamedTuple):
    version: int
    encoded: bytes
    gossip: list[bytes]
    """A DELTA with the record, which all its receivers share."""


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
            self._size_bytes -= len(entry.encoded)

    def _update(self, sender: NodeId, update: bytes) -> None:
        def base_of(node_id: NodeId, version: int) -> bytes | None:
            entry = self._entries.get(sender)
            if node_id != sender or entry is None:  # nodes also pass on the changes of others
                return None
            if version > entry.version:  # a change was lost to a full queue
                self.forget(sender)
            return entry.encoded if version == entry.version else None

        encoded = apply_changes(update, base_of) if is_changes(update) else update
        if encoded is not None and author_of(encoded) == sender:
            self._keep(sender, encoded)

    def _keep(self, sender: NodeId, encoded: bytes) -> None:
        version = read(_outline, encoded, MAX_RECORD_BYTES).version
        known = self._entries.get(sender)
        if known is not None and version <= known.version:
            return
        self.forget(sender)
        if self._size_bytes + len(encoded) > self._max_bytes:
            raise RemoteProtocolError(WireCode.TOO_LARGE, f"all records would exceed {self._max_bytes:,} bytes")
        self._entries[sender] = _Entry(version, encoded, encode_gossip(Delta(sender, [encoded])))
        self._size_bytes += len(encoded)
