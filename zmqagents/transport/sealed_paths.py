"""The part of a shell that stands between a node and its sealed forwarders (SPEC.md section 12.7)."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from zmqagents._text import printable
from zmqagents.errors import RemoteProtocolError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.codec import decode_envelope
from zmqagents.protocol.wire.frames import Hello, Part
from zmqagents.protocol.wire.ids import PathId, short
from zmqagents.protocol.wire.records import decode_record
from zmqagents.transport.stamps import StaleSealError

if TYPE_CHECKING:  # it needs an extra
    from zmqagents.transport.sealing import Seals


class SealedPaths:
    """The paths of a node that lead to sealed forwarders."""

    def __init__(self, seals: Seals) -> None:
        self._seals = seals
        self.endpoints: dict[PathId, str] = {}
        """By path. A closed path stays, so that nothing that was queued for it or on it counts as unsealed."""

    def seal(self, messages: list[tuple[PathId, list[Part]]]) -> list[tuple[PathId, list[Part]]]:
        """Return the messages of ``Node.transmit``, sealed where their path needs that."""
        for index, (path, parts) in enumerate(messages):
            if isinstance(path, int) and path in self.endpoints:
                messages[index] = path, self._seals.seal(path, parts)
        return messages

    def receive(self, node: Node, path: PathId, parts: Sequence[Part], now_s: float) -> None:
        """Pass a member's message to the node if its seal holds. Any other is at most the forwarder's own.

        Raises RemoteProtocolError for a refused one. The node doesn't learn of it, since it would reset the link with
        the member that the message names.
        """
        if not self._seals.is_sealed(parts):
            node.receive_from_forwarder(path, parts, now_s)
            return
        try:
            opened = self._seals.open(parts)
        except StaleSealError as error:
            node.seal_was_stale(error.source, now_s)
            raise
        if opened is not None:
            node.receive(path, opened, now_s)


def sender_of(error: StaleSealError, node: Node) -> str:
    """Name the sender of a stale seal, so that a person can find its machine. A stranger's name is in its HELLO."""
    with suppress(RemoteProtocolError):  # it is gossip
        frame = decode_envelope(error.opened).frames[0]
        if isinstance(frame, Hello):
            instance_id = decode_record(bytes(frame.payload)).instance_id
            return printable(f"{instance_id} ({short(error.source)})")
    return node.label(error.source)
