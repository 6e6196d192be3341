"""The cause that a handler's messages inherit from the message being handled (SPEC.md section 8.9)."""

from __future__ import annotations

from collections.abc import Iterable
from zlib import crc32

from zmqagents.protocol.wire.bounds import MAX_AUDIENCE, MAX_ORIGINS, MAX_PRECEDING, ORIGIN_BYTES
from zmqagents.protocol.wire.frames import Cause, Stamp
from zmqagents.protocol.wire.ids import AgentKey, NodeId

MAX_PUBLISHED = 4  # stamps of a handler's own events; limited separately, so that they never displace inherited ones
MAX_INHERITED = MAX_PRECEDING - MAX_PUBLISHED

DETACHED = Cause(b"", ())
"""The cause of work that no process waits for, such as a reminder. Its descendants are detached too."""


def origin_of(node_id: NodeId) -> bytes:
    """How a node appears in ``Cause.origins``."""
    return node_id[-ORIGIN_BYTES:]


def split_origins(origins: bytes) -> list[bytes]:
    """The entries of ``Cause.origins``."""
    return [origins[start : start + ORIGIN_BYTES] for start in range(0, len(origins), ORIGIN_BYTES)]


def fingerprint(key: AgentKey) -> bytes:
    """How an agent appears in a stamp."""
    return crc32(key.encode(errors="replace")).to_bytes(4, "big")


def audience_of(keys: Iterable[AgentKey]) -> bytes:
    """``Stamp.audience`` for these recipients."""
    return b"".join(map(fingerprint, sorted(keys)[:MAX_AUDIENCE]))


class Ancestry:
    """Computes ``cause`` for the messages of one handler."""

    __slots__ = ("_inherited", "_published", "cause")

    def __init__(self, origin: bytes, key: AgentKey, cause: Cause | None, stamp: Stamp | None) -> None:
        """The agent ``key``, on the node ``origin``, handles a message with this ``cause`` and ``stamp``."""
        origins, after = (origin, ()) if cause is None else (cause.origins, cause.after)
        if origins and origin not in origins:
            if len(origins) >= MAX_ORIGINS * ORIGIN_BYTES:  # the first is the most likely to wait
                origins = origins[:ORIGIN_BYTES] + origins[2 * ORIGIN_BYTES :]
            origins += origin
        if stamp is not None:
            after = _append(after, stamp)
        if after:
            own = fingerprint(key)  # events for this agent alone have arrived, so nothing can overtake them
            after = tuple([one for one in after if one.audience != own][-MAX_INHERITED:])
        self._inherited = after
        self._published: tuple[Stamp, ...] = ()
        self.cause = Cause(origins, after)

    def published(self, stamp: Stamp) -> None:
        """The handler has published an event, which its later messages must not overtake."""
        self._published = _append(self._published, stamp)[-MAX_PUBLISHED:]
        self.cause = Cause(self.cause.origins, self._inherited + self._published)


def _append(stamps: tuple[Stamp, ...], new: Stamp) -> tuple[Stamp, ...]:
    """Add a stamp, and drop those that the publisher's own order makes redundant."""
    others = [old for old in stamps if old.audience != new.audience or old.sender != new.sender or old.node != new.node]
    return (*others, new)
