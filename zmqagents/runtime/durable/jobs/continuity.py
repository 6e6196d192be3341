"""Keeps the jobs of one submitter in order when their home changes.

A home knows the jobs that it has stored, and those that were in the store when it last read the queue. It may lack one
that a former home has accepted a moment too late, or that the submitter has stored itself while it saw no host. Only
the submitter knows that its jobs have gone to different processes. So it asks each new home once to read the queue
again, before that starts its next job.
"""

from __future__ import annotations

from collections.abc import Hashable

from msgspec import Struct

from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.runtime.cluster.view import ClusterView

MAX_TYPES = 10_000  # then the one that was first used is forgotten; AgentChat's teams have a type each


class _Accepted(Struct, eq=False):
    """The submissions of one type."""

    placement: Hashable
    """Under which the latest was accepted; None if that had changed by then."""
    informed: set[NodeId] | None = None
    """The homes that have read the queue since; None while all were accepted under one placement."""


class SubmissionMark(Struct, frozen=True, gc=False):
    """One request to a home."""

    agent: AgentKey
    home: NodeId
    placement: Hashable
    earlier: _Accepted | None
    must_rescan: bool


class Continuity:
    """What one process remembers of its submissions."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._by_type: dict[str, _Accepted] = {}

    def begin(self, agent: AgentKey, home: NodeId) -> SubmissionMark:
        """A submission is about to be sent."""
        placement = self._placement_of(agent)
        earlier = self._by_type.get(agent_type_of(agent))
        is_informed = earlier is None or (
            earlier.placement == placement and (earlier.informed is None or home in earlier.informed)
        )
        return SubmissionMark(agent, home, placement, earlier, not is_informed and self._view.home(agent) is not None)

    def accepted(self, mark: SubmissionMark) -> None:
        """Its job is stored."""
        agent_type = agent_type_of(mark.agent)
        latest = self._by_type.get(agent_type)
        if mark.placement != self._placement_of(mark.agent):  # the new home may have read the queue before that
            self._by_type[agent_type] = _Accepted(None)
        elif latest is None:
            if len(self._by_type) >= MAX_TYPES:
                del self._by_type[next(iter(self._by_type))]
            self._by_type[agent_type] = _Accepted(mark.placement)
        else:
            if latest.placement != mark.placement:
                latest.placement = mark.placement
                latest.informed = set()
            # Unless a former home has accepted another job meanwhile, which that read may have missed.
            if mark.must_rescan and latest is mark.earlier and latest.informed is not None:
                latest.informed.add(mark.home)

    def _placement_of(self, agent: AgentKey) -> Hashable:
        """A registered instance is a home although its type has no hosts."""
        return self._view.hosts_digest(agent_type_of(agent)), self._view.home(agent) is None
