"""Which cluster runs a type's stored work while several are live on one store (SPEC.md section 8.4.5).

Stored work doesn't name a cluster, so that a cluster can be renamed. If two clusters host a type, the one that began
later *cedes* it: it neither runs, changes nor adds to that work. Heartbeats carry all that this takes, so it costs no
request of its own.

The times alone would let staging take over as soon as production had restarted. So the later cluster remembers to whom
it has ceded, says so in its heartbeats, and takes over only after a grace period. If the earlier one returns, also
after that, it gets its types back.

A cluster that starts while the other is down can't tell a restart from a renaming. It takes over at once, but counts as
the later one if it finds the other's last heartbeats.

*Rejected:* refusing the later cluster's start, which would rule out renaming without downtime, and clusters that share
a store on purpose.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple, TypeAlias

from msgspec import Struct, field

GRACE_MS = 15_000  # for the earlier cluster to restart, from when its absence is noticed
MEMORY_MS = 86_400_000  # for which an absent cluster remains the earlier one

Deferrals: TypeAlias = dict[str, dict[str, int]]
"""By agent type and by the cluster that it was ceded to: since when that is absent, or 0."""


class ClusterClaim(NamedTuple):
    """What one process says of its cluster."""

    cluster: str
    since_ms: dict[str, int]
    """By agent type: since when the cluster hosts it."""
    deferrals: Deferrals


class Seniority(Struct):
    """One cluster's standing among those on its store, without I/O or clock."""

    cluster: str
    since_ms: dict[str, int] = field(default_factory=dict)
    deferrals: Deferrals = field(default_factory=dict)
    ceded: dict[str, str] = field(default_factory=dict)
    """By agent type: the cluster to which its stored work is left. It includes the types that only others host."""

    def update(
        self,
        hosted: Collection[str],
        claims: Collection[ClusterClaim],
        now_ms: int,
        departed: Iterable[ClusterClaim] = (),
    ) -> None:
        """Decide anew, from the types that this cluster hosts and the claims of all other live processes.

        ``departed`` are the last claims of processes that have ended lately.
        """
        self.since_ms = {name: self.since_ms.get(name, now_ms) for name in hosted}
        for claim in claims:
            if claim.cluster == self.cluster:
                self._inherit(claim)
        rivals = self._of_rivals(claims)
        deferrals: Deferrals = {}
        ceded: dict[str, str] = {}
        for name, by_cluster in self.deferrals.items():
            for cluster, absent_ms in by_cluster.items():
                absent_since_ms = absent_ms or now_ms
                if (name, cluster) not in rivals and now_ms - absent_since_ms < MEMORY_MS:
                    deferrals.setdefault(name, {})[cluster] = absent_since_ms
                    if now_ms - absent_since_ms < GRACE_MS:
                        ceded[name] = cluster
        for (name, cluster), theirs in self._of_rivals(departed).items():
            if name in hosted and (name, cluster) not in rivals and self._is_later(name, theirs):
                deferrals.setdefault(name, {}).setdefault(cluster, now_ms - GRACE_MS)
        for (name, cluster), theirs in sorted(rivals.items()):
            if name not in hosted:
                ceded[name] = cluster
            elif self._is_later(name, theirs):
                deferrals.setdefault(name, {})[cluster] = 0
                ceded[name] = cluster
        self.deferrals = deferrals
        self.ceded = ceded

    def is_in_grace(self, agent_type: str) -> bool:
        """Whether the type is ceded to a cluster that has gone, and may be restarting."""
        return agent_type in self.ceded and self.deferrals.get(agent_type, {}).get(self.ceded[agent_type], 0) > 0

    def _of_rivals(self, claims: Iterable[ClusterClaim]) -> dict[tuple[str, str], list[ClusterClaim]]:
        """Those of other clusters, by agent type and cluster."""
        grouped: dict[tuple[str, str], list[ClusterClaim]] = {}
        for claim in claims:
            for name in claim.since_ms if claim.cluster != self.cluster else ():
                grouped.setdefault((name, claim.cluster), []).append(claim)
        return grouped

    def _inherit(self, sibling: ClusterClaim) -> None:
        """A cluster's standing outlasts each of its processes, so a rolling restart doesn't change it."""
        for name in self.since_ms.keys() & sibling.since_ms.keys():
            self.since_ms[name] = min(self.since_ms[name], sibling.since_ms[name])
        for name, by_cluster in sibling.deferrals.items():
            self.deferrals[name] = by_cluster | self.deferrals.get(name, {})

    def _is_later(self, agent_type: str, theirs: list[ClusterClaim]) -> bool:
        rival = theirs[0].cluster
        we_defer = rival in self.deferrals.get(agent_type, ())
        they_defer = any(self.cluster in claim.deferrals.get(agent_type, ()) for claim in theirs)
        if we_defer != they_defer:
            return we_defer
        their_since_ms = min(claim.since_ms[agent_type] for claim in theirs)
        return (their_since_ms, rival) < (self.since_ms[agent_type], self.cluster)
