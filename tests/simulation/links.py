"""A poor access link, as TCP experiences it: a long round trip, lost packets, and pauses."""

from __future__ import annotations

import random
from dataclasses import dataclass

HANDSHAKE_PACKETS = 8  # the four round trips of TCP, ZMTP's greeting and CURVE
MIN_RETRANSMIT_S = 0.2  # Linux waits this long beyond the round trip
SYN_RETRANSMIT_S = 1.0  # no backoff, since libzmq starts a new attempt after 2 s


@dataclass
class AccessLink:
    """The link of one place, or two such links in a row. All of it may change while connections are open."""

    round_trip_s: float = 0.0
    loss: float = 0.0
    """The fraction of packets, in each direction."""
    paused_until_s: float = 0.0
    """Until then it delivers nothing and loses nothing, like a radio that changes its cell."""

    def __add__(self, other: AccessLink) -> AccessLink:
        return AccessLink(
            round_trip_s=self.round_trip_s + other.round_trip_s,
            loss=1 - (1 - self.loss) * (1 - other.loss),
            paused_until_s=max(self.paused_until_s, other.paused_until_s),
        )

    def transit_s(self, now_s: float, draw: random.Random, *, is_syn: bool = False) -> float:
        """Return how long a packet takes that is sent now. TCP repeats a lost one, and doubles its wait each time."""
        takes_s = max(self.paused_until_s - now_s, 0.0) + self.round_trip_s / 2
        wait_s = self.round_trip_s + MIN_RETRANSMIT_S
        while self.loss and draw.random() < self.loss:
            takes_s += SYN_RETRANSMIT_S if is_syn else wait_s
            wait_s *= 2
        return takes_s
