"""Lets days pass, and checks what the store retains meanwhile.

An idle day of heartbeats would take minutes to simulate. So once all work has ended or waits for a later day, the
wall clocks of the store and of every machine jump ahead. Uptimes and timers don't, as when virtual machines are paused.
"""

from __future__ import annotations

import math

from tests.simulation.cluster.internals import Kind

DAY_S = 86_400
DEAD_LETTER_RETENTION_S = 30 * DAY_S
LAST_DAY = 33  # by which everything has expired
SETTLE_S = 7  # after a jump, for each host's next sweep
MARGIN_S = 3_600  # a retention counts from the handler's end, and an outage can delay the commit
OWNED_BY_JOBS = ("journal/", "position/", "pin/", "tally/")


class Calendar:
    def __init__(self, world):
        self._world = world
        self._kernel = world.kernel
        self._oracle = world.oracle
        self.day = 0
        self.awaited = {}
        """By story: the day that its user waits for."""
        self.retentions_s = {}
        """By job id: its ``retention_s``, unless that is the default."""
        self._jumped_s = -math.inf
        self._ended_s = {}
        """By key: when a message was first stored with its outcome."""
        self._oracle.on_message.append(self._message_written)

    @property
    def has_settled(self):
        return self._kernel.now_s >= self._jumped_s + SETTLE_S

    def advance(self):
        """Jump to the first day that a user waits for."""
        day = min(self.awaited.values())
        if day > self.day and self.has_settled:
            self.day, self._kernel.skipped_s = day, day * DAY_S
            self._jumped_s = self._oracle.progress_s = self._kernel.now_s
            self._kernel.note(f"DAY {day}")

    def overdue(self):
        """Return the records that should have been purged. Children and journals may stay until the last day."""
        if not self.day:
            return []
        is_last = self.day >= LAST_DAY
        ended = (one for one in self._oracle.messages.values() if one.has_outcome and (is_last or one.parent is None))
        expired = [one.label for one in ended if self._expiry_s(one) + MARGIN_S < self._kernel.wall_s]
        return expired + [key for prefix in OWNED_BY_JOBS if is_last for key in self._world.database.keys(prefix)]

    def _expiry_s(self, message):
        retention_s = DEAD_LETTER_RETENTION_S if message.dead else self.retentions_s.get(message.id, DAY_S)
        return self._ended_s.get(message.key, 0) + retention_s

    def _message_written(self, before, after):
        if after is None:
            if before is not None and _must_be_retained(before):
                has_expired = before.has_outcome and self._kernel.wall_s > self._expiry_s(before) - MARGIN_S
                self._oracle.check(has_expired, "record is purged early", f"{before.label} on day {self.day}")
        elif after.has_outcome and (before is None or not before.has_outcome):
            self._ended_s[after.key] = self._kernel.wall_s


def _must_be_retained(message):
    """The job that stores a stopped turn is the runtime's own, and has a shorter retention."""
    return message.dead or (message.kind is Kind.JOB and not message.id.startswith("keep the turn"))
