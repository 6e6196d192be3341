"""The accounting of a type's ``per_cluster`` slots while it has more hosts than slots (SPEC.md section 8.2).

No host then has a slot of its own. Each reports its ``Usage`` to the oldest, the *lessor*, and starts only what that
grants. A grant is for single starts, so hosts take turns, and an idle one holds nothing.

The lessor applies the rules of one process (``pool.py``) to the sums. A new message needs a slot that nobody holds. A
call from a handler of the same type, or a handler whose call has returned, may borrow the slot of a handler that waits.

Reports carry totals, so they can be lost or repeated. A grant counts as used until its host's next report.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from zmqagents.protocol.wire.ids import NodeId

RENEW_S = 1.0  # a request is answered by then, and repeated while its host has or wants a slot
TURN_S = RENEW_S + 1.0  # a host that is silent for longer is passed over
TAKEOVER_S = 3.0  # that a new lessor waits for a host's first report
SILENCE_S = 60.0  # until a live host's report lapses. It is long, since a handler may block its event loop

_Count = Annotated[int, Meta(ge=0)]


class Usage(Struct, frozen=True, array_like=True):
    """What a host has of a type's slots, and what it could use."""

    limit: _Count
    """Its ``per_cluster``. During a deploy, the lessor's may differ."""
    holders: _Count = 0
    active: _Count = 0
    """The holders that don't await a call."""
    waiting: _Count = 0
    borrowing: _Count = 0


class Grant(Struct, frozen=True, array_like=True):
    """How many of a host's waiting messages may start, and how many of its borrowers."""

    starts: _Count = 0
    loans: _Count = 0


class Ledger:
    """A lessor's view of one type. ``hosts`` may be running handlers that it hasn't granted."""

    def __init__(self, hosts: Iterable[NodeId], now_s: float) -> None:
        self._unheard = set(hosts)
        self._patient_until_s = now_s + TAKEOVER_S
        self._usages: dict[NodeId, Usage] = {}
        self._reported_s: dict[NodeId, float] = {}
        self._queue: dict[NodeId, None] = {}
        """The hosts that want a slot, the next to get one first."""

    @property
    def lowest_limit(self) -> int:
        """The lowest ``per_cluster`` that a host has reported."""
        return min((usage.limit for usage in self._usages.values()), default=0)

    def report(self, host: NodeId, usage: Usage, now_s: float) -> None:
        """Replace what is known of a host. It keeps its place in the queue for as long as it wants a slot."""
        self._unheard.discard(host)
        self._usages[host] = usage
        self._reported_s[host] = now_s
        if usage.waiting or usage.borrowing:
            self._queue.setdefault(host)
        else:
            self._queue.pop(host, None)

    def expire(self, is_lost: Callable[[NodeId], bool], now_s: float) -> None:
        """Take back the slots of the hosts that are lost or silent."""
        self._unheard = {host for host in self._unheard if now_s < self._patient_until_s and not is_lost(host)}
        for host, reported_s in list(self._reported_s.items()):
            if is_lost(host) or now_s - reported_s > SILENCE_S:
                del self._usages[host], self._reported_s[host]
                self._queue.pop(host, None)

    def grant(self, listening: Collection[NodeId], now_s: float) -> dict[NodeId, Grant]:
        """Give the free slots to the hosts that await a response, one to each in rotation."""
        grants: dict[NodeId, Grant] = {}
        while not self._unheard and (turn := self._next_turn(now_s)):
            host, is_loan = turn
            if host not in listening:  # it is between two requests, and would lose its turn each time if they are short
                break
            self._serve(host, is_loan=is_loan)
            earlier = grants.get(host, Grant())
            grants[host] = Grant(starts=earlier.starts + (not is_loan), loans=earlier.loans + is_loan)
        return grants

    def _next_turn(self, now_s: float) -> tuple[NodeId, bool] | None:
        """Return the host that gets the next slot, and whether it borrows that. None if no slot is free or wanted."""
        queue = [(host, self._usages[host]) for host in self._queue if now_s - self._reported_s[host] < TURN_S]
        # Work that has begun comes first, since its end frees slots.
        active = sum(usage.active for usage in self._usages.values())
        for host, usage in queue:
            if usage.borrowing and active < usage.limit:
                return host, True
        holders = sum(usage.holders for usage in self._usages.values())
        for host, usage in queue:
            if usage.waiting and holders < usage.limit:
                return host, False
        return None

    def _serve(self, host: NodeId, *, is_loan: bool) -> None:
        """Count one more handler at the host, and send the host to the end of the queue."""
        usage = self._usages[host]
        usage = self._usages[host] = replace(
            usage,
            holders=usage.holders + 1,
            active=usage.active + 1,
            waiting=usage.waiting - (not is_loan),
            borrowing=usage.borrowing - is_loan,
        )
        del self._queue[host]
        if usage.waiting or usage.borrowing:
            self._queue[host] = None
