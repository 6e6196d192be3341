"""What the faults of a run did, to whom and when. Waivers are granted from this record.

Its thresholds are the manual's, and are not imported: a product that gives up sooner must not move them.
"""

from __future__ import annotations

import math
from enum import Flag, auto
from typing import NamedTuple

from tests.simulation.cluster.oracle import Waiver

BEAT_S = 3  # the age that a healthy worker's heartbeat can have when a fault begins
LEASE_S = 10
WITHDRAWAL_S = 4  # between the first and the last of five checks
WRITE_S = 1  # for a healthy worker to store a step's result
RECOVERY_S = 5  # to reconnect after a fault
NOTICE_S = 10  # five seconds until a silent member is given up, and five until the next scan of the heartbeats


class Harm(Flag):
    KILLED = auto()
    STOPPED = auto()
    """The incident lasts for ``drain_timeout_s``."""
    STARTED = auto()
    FROZEN = auto()
    BLOCKED = auto()
    SPLIT = auto()
    NO_STORE = auto()
    """The store is down, hangs, is full, or takes seconds to respond."""
    SLOW_STORE = auto()
    POOR_LINK = auto()
    """It explains delays, but no loss."""

    SILENT = FROZEN | BLOCKED | NO_STORE
    DISCONNECTED = FROZEN | SPLIT
    ABSENT = KILLED | STOPPED | SILENT | SPLIT


class Incident(NamedTuple):
    harm: Harm
    victim: object
    """A machine, a process, or None for all."""
    from_s: float
    until_s: float


class StepRun(NamedTuple):
    """A call of a step's function that has returned."""

    process: object
    attempt_began_s: float
    ended_s: float


class Incidents:
    def __init__(self, kernel):
        self._kernel = kernel
        self._all = []

    def add(self, harm, victim=None, duration_s=0):
        now_s = self._kernel.now_s
        self._all.append(Incident(harm, victim, now_s, now_s + duration_s))

    def between(self, harms, from_s, until_s=math.inf, process=None):
        """Return the incidents that overlap an interval, counting the recovery from them; oldest first."""
        found = (one for one in self._all if one.harm in harms and from_s - RECOVERY_S <= one.until_s)
        found = (one for one in found if process is None or one.victim in (None, process, process.machine))
        return [one for one in found if one.from_s <= until_s]

    def why_step_repeats(self, run):
        """Return the waiver under which this run's result may have been lost, or None."""
        stored_s = self._delayed(run.ended_s, WRITE_S, run.process)
        if self.between(Harm.KILLED, 0, stored_s, run.process):
            return Waiver.CUT_OFF
        if any(one.until_s <= stored_s for one in self.between(Harm.STOPPED, 0, stored_s, run.process)):
            return Waiver.DRAIN_ENDED
        return self.why_job_moves(run.process, run.attempt_began_s, stored_s)

    def why_job_moves(self, process, from_s, until_s):
        """Return the waiver under which a live process may have lost a running job in this interval, or None."""
        for began_s, ended_s in self._spells(Harm.SILENT, process, from_s, until_s):
            if ended_s - began_s >= LEASE_S - BEAT_S:
                if self.between(Harm.FROZEN, began_s, ended_s, process):
                    return Waiver.TAKEN_FOR_LOST
                if self.between(Harm.DISCONNECTED, began_s, ended_s):
                    return Waiver.SILENT_IN_SPLIT
        for began_s, ended_s in self._spells(Harm.NO_STORE, process, from_s, until_s):
            # A store that is slow for all may respond to another worker first.
            is_unequal = self.between(Harm.SLOW_STORE, began_s, ended_s, process) or any(
                one.victim is not None for one in self.between(Harm.NO_STORE, began_s, ended_s, process)
            )
            if is_unequal and ended_s - began_s >= WITHDRAWAL_S:
                return Waiver.WITHDRAWN
        return None

    def may_withdraw(self, process):
        """Whether the process has lately been without the store for long enough to give it up."""
        now_s = self._kernel.now_s
        spells = self._spells(Harm.NO_STORE, process, now_s - NOTICE_S, now_s)
        return any(ended_s - began_s >= WITHDRAWAL_S for began_s, ended_s in spells)

    def may_hide_split(self, from_s, until_s):
        """Whether a split had just begun or ended in this interval, or a worker had just started during one."""
        edges_s = []
        for split in self.between(Harm.DISCONNECTED, 0):
            starts = self.between(Harm.STARTED, split.from_s, split.until_s)
            edges_s += [split.from_s, split.until_s, *(one.from_s for one in starts)]
        return any(edge_s <= until_s and from_s <= self._delayed(edge_s, NOTICE_S) for edge_s in edges_s)

    def _delayed(self, from_s, duration_s, process=None):
        """Return when an action that needs the store ends at the latest."""
        until_s = from_s + duration_s
        for one in self.between(Harm.SILENT | Harm.SLOW_STORE, from_s, process=process):
            if one.from_s <= until_s:
                until_s = max(until_s, one.until_s + RECOVERY_S)
        return until_s

    def _spells(self, harms, process, from_s, until_s):
        """Return the start and end of each series of incidents without a heartbeat between them, near an interval."""
        spells = []
        for one in self.between(harms, 0, until_s, process):
            if spells and one.from_s <= spells[-1][1] + BEAT_S:
                spells[-1][1] = max(spells[-1][1], one.until_s)
            else:
                spells.append([one.from_s, one.until_s])
        return [(began_s, ended_s) for began_s, ended_s in spells if from_s <= ended_s + RECOVERY_S]
