"""Outgoing calls that wait for a response, and incoming calls being served (SPEC.md section 8.2).

A pending call ends exactly once: the first of response, deadline, cancellation or loss of the peer removes it from the
table, and anything later finds nothing. It occupies its peer's window (section 5) until the response, even if its
caller has abandoned it, because its handler may still run. So neither the calls that a peer serves for us, nor the
frames queued for it here (CANCELs included), ever exceed the windows. A peer that far exceeds them here is at fault.

A handler may run for minutes, and a caller that waits for capacity waits for handlers. With separate windows, a small
call never waits for the handler of a large one, and a nested call never waits for handlers that may be waiting for it.
(Nested calls could still fill their own window with calls that wait for each other. It is so large that only a faulty
program gets there; the calls then fail as others do.) Rejected: one window per nesting depth, which can't deadlock, but
needs the depth on the wire and as many windows.
"""

from __future__ import annotations

import heapq
from enum import IntEnum
from typing import NamedTuple

from msgspec import Struct, field

from zmqagents.errors import RemoteProtocolError, WireCode
from zmqagents.protocol.link.windows import Load
from zmqagents.protocol.wire.ids import AgentKey, CallId, ChainId, NodeId


class Adoption(NamedTuple):
    """The token of an ADOPT call, which the core itself makes to migrate an agent."""

    key: AgentKey
    to: NodeId


"""Any object that the caller wants back with the outcome, such as a future."""


MAX_STALE_DEADLINES = 1_024
"""Deadlines of ended calls that may stay in the heap, in addition to one for each pending call."""


class Window(IntEnum):
    """The peer's window in which a call counts."""

    SMALL = 0
    MEDIUM = 1
    LARGE = 2
    NESTED = 3


SMALL, MEDIUM, LARGE, NESTED = Window  # for speed: attribute access on an enum is slow


def window_of(payload_bytes: int, chain: ChainId | None) -> Window:
    """Return the window for a call with such a payload; ``chain`` is set for nested calls."""
    if chain is not None:
        return NESTED
    if payload_bytes <= MAX_SMALL_BYTES:
        return SMALL
    return MEDIUM if payload_bytes <= MAX_MEDIUM_BYTES else LARGE


MAX_SMALL_BYTES = 64 << 10  # texts
MAX_MEDIUM_BYTES = 4 << 20  # long texts and pictures


class CallLimits(Struct, frozen=True, kw_only=True):
    """The call windows of SPEC.md section 5. A call being handled costs the host 5 KiB in addition to its message."""

    window_calls: int = 16_384
    window_bytes: int = 64 << 20
    nested: int = 4
    """The size of the window of nested calls, as a multiple of the others."""

    def by_window(self) -> tuple[tuple[int, int], ...]:
        """Return the largest number of calls and of bytes for each window."""
        own = self.window_calls, self.window_bytes
        return own, own, own, (self.nested * self.window_calls, self.nested * self.window_bytes)


class ReceivedParts(Struct):
    """The caller's flow-control counters for one streamed response."""

    granted_bytes: int
    """The last credit."""
    received_bytes: int = 0
    read_bytes: int = 0


class PartsOut(Struct):
    """The host's flow-control counters for one streamed response."""

    credit_bytes: int
    sent_bytes: int = 0


class Pending[TokenT](Struct):
    """One pending call."""

    peer: NodeId
    token: TokenT
    weight_bytes: int
    load: Load
    parts: ReceivedParts | None = None
    """The state of the streamed response, if the caller wants one."""


def _loads() -> tuple[Load, ...]:
    return tuple(Load() for _ in Window)


class _Unanswered(Struct):
    """The calls that one peer has yet to respond to."""

    loads: tuple[Load, ...] = field(default_factory=_loads)
    """The load of each window."""
    abandoned: dict[CallId, tuple[Load, int]] = field(default_factory=dict)
    """The abandoned calls, each with the load that counts it and its weight."""


