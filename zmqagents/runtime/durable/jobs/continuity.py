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
    """What this process remembers from submitting jobs to one agent type.

    ``Continuity`` uses this to decide whether a home must reread the store to find those jobs.
    """

    placement: Hashable
    """A fingerprint of the agent type's hosts, taken when the latest job was stored.

    It is None if the hosts changed while that job was being submitted.
    """
    informed: set[NodeId] | None = None
    """The homes that have reread the store since the agent type's hosts last changed.

    These homes know about all jobs that this process submitted earlier. None means that no home needs to reread the
    store while the hosts still match ``placement``.
    """


class SubmissionMark(Struct, frozen=True, gc=False):
    """A snapshot of an agent's home and its type's hosts, taken before submitting a job.

    ``Continuity.accepted`` uses the snapshot to detect whether the hosts changed during the submission.
    """

    agent: AgentKey
    home: NodeId
    placement: Hashable
    earlier: _Accepted | None
    must_rescan: bool


class Continuity:
    """Preserves the order of this process's job submissions when an agent's home changes.

    A new home may not know about jobs that went to the previous home. This class detects when a submission must tell
    the new home to reread the jobs in the store.
    """

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self._by_type: dict[str, _Accepted] = {}

    def begin(self, agent: AgentKey, home: NodeId) -> SubmissionMark:
        """Return a snapshot of the agent type's hosts, before submitting a job to ``home``.

        The snapshot's ``must_rescan`` is True if ``home`` may not know about this process's earlier jobs. The home must
        then reread the store. Pass the snapshot to ``accepted`` once the job is stored.
        """
        placement = self._placement_of(agent)
        earlier = self._by_type.get(agent_type_of(agent))
        is_informed = earlier is None or (
            earlier.placement == placement and (earlier.informed is None or home in earlier.informed)
        )
        return SubmissionMark(agent, home, placement, earlier, not is_informed and self._view.home(agent) is not None)

    def accepted(self, mark: SubmissionMark) -> None:
        """Note in memory that a home has stored a submitted job.

        ``mark`` is what ``begin`` returned for that submission. Later calls of ``begin`` use the note to decide whether
        a home must reread the store.
        """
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
        """Return a fingerprint of where the agent can run.

        The fingerprint changes when the hosts of the agent's type change. It also changes when the agent gains or loses
        a home.
        """
        # The hosts alone don't suffice: an agent registered as an instance has a home although its type has no hosts.
        return self._view.hosts_digest(agent_type_of(agent)), self._view.home(agent) is None
