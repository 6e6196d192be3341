"""Keeps one process's submitted jobs in order when their agent's home changes.

A home knows only the jobs that it stored itself or found when it last read the store. It can therefore miss a job that
the previous home stored after that read, or that the submitter stored directly while there was no host. Only the
submitter knows that its jobs went to different processes. Its first submission to each new home therefore tells that
home to reread the store before starting the job.
"""

from __future__ import annotations

from collections.abc import Hashable

from msgspec import Struct

from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.runtime.cluster.view import ClusterView

MAX_TYPES = 10_000  # then the one that was first used is forgotten; AgentChat's teams have a type each


class _Accepted(Struct, eq=False):
    """What this process remembers from submitting jobs to one agent type."""

    placement: Hashable
    """A fingerprint of the type's hosts at the latest submission; None if they changed during it."""
    informed: set[NodeId] | None = None
    """The homes that have reread the store since the hosts changed; None if none needs to."""


class SubmissionMark(Struct, frozen=True, gc=False):
    """A snapshot from before a submission, which shows whether the hosts changed during it."""

    agent: AgentKey
    home: NodeId
    placement: Hashable
    earlier: _Accepted | None
    must_rescan: bool


class Continuity:
    """Detects when a submission must tell a new home to reread the store."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._by_type: dict[str, _Accepted] = {}

    def begin(self, agent: AgentKey, home: NodeId) -> SubmissionMark:
        """Decide whether a submission to ``home`` needs a rescan. Pass the mark to ``accepted`` once it is stored."""
        placement = self._placement_of(agent)
        earlier = self._by_type.get(agent_type_of(agent))
        is_informed = earlier is None or (
            earlier.placement == placement and (earlier.informed is None or home in earlier.informed)
        )
        return SubmissionMark(agent, home, placement, earlier, not is_informed and self._view.home(agent) is not None)

    def accepted(self, mark: SubmissionMark) -> None:
        """Note that the marked submission is stored."""
        agent_type = agent_type_of(mark.agent)
        latest = self._by_type.get(agent_type)
        # The hosts changed during the request, so the new home may have read the queue before the job was stored.
        if mark.placement != self._placement_of(mark.agent):
            self._by_type[agent_type] = _Accepted(None)
        elif latest is None:
            if len(self._by_type) >= MAX_TYPES:
                del self._by_type[next(iter(self._by_type))]
            self._by_type[agent_type] = _Accepted(mark.placement)
        else:
            if latest.placement != mark.placement:
                latest.placement = mark.placement
                latest.informed = set()
            # The home is up to date, unless a former home has since accepted a job that the rescan may have missed.
            if mark.must_rescan and latest is mark.earlier and latest.informed is not None:
                latest.informed.add(mark.home)

    def _placement_of(self, agent: AgentKey) -> Hashable:
        """Return a fingerprint of the type's hosts, and of whether the agent has a home."""
        # The hosts alone don't suffice: an agent registered as an instance has a home although its type has no hosts.
        return self._view.hosts_digest(agent_type_of(agent)), self._view.home(agent) is None
