"""Membership invariants: no dead node returns, and every live node is known."""

from __future__ import annotations

from tests.simulation.application import Seen
from tests.simulation.invariants.base import BrokenInvariantError, Invariant, Run
from tests.simulation.process import Process, converged
from tests.simulation.quiet import QuietMember
from zmqagents.errors import WireCode
from zmqagents.protocol.members.membership import TOMBSTONE_LIFE_S, MemberEvent
from zmqagents.protocol.wire.ids import NodeId

KNOWN_WITHIN_S = 2.5  # some of it for delays, lost envelopes and helpers that are busy
RELAYED_KNOWN_WITHIN_S = 8.0  # nobody refuses a dial then; and forwarders that die at the same time cost 5 s
HELPERS = 2
ALONE_KNOWN_WITHIN_S = 4.0  # questions about the dead are answered late
MET_WITHIN_S = 1.0  # slow greetings, and some that were lost
NEWCOMER_KNOWS_WITHIN_S = 6.5  # that one whom it has never reached is dead
EXPECTED_STRAYS = {WireCode.WRONG_NODE, WireCode.ILLEGAL_NOW}
"""What a process that comes to a dead one's port, or back from the dead, has to expect."""


class NoResurrection(Invariant):
    """An incarnation that a node has declared dead rejoins there only with a version published since."""

    name = "no resurrection"

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._read: dict[NodeId, int] = {}
        self._buried: dict[tuple[NodeId, NodeId], tuple[int, float]] = {}
        """By observer and subject: the version at which the observer declared it dead, and when."""
        self._held: dict[tuple[NodeId, NodeId], int] = {}
        """The same: the version that the reader has."""

    def check(self) -> None:
        by_id = {process.node_id: process for process in self.run.lives}
        for process in self.run.everybody:
            begin = self._read.get(process.node_id, 0)
            for seen in process.seen[begin:]:
                self._read_change(process, by_id[seen.change.record.node_id], seen)
            self._read[process.node_id] = len(process.seen)

    def _read_change(self, reader: Process, subject: Process | QuietMember, seen: Seen) -> None:
        record = seen.change.record
        if record.version > subject.node.record.version:
            raise self.fail(f"{reader.name} holds v{record.version} of {subject.name}, which never published it")
        grave = (reader.node_id, subject.node_id)
        if seen.change.change is MemberEvent.DIED and self.run.kills_only and seen.at_s < subject.ended_s:
            raise BrokenInvariantError(
                "nobody alive is dead", f"{reader.name} took {subject.name} for dead, which lived"
            )
        if seen.change.change in (MemberEvent.LEFT, MemberEvent.DIED):
            if seen.tombstone_version is not None:
                self._buried[grave] = (seen.tombstone_version, seen.at_s)
            self._held.pop(grave, None)
            return
        held = self._held.get(grave, 0)
        if record.version <= held:
            raise BrokenInvariantError(
                "news is newer", f"{reader.name} had v{held} of {subject.name}, and takes v{record.version}"
            )
        self._held[grave] = record.version
        version, since_s = self._buried.get(grave, (0, 0.0))
        if record.version <= version and seen.at_s - since_s < TOMBSTONE_LIFE_S:
            raise self.fail(f"{reader.name} buried v{version} of {subject.name}, and takes v{record.version} for live")

    def check_end(self) -> None:
        self.check()


class DeathKnown(Invariant):
    """Without other faults, all live processes soon detect a killed one."""

    name = "death known"

    def check(self) -> None:
        if not self.run.kills_only:
            return
        now_s = self.run.network.now_s
        for dead in self.run.everybody:
            if dead.alive or now_s > dead.ended_s + 2 * NEWCOMER_KNOWS_WITHIN_S or self._has_busy_heir(dead):
                continue
            for process in self.run.alive:
                if process.lost(dead) or process.was_held_up(dead.ended_s):
                    continue
                within_s = self._within_s(process, dead)
                if now_s > max(dead.ended_s, process.started_s) + within_s:
                    raise self.fail(f"{process.name} takes {dead.name} for alive {within_s:g} s after its end")

    def _within_s(self, process: Process, dead: Process) -> float:
        """How long it may take the process; longer if the two hardly had the time to meet."""
        if self.run.forwarders:
            return RELAYED_KNOWN_WITHIN_S
        if self._is_alone(process, dead):
            return ALONE_KNOWN_WITHIN_S
        met_s = (seen.at_s for seen in process.seen if seen.change.record.node_id == dead.node_id)
        return KNOWN_WITHIN_S if next(met_s, dead.ended_s) < dead.ended_s - MET_WITHIN_S else NEWCOMER_KNOWS_WITHIN_S

    def _is_alone(self, process: Process, dead: Process) -> bool:
        """Whether most of those whom the process could ask have died, too, or are busy or new."""
        others = [one for one in self.run.everybody if one not in (process, dead) and one.started_s < dead.ended_s]
        near = [one for one in others if one.alive or abs(one.ended_s - dead.ended_s) < MET_WITHIN_S]
        return (
            any(not one.alive for one in near)
            and sum(one.alive and not one.was_held_up(dead.ended_s) for one in near) < HELPERS
        )

    def _has_busy_heir(self, dead: Process) -> bool:
        """Whether the process that has its port now takes connections for it, and could not say that it is another."""
        heirs = [one for one in self.run.everybody if one.place == dead.place and one.started_s >= dead.ended_s]
        return any(heir.was_held_up(dead.ended_s) for heir in heirs)


class Converged(Invariant):
    """At rest, every node has the current records of exactly the live nodes, and all agree on agent locations."""

    name = "convergence"

    def check_end(self) -> None:
        alive = self.run.alive
        everybody = [*alive, *(member for member in self.run.quiet_lives if member.alive)]
        if not converged(everybody):
            raise self.fail("; ".join(f"{one.name} knows {sorted(one.members)}" for one in alive))
        homes = {tuple(process.node.directory.home(agent) for agent in self.run.agents) for process in alive}
        if len(homes) != 1 or not set(*homes) <= {process.node_id for process in everybody}:
            raise self.fail("they seek an agent at different places")
        for process in alive:
            members = {record.node_id for record in process.node.membership.live()}
            if not {*process.node._state.peers, *process.node._dialling.gossip.nodes()} <= members:
                raise self.fail(f"{process.name} keeps something about who is no member")
            if not process.node.is_synchronised():
                raise self.fail(f"{process.name} waits for {process.node.unsynchronised()}")


class NothingIllegal(Invariant):
    """No process treats another's envelope as a protocol error, unless it comes from a dead one."""

    name = "nothing illegal"

    def check(self) -> None:
        for process in self.run.alive:
            for stray in process.strays:
                if stray.code not in EXPECTED_STRAYS:
                    raise self.fail(f"{process.name}: {stray}")
            if process.refusals:
                raise self.fail(f"{process.name}: {process.refusals[0]}")
