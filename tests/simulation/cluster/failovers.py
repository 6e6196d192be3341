"""What must hold after a lagging replica has taken over: the cluster restores all that the primary had.

It can't if a process ends before its lost writes are replayed, or is out of reach meanwhile. Then only the rules in
``DESPITE_LOST_WRITES`` remain. No work may hang even then, but an operator has to end what waits for lost input.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import chain

from autogen_core import AgentId

from tests.simulation.cluster.incidents import Harm
from tests.simulation.cluster.internals import Kind
from tests.simulation.cluster.oracle import TRANSIENT
from zmqagents.errors import JobError
from zmqagents.state.reads import INTERNAL

PATIENCE_S = 30  # without progress, until the operator steps in
HINDRANCES = Harm.SILENT | Harm.SPLIT | Harm.SLOW_STORE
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
        self._taken_over = None
        """What the replica had when it took over, for as long as the oracle is ahead of it."""
        self._times_s = []
        self.has_given_up = False
        """Whether users have stopped waiting for the effects of lost writes."""

    def took_place(self, losers):
        oracle = self._oracle
        self._taken_over = self._world.database.contents()
        self._times_s.append(self._world.kernel.now_s)
        self._unrepaired.update(dict.fromkeys(losers))
        # The replica may have a log from an earlier failover, which lacks the writes that this one has lost.
        self._posters = {key: process for key, process in self._posters.items() if process not in losers}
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
            self._unrepaired.pop(self._posters.get(key), None)
        if self._unrepaired:  # this write or replay has not waited for them
            self._oracle.has_lost_writes |= self._is_hindered()
        taken_over, self._taken_over = self._taken_over, None
        if logs:  # a replay, of writes that the oracle has checked
            self._oracle.reload(*self._world.database.contents())
            return
        if taken_over is not None:  # the store as it was before this write, which is new to the oracle
            self._oracle.reload(*taken_over)
        self._oracle.committed(process, transaction)

    def clear_up(self, idle_s):
        """Cancel the work that only a signal or a cancellation can end, if those may have been lost."""
        if not self._oracle.has_lost_writes or idle_s < (1 if self.has_given_up else PATIENCE_S):
            return
        self.has_given_up = True
        client = self._world.fleet.clients[0]
        for one in self._oracle.messages.values():
            needs_input = (
                one.repeats or one.id in self._world.endless or any(wait.kind == "signal" for wait in one.waits)
            )
            if one.is_pending and needs_input:
                client.process.spawn(_cancel(client.runtime, one))

    def _is_hindered(self):
        """Whether another fault has overlapped the repair. A failover's own outage doesn't count."""
        incidents = self._world.incidents.between(HINDRANCES, self._times_s[0])
        return any(one.from_s not in self._times_s for one in incidents)

    def _note_deaths(self):
        self._oracle.has_lost_writes |= not all(process.is_alive for process in self._unrepaired)

    def _check_restored(self, effects, jobs):
        oracle = self._oracle
        for agent, ids in effects.items():
            now = oracle.effects[agent]
            oracle.check(now[: len(ids)] == ids, "failover undoes an effect", f"{agent}: {ids}, then {now}")
        for job in jobs:
            now = oracle.messages.get(job.key, job)
            is_redone = job.id in oracle.redone and now.planned_ms > job.planned_ms
            cleans_up = job.is_cleaning_up or _has_late_cleanup(job, now)
            is_final = job.id not in oracle.resumable and not cleans_up and not is_redone
            oracle.check(now.version == job.version or not is_final, "failover revives a job", job.label)


def _has_late_cleanup(before, after):
    """Whether a job was cancelled before its first step was stored, and its attempt has queued the clean-up since."""
    stays_cancelled = before.status == after.status == "cancelled"
    return stays_cancelled and before.starts > 0 and not before.has_steps and after.has_steps


async def _cancel(runtime, message):
    agent = AgentId.from_str(message.agent)
    with suppress(JobError, *TRANSIENT):
        await (
            runtime.cancel_reminder(agent, message.id) if message.repeats else runtime.job(agent, message.id).cancel()
        )
