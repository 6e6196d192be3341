"""Orders the app versions that host one agent type at the same time (SPEC.md section 8.10).

An agent migrates for a message only to a *newer* host. The order is total, so that no mix of messages can send an agent
back and forth. Nothing but the hosts' announcements is available to derive it:

1. The higher state version is newer, since its states can't go back.
2. An app version that handles all the classes of another, and more, is newer. It stays so during a rollback, and when
   an old worker restarts in the middle of a deploy.
3. If each app version lacks a class of the other, as after a rename, the one that was deployed later is newer.

Comparing pairs by these rules could give a cycle among three app versions. So an app version counts as deployed no
earlier than any app version that it includes, and app versions are sorted by that time.

App versions don't change the homes: hashing over the newest hosts alone would give a single canary every new agent, and
migrate states that a rollback can't load. A deploy number would be one more setting to get wrong.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import ANY_MESSAGE, AppVersion, HostedType


def rank_hosts(hosts: Mapping[NodeId, HostedType], started_ms: Mapping[NodeId, int]) -> dict[NodeId, int]:
    """Return the rank of each host that announces an app version: higher for newer ones, and equal within one."""
    app_versions = {node_id: hosted.release for node_id, hosted in hosts.items() if hosted.release is not None}
    deployed_ms: dict[AppVersion, int] = {}
    for node_id, app_version in app_versions.items():
        deployed_ms[app_version] = min(deployed_ms.get(app_version, started_ms[node_id]), started_ms[node_id])

    def age(app_version: AppVersion) -> tuple[int, int, float, list[str]]:
        since_ms = max(at_ms for other, at_ms in deployed_ms.items() if _includes(app_version, other))
        size = math.inf if ANY_MESSAGE in app_version.messages else len(app_version.messages)
        return app_version.state_version, since_ms, size, sorted(app_version.messages)

    ages = {app_version: age(app_version) for app_version in deployed_ms}
    ordered = sorted(ages.values())
    return {node_id: ordered.index(ages[app_version]) for node_id, app_version in app_versions.items()}


def _includes(app_version: AppVersion, other: AppVersion) -> bool:
    return app_version.state_version == other.state_version and all(map(app_version.handles, other.messages))
