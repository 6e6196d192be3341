"""Keeps one process's submitted jobs in order when their agent's home changes.

A home knows only the jobs that it stored itself or found when it last read the store. It can therefore miss a job that
the previous home stored after that read, or that the submitter stored directly while there was no host. Only the
submitter knows that its jobs went to different processes. Its first submission to each new home therefore tells that
home to reread the store before starting the job. If hosts have only joined, the others have gained no agents, and
need not read.
"""

from __future__ import annotations

from msgspec import Struct

from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.protocol.wire.records import HostedType
from zmqagents.runtime.cluster.view import ClusterView

MAX_TYPES = 10_000  # then the one that was first used is forgotten; AgentChat's teams have a type each


class _Placement(Struct, frozen=True):
    """The hosts of an agent's type at one time."""

    digest: bytes
    has_home: bool
    """An agent that is registered as an instance has a home although its type has no hosts."""
    hosts: dict[NodeId, HostedType]

    def unchanged_homes(self, later: _Placement) -> set[NodeId]:
        """Return the hosts that can't have become the home of any agent by the ``later`` placement."""
        if self.hosts.items() <= later.hosts.items():
            return set(self.hosts)
        return set()


class _Accepted(Struct, eq=False):
    """What this process remembers from submitting jobs to one agent type."""

    placement: _Placement
    """The placement at the end of the latest submission."""
    informed: set[NodeId] | None = None
    """The homes that know all the jobs that this process has submitted to their agents; None if all do."""

    def informed_at(self, later: _Placement) -> set[NodeId] | None:
        """Return the homes that are still ``informed`` under another placement."""
        if later is self.placement:
            return self.informed
        return _common(self.placement.unchanged_homes(later), self.informed)


class SubmissionMark(Struct, frozen=True, gc=False):
    """A snapshot from before a submission, which shows whether the hosts changed during it."""

    agent: AgentKey
    home: NodeId
    placement: _Placement
    earlier: _Accepted | None
    must_rescan: bool


class Continuity:
    """Detects when a submission must tell a new home to reread the store."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._by_type: dict[str, _Accepted] = {}

    def begin(self, agent: AgentKey, home: NodeId) -> SubmissionMark:
        """Decide whether a submission to ``home`` needs a rescan. Pass the mark to ``accepted`` once it is stored."""
        earlier = self._by_type.get(agent_type_of(agent))
        placement = self._placement_of(agent, earlier)
        informed = None if earlier is None else earlier.informed_at(placement)
        must_rescan = informed is not None and home not in informed and placement.has_home
        return SubmissionMark(agent, home, placement, earlier, must_rescan)

    def accepted(self, mark: SubmissionMark) -> None:
        """Note that the marked submission is stored."""
        agent_type = agent_type_of(mark.agent)
        latest = self._by_type.get(agent_type)
        placement = self._placement_of(mark.agent, latest)
        if latest is None:
            if len(self._by_type) >= MAX_TYPES:
                del self._by_type[next(iter(self._by_type))]
            latest = self._by_type[agent_type] = _Accepted(placement)
        latest.informed = latest.informed_at(placement)
        latest.placement = placement
        # The hosts changed during the request, so the new home may have read the queue before the job was stored.
        if mark.placement != placement:
            informed = _common(mark.placement.unchanged_homes(placement), latest.informed)
            self._by_type[agent_type] = _Accepted(placement, informed)
        # The home is up to date, unless a former home has since accepted a job that the rescan may have missed.
        elif mark.must_rescan and latest is mark.earlier and latest.informed is not None:
            latest.informed.add(mark.home)

    def _placement_of(self, agent: AgentKey, known: _Accepted | None) -> _Placement:
        """Return the agent's current placement: the object in ``known``, if that is still true."""
        agent_type = agent_type_of(agent)
        digest = self._view.hosts_digest(agent_type)
        has_home = self._view.home(agent) is not None
        if known is not None and known.placement.digest == digest and known.placement.has_home == has_home:
            return known.placement
        return _Placement(digest, has_home, dict(self._view.hosts(agent_type)))


def _common(homes: set[NodeId], informed: set[NodeId] | None) -> set[NodeId]:
    return homes if informed is None else homes & informed
