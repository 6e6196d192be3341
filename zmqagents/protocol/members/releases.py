"""Orders the releases of an application that host one agent type at the same time (SPEC.md section 8.10).

An agent migrates for a message only to a *newer* host. The order is total, so that no mix of messages can send an agent
back and forth. Nothing but the hosts' announcements is available to derive it:

1. The higher state version is newer, since its states can't go back.
2. A release that handles all the classes of another, and more, is newer. It stays so during a rollback, and when an old
   worker restarts in the middle of a deploy.
3. If each release lacks a class of the other, as after a rename, the one that was deployed later is newer.

Comparing pairs by these rules could give a cycle among three releases. So a release counts as deployed no earlier than
any release that it includes, and releases are sorted by that time.

Releases don't change the homes: hashing over the newest hosts alone would give a single canary every new agent, and
migrate states that a rollback can't load. A deploy number would be one more setting to get wrong.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import ANY_MESSAGE, HostedType, Release


def rank_hosts(hosts: Mapping[NodeId, HostedType], started_ms: Mapping[NodeId, int]) -> dict[NodeId, int]:
    """Return the rank of each host that announces a release: higher for newer releases, and equal within one."""
    releases = {node_id: hosted.release for node_id, hosted in hosts.items() if hosted.release is not None}
    deployed_ms: dict[Release, int] = {}
    for node_id, release in releases.items():
        deployed_ms[release] = min(deployed_ms.get(release, started_ms[node_id]), started_ms[node_id])

    def age(release: Release) -> tuple[int, int, float, list[str]]:
        since_ms = max(at_ms for other, at_ms in deployed_ms.items() if _includes(release, other))
        size = math.inf if ANY_MESSAGE in release.messages else len(release.messages)
        return release.state_version, since_ms, size, sorted(release.messages)

    ages = {release: age(release) for release in deployed_ms}
    ordered = sorted(ages.values())
    return {node_id: ordered.index(ages[release]) for node_id, release in releases.items()}


def _includes(release: Release, other: Release) -> bool:
    return release.state_version == other.state_version and all(map(release.handles, other.messages))