class PendingCalls[TokenT]:
    """Calls that this node has made."""

    def __init__(self, limits: CallLimits | None = None) -> None:
        self._limits = (limits or CallLimits()).by_window()
        self.calls: dict[CallId, Pending[TokenT]] = {}
        """The pending calls, by id."""
        self._unanswered: dict[NodeId, _Unanswered] = {}
        self._deadlines: list[tuple[float, CallId]] = []
        self._last_id = 0
        self.late_responses = 0

    def __len__(self) -> int:
        return len(self.calls)

    def next_id(self) -> CallId:
        """Return a new call id."""
        self._last_id += 1
        return self._last_id

    def has_capacity(self, peer: NodeId, window: Window = SMALL) -> bool:
        """Return whether that window of the peer has capacity for one more call."""
        unanswered = self._unanswered.get(peer)
        return unanswered is None or unanswered.loads[window].fits(*self._limits[window])

    def unanswered(self, peer: NodeId) -> int:
        """Return the number of calls that the peer has yet to respond to, including abandoned ones."""
        unanswered = self._unanswered.get(peer)
        return 0 if unanswered is None else sum([load.count for load in unanswered.loads])

    def is_unanswered(self, call_id: CallId, peer: NodeId) -> bool:
        """Return whether the peer has yet to respond to that call, even if it is abandoned."""
        pending, unanswered = self.calls.get(call_id), self._unanswered.get(peer)
        return (pending is not None and pending.peer == peer) or (
            unanswered is not None and call_id in unanswered.abandoned
        )

    def begin(
        self,
        call_id: CallId,
        peer: NodeId,
        token: TokenT,
        deadline_s: float | None,
        weight_bytes: int = 0,
        window: Window = SMALL,
    ) -> None:
        """Register a call to ``peer``; it counts with ``weight_bytes`` in that window."""
        unanswered = self._unanswered.get(peer)
        if unanswered is None:
            unanswered = self._unanswered[peer] = _Unanswered()
        load = unanswered.loads[window]
        load.add(weight_bytes)
        self.calls[call_id] = Pending(peer, token, weight_bytes, load)
        if deadline_s is not None:
            if len(self._deadlines) >= 2 * len(self.calls) + MAX_STALE_DEADLINES:
                self._drop_ended()
            heapq.heappush(self._deadlines, (deadline_s, call_id))

    def _drop_ended(self) -> None:
        self._deadlines = [entry for entry in self._deadlines if entry[1] in self.calls]
        heapq.heapify(self._deadlines)

    def end(self, call_id: CallId, peer: NodeId) -> Pending[TokenT] | None:
        """Handle a response from ``peer``; None (counted as late) if the call has ended or was not for that peer."""
        pending = self.calls.get(call_id)
        unanswered = self._unanswered.get(peer)
        if unanswered is None or pending is None or pending.peer != peer:
            self.late_responses += 1
            abandoned = None if unanswered is None else unanswered.abandoned.pop(call_id, None)
            if abandoned is not None:
                load, weight_bytes = abandoned
                load.remove(weight_bytes)
            return None
        del self.calls[call_id]
        pending.load.remove(pending.weight_bytes)
        return pending

    def abandon(self, call_id: CallId) -> Pending[TokenT] | None:
        """Remove and return a call whose caller no longer waits; None if it has ended already."""
        pending = self.calls.pop(call_id, None)
        if pending is not None:
            self._unanswered[pending.peer].abandoned[call_id] = pending.load, pending.weight_bytes
        return pending

    def lose_peer(self, peer: NodeId) -> list[tuple[CallId, TokenT]]:
        """End all calls to ``peer``."""
        if self._unanswered.pop(peer, None) is None:
            return []
        lost = [(call_id, pending.token) for call_id, pending in self.calls.items() if pending.peer == peer]
        for call_id, _ in lost:
            del self.calls[call_id]
        return lost

    def abandon_all(self) -> list[TokenT]:
        """Abandon all pending calls; returns their tokens."""
        calls = list(self.calls)
        return [pending.token for pending in map(self.abandon, calls) if pending is not None]

    def expire(self, now_s: float) -> list[tuple[CallId, Pending[TokenT]]]:
        """Abandon the calls whose deadline has passed, and return them."""
        expired: list[tuple[CallId, Pending[TokenT]]] = []
        while self._deadlines and self._deadlines[0][0] <= now_s:
            _, call_id = heapq.heappop(self._deadlines)
            pending = self.abandon(call_id)
            if pending is not None:
                expired.append((call_id, pending))
        return expired

    def deadline_s(self) -> float | None:
        """Return the earliest deadline of a pending call, if any."""
        while self._deadlines and self._deadlines[0][1] not in self.calls:
            heapq.heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else None


class Serving[TokenT](Struct):
    """One call being served."""

    weight_bytes: int
    load: Load
    token: TokenT | None = None
    parts: PartsOut | None = None
    """The state of the streamed response, if the caller wants one."""


class ServedCalls[TokenT]:
    """Calls that this node serves for others."""

    def __init__(self, limits: CallLimits | None = None) -> None:
        self._limits = (limits or CallLimits()).by_window()
        self.calls: dict[tuple[NodeId, CallId], Serving[TokenT]] = {}
        """The calls that still need a response."""
        self._loads: dict[NodeId, tuple[Load, ...]] = {}

    def __len__(self) -> int:
        return len(self.calls)

    def arrived(self, peer: NodeId, call_id: CallId, weight_bytes: int, window: Window = SMALL) -> None:
        """Register an incoming call; it counts with ``weight_bytes`` in that window.

        RemoteProtocolError if the peer ignores its windows or reuses the id of a call being served.
        """
        loads = self._loads.get(peer)
        if loads is None:
            loads = self._loads[peer] = _loads()
        key = (peer, call_id)
        if key in self.calls:
            raise RemoteProtocolError(WireCode.BAD_FIELD, f"call {call_id} is being served already")
        load = loads[window]
        load.admit(weight_bytes, "calls", *self._limits[window])
        self.calls[key] = Serving(weight_bytes, load)

    def attach(self, peer: NodeId, call_id: CallId, token: TokenT) -> Serving[TokenT] | None:
        """Set the token that ``get`` returns for the call; None if it no longer needs a response."""
        serving = self.calls.get((peer, call_id))
        if serving is not None:
            serving.token = token
        return serving

    def end(self, peer: NodeId, call_id: CallId) -> bool:
        """Remove a call whose handler has ended; False if it no longer needs a response."""
        serving = self.calls.pop((peer, call_id), None)
        if serving is None:
            return False
        serving.load.remove(serving.weight_bytes)
        return True

    def get(self, peer: NodeId, call_id: CallId) -> TokenT | None:
        """Return the token of a call, for a CANCEL; None if there is none."""
        serving = self.calls.get((peer, call_id))
        return None if serving is None else serving.token

    def lose_peer(self, peer: NodeId) -> list[TokenT | None]:
        """Forget the calls of a peer that is gone, and return their tokens."""
        self._loads.pop(peer, None)
        lost = [key for key in self.calls if key[0] == peer]
        return [self.calls.pop(key).token for key in lost]
