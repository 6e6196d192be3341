"""What the member records say about hosts: which are draining or have withdrawn, and which run older code."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from msgspec import Struct

from zmqagents._text import abridged, without_uuids
from zmqagents.protocol.wire.ids import short
from zmqagents.runtime.api.monitoring import HostedAgents, PeerInfo

MAX_NAMES_CHARS = 120


class AppVersionLag(Struct):
    """What other hosts of an agent type can do, and one host can't."""

    type: str
    state_version: int
    newest_state_version: int
    missing_messages: list[str]

    def __str__(self) -> str:
        lags = []
        if self.state_version < self.newest_state_version:
            lags.append(f"state version {self.state_version} of {self.newest_state_version}")
        if self.missing_messages:
            lags.append(f"no handler for {abridged(', '.join(self.missing_messages), MAX_NAMES_CHARS)}")
        return f"{self.type} ({'; '.join(lags)})"


def app_version_lags(peers: Sequence[PeerInfo]) -> dict[str, list[AppVersionLag]]:
    """Return each process's lags by node id. The list is empty for a process that lacks nothing."""
    by_type: defaultdict[str, list[tuple[str, HostedAgents]]] = defaultdict(list)
    for peer in peers:
        for hosted in peer.hosted:
            by_type[hosted.type].append((peer.node_id, hosted))
    lags: dict[str, list[AppVersionLag]] = {peer.node_id: [] for peer in peers}
    for agent_type, hosts in sorted(by_type.items()):
        newest = max(hosted.state_version for _, hosted in hosts)
        messages = {name for _, hosted in hosts for name in hosted.messages or ()}
        for node_id, hosted in hosts:
            missing = [] if hosted.messages is None else sorted(messages.difference(hosted.messages))
            if missing or hosted.state_version < newest:
                lags[node_id].append(AppVersionLag(agent_type, hosted.state_version, newest, missing))
    return lags


def describe_lags(process: str, lags: Iterable[AppVersionLag]) -> str:
    """Return a sentence that says for which types a process runs older code."""
    return f"{process} lags behind other hosts of {', '.join(map(str, lags))}"


def status_of(peer: PeerInfo, state: str) -> str:
    """Return "draining" or "withdrawn" for such a process if its connection is healthy, or else ``state``."""
    if state not in ("up", "known"):
        return state
    return "draining" if peer.draining else "withdrawn" if peer.withdrawn else state


def served_types(peer: PeerInfo) -> set[str]:
    """Return the agent types for which a process accepts new agents, named as in its statistics."""
    return set() if peer.draining else set(map(without_uuids, set(peer.agent_types).difference(peer.withdrawn)))


def short_id_of(peer: PeerInfo) -> str:
    """Return the abbreviation of its node id that the logs use."""
    return short(bytes.fromhex(peer.node_id))
