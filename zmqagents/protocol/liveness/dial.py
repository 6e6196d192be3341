"""The state of one outgoing connection whose target may have several endpoints.

A target (a peer's data or gossip endpoints, or a seed) has one or more endpoints; one is dialled at a time, and a
refusal advances to the next. The target counts as refused when all have been refused since the last success, or when
one that had been connected is: its listener is gone, and the other addresses may be unroutable from here. From then on,
the endpoint changes only after several refusals, so that the socket's own reconnect backoff stays effective.

A silent endpoint is skipped too, since some addresses of a multi-homed host may be unroutable. So is one that leads to
another node: two hosts may have the same address on private networks. Neither is evidence about the target. The timeout
doubles after each round of all endpoints.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

TRY_S = 1.0  # per endpoint in the first round: a SYN, its retransmission, and a CURVE handshake on a slow network
TRY_AFTER_SILENCE_S = 0.1  # one redial: the endpoint has just been silent for seconds, and little time is left
MAX_DOUBLINGS = 2  # of that timeout: few, so that a peer is found soon after a partition heals
REFUSALS_EACH = 8  # some 5 s on one endpoint, with waits of 50 ms doubling to 1 s
TIMED_OUT_AFTER_S = 2.5  # of silence: a connection that is lost then has probably timed out, and was not reset

HANDSHAKE_ROUND_TRIPS = 4  # of TCP, ZMTP's greeting and CURVE
MAX_HANDSHAKE_S = 5.0  # a dial that takes longer has waited for something else than its link
UNPROVEN_HANDSHAKES = 1.5  # on top of TRY_S: enough to connect, while other endpoints wait
EXTRA_HANDSHAKES = 4
"""How many of its handshakes a link gets on top of each wait. A poor link loses some of their packets."""


def handshake_of(*, round_trip_s: float) -> float:
    """Return how long a handshake takes on a link with this round trip."""
    return min(HANDSHAKE_ROUND_TRIPS * round_trip_s, MAX_HANDSHAKE_S)


@dataclass(slots=True)
class Dial:
    """One target, dialled at one endpoint at a time."""

    endpoints: tuple[str, ...]
    since_s: float
    index: int = 0
    up: bool = False
    complete: bool = False
    """Whether the target has been connected before, at whichever endpoint."""
    proven: bool = False
    """Whether the endpoint being dialled has been connected before."""
    refusals: int = 0
    met: bool = False
    """Whether the target itself has been heard at the endpoint being dialled."""
    tried_s: float = field(init=False)
    """When dialling that endpoint started, or its connection was lost."""
    mistakes: int = 0
    """Endpoints at which other nodes were found since the target was last heard."""
    moves: int = 0
    """Endpoints left without a refusal since the target was last heard."""
    handshake_s: float | None = None
    """How long the first handshake at the last proven endpoint took, or will take; None if a refusal has delayed it."""
    has_timed_out: bool = False
    """Whether the last connection was lost after a long silence."""

    def __post_init__(self) -> None:
        self.tried_s = self.since_s

    @property
    def endpoint(self) -> str:
        """The current endpoint; "" if there is none."""
        return self.endpoints[self.index] if self.endpoints else ""

    @property
    def refused(self) -> bool:
        """Whether every endpoint, or the one that had been connected, has been refused since the last success.

        An endpoint where another node was found counts as refused until the target is met.
        """
        return self.refusals + self.mistakes >= max(len(self.endpoints), 1)

    def connected(self, now_s: float) -> None:
        """Estimate the first handshake by TCP's, which takes one round trip, and which no busy program can delay."""
        if self.handshake_s is None and not self.proven and not self.refusals:
            self.handshake_s = handshake_of(round_trip_s=now_s - self.tried_s)

    def succeeded(self, now_s: float) -> None:
        """Record a completed handshake. That of a reconnect can't be timed, since the outage precedes it."""
        if not self.proven and not self.refusals:
            self.handshake_s = min(now_s - self.tried_s, MAX_HANDSHAKE_S)
        self.up = self.complete = self.proven = True
        self.refusals = 0

    def lost(self, now_s: float, *, heard_s: float = math.inf) -> None:
        """Record that the connection was lost; its socket reconnects. ``heard_s`` is when the target was last heard."""
        if self.up:
            self.since_s = self.tried_s = now_s
            self.has_timed_out = now_s - heard_s >= TIMED_OUT_AFTER_S
        self.up = False

    def meets(self) -> None:
        """Record that the target itself was heard at the endpoint."""
        self.met = True
        self.moves = self.mistakes = 0

    def is_overdue(
        self, now_s: float, silent_after_s: float = math.inf, *, stretch: float = 1.0, handshake_s: float | None = None
    ) -> bool:
        """Return whether to try the next endpoint: this one is silent, or is up and the target was not heard there.

        ``handshake_s`` is a later estimate than this dial's own, if there is one.
        """
        if len(self.endpoints) < 2 or (self.up and self.met):
            return False
        wait_s = stretch * (silent_after_s if self.up else TRY_S)
        wait_s *= 1 << min(self.moves // len(self.endpoints), MAX_DOUBLINGS)
        if not self.up:
            if self.proven and self.has_timed_out:
                wait_s = stretch * TRY_AFTER_SILENCE_S
            handshakes = EXTRA_HANDSHAKES if self.proven else UNPROVEN_HANDSHAKES
            wait_s += handshakes * (handshake_s or self.handshake_s or 0.0)
        return now_s - self.tried_s >= wait_s

    def move(self, now_s: float) -> None:
        """Dial the next endpoint."""
        self.lost(now_s)
        self.index = (self.index + 1) % len(self.endpoints)
        self.proven = self.met = False
        self.tried_s = now_s
        self.moves += 1

    def mistaken(self, now_s: float) -> None:
        """Dial the next endpoint, because another node is at this one and the target never was."""
        self.mistakes += 1
        self.move(now_s)

    def record_refusal(self) -> bool:
        """Record a refused attempt. True if another endpoint is to be dialled now."""
        self.up = False
        self.refusals = max(self.refusals + 1, len(self.endpoints) if self.proven else 0)
        if len(self.endpoints) == 1 or (self.refused and self.refusals % REFUSALS_EACH):
            return False
        self.index = (self.index + 1) % len(self.endpoints)
        self.proven = self.met = False
        return True

    def restart(self, now_s: float) -> None:
        """Restart all timeouts: a connection that is down counts as lost now."""
        if not self.up:
            self.since_s = self.tried_s = now_s
        self.refusals = self.mistakes = 0
        self.has_timed_out = False
