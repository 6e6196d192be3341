"""What must hold after a lagging replica has taken over: the cluster restores all that the primary had.

It can't if a process ends before its lost writes are replayed, or is out of reach meanwhile. Then only the rules in
``DESPITE_LOST_WRITES`` remain.
"""

from __future__ import annotations

from itertools import chain

from tests.simulation.cluster.internals import Kind
from tests.simulation.cluster.plan import CRASHES, PARTITIONS, PERMANENT
from zmqagents.state.reads import INTERNAL

HINDRANCES = (*CRASHES, *PERMANENT, *PARTITIONS, "block", "store_lost", "store_hangs", "store_slow", "store_full")
"""The faults that can keep a live process from taking part in a repair."""
_LOGS = f"{INTERNAL}lost/"


class Failovers:
    """Stands between the store and the oracle, which has seen the lost writes already."""

    def __init__(self, world):
        self._world = world
        self._oracle = world.oracle
        self._unrepaired = {}
        """The processes whose lost writes have yet to be replayed, as its keys."""
        self._posters = {}
        """By the key of a posted log: its process."""
        self._is_oracle_ahead = False

    def took_place(self, losers):
        oracle = self._oracle
        self._is_oracle_ahead = True
        self._unrepaired.update(dict.fromkeys(losers))
        for process in losers:
            process.on_death.append(self._note_deaths)
        self._note_deaths()
        # Nobody knows of a write whose response was lost with the primary.
        unconfirmed = chain.from_iterable(self._world.database.unconfirmed.values())
        doubtful = {one.key for writes, changes in unconfirmed for one in (*writes, *changes)}
        effects = {agent: list(ids) for agent, ids in oracle.effects.items() if agent not in doubtful}
        ended = (one for key, one in oracle.messages.items() if one.has_outcome and key not in doubtful)
        jobs = [one for one in ended if one.kind is Kind.JOB]
        oracle.at_end(lambda: self._check_restored(effects, jobs))

    def committed(self, process, transaction):
        logs = {write.key: write.record for write in transaction.writes if write.key.startswith(_LOGS)}
        if any(logs.values()):
            self._posters.update(dict.fromkeys(logs, process))
            return
        for key in logs:
            self._unrepaired.pop(self._posters[key], None)
        if self._unrepaired:  # this write or replay has not waited for them
            self._oracle.has_lost_writes |= any(fault.kind in HINDRANCES for fault in self._world.plan.faults)
        if logs or self._is_oracle_ahead:
            self._is_oracle_ahead = False
            self._oracle.reload(*self._world.database.contents())
        else:
            self._oracle.committed(process, transaction)

    def _note_deaths(self):
        self._oracle.has_lost_writes |= not all(process.is_alive for process in self._unrepaired)

    def _check_restored(self, effects, jobs):
        oracle = self._oracle
        for agent, ids in effects.items():
            now = oracle.effects[agent]
            oracle.check(now[: len(ids)] == ids, "failover undoes an effect", f"{agent}: {ids}, then {now}")
        for job in jobs:
            now = oracle.messages.get(job.key, job)
            is_final = job.id not in oracle.resumable and not job.is_cleaning_up
            oracle.check(now.version == job.version or not is_final, "failover revives a job", job.label)
