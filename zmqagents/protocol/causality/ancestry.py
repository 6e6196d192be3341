"""The cause that a handler's messages inherit from the message being handled (SPEC.md section 8.9)."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from zlib import crc32

from zmqagents.protocol.wire.bounds import MAX_AUDIENCE, MAX_ORIGINS, MAX_PRECEDING, ORIGIN_BYTES
from zmqagents.protocol.wire.frames import CausalPast, Stamp
from zmqagents.protocol.wire.ids import AgentKey, NodeId

MAX_PUBLISHED = 4  # stamps of a handler's own events; limited separately, so that they never displace inherited ones
MAX_INHERITED = MAX_PRECEDING - MAX_PUBLISHED

DETACHED = CausalPast(b"", ())
"""The cause of work that no process waits for, such as a reminder. Its descendants are detached too."""


def origin_of(node_id: NodeId) -> bytes:
    """Return a node's entry in ``CausalPast.origins``."""
    return node_id[-ORIGIN_BYTES:]


def split_origins(origins: bytes) -> list[bytes]:
    """Return the entries of ``CausalPast.origins``."""
    return [origins[start : start + ORIGIN_BYTES] for start in range(0, len(origins), ORIGIN_BYTES)]


@lru_cache(maxsize=4_096)
def fingerprint(key: AgentKey) -> bytes:
    """Return the hash that stands for an agent in a stamp."""
    return crc32(key.encode(errors="replace")).to_bytes(4, "big")


def audience_of(keys: Iterable[AgentKey]) -> bytes:
    """Return ``Stamp.audience`` for these recipients."""
    return b"".join(map(fingerprint, sorted(keys)[:MAX_AUDIENCE]))


class Ancestry:
    """Computes the causes of the messages of one handler."""

    __slots__ = ("_cause", "_inherited", "_latest")

    def __init__(self, origin: bytes, key: AgentKey, cause: CausalPast | None, stamp: Stamp | None) -> None:
        """Inherit the ``cause`` and ``stamp`` of a message that the agent ``key`` handles on the node ``origin``."""
        origins, after = (origin, ()) if cause is None else (cause.origins, cause.after)
        if origins and origin not in origins:
            if len(origins) >= MAX_ORIGINS * ORIGIN_BYTES:  # the first is the most likely to wait
                origins = origins[:ORIGIN_BYTES] + origins[2 * ORIGIN_BYTES :]
            origins += origin
        if stamp is not None:
            after = (*_not_implied(after, stamp), stamp)
        if after:
            own = fingerprint(key)  # events for this agent alone have arrived, so nothing can overtake them
            after = tuple([earlier for earlier in after if earlier.audience != own][-MAX_INHERITED:])
        self._inherited = after
        self._cause = CausalPast(origins, after)
        self._latest: Stamp | None = None
        """The stamp of the last event. It is not in ``_cause``, so that events to the same agents can share that."""

    def cause(self) -> CausalPast:
        """Return the cause of a call."""
        cause = self._cause
        return cause if self._latest is None else CausalPast(cause.origins, (*cause.after, self._latest))

    def publish(self, stamp: Stamp) -> CausalPast:
        """Record an event that the handler's later messages must not overtake, and return its cause."""
        latest = self._latest
        if latest is not None and (latest.audience != stamp.audience or latest.sender != stamp.sender):
            published = _not_implied(self.cause().after[len(self._inherited) :], stamp)
            self._cause = CausalPast(self._cause.origins, (*self._inherited, *published[1 - MAX_PUBLISHED :]))
        self._latest = stamp
        return self._cause


def _not_implied(stamps: tuple[Stamp, ...], new: Stamp) -> list[Stamp]:
    """Return the stamps, except those that precede ``new`` in the publisher's own order or have no audience."""
    return [
        old
        for old in stamps
        if old.audience and (old.audience != new.audience or old.sender != new.sender or old.node != new.node)
    ]
