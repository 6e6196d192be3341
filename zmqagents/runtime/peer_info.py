"""What ``ZmqAgentRuntime.peers`` returns."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from zmqagents.protocol.node import Reachability
from zmqagents.protocol.wire.records import ANY_MESSAGE, WITHDRAWN, HostedType, Phase, Record, Release


@dataclass(frozen=True, slots=True)
class HostedAgents:
    """How a process hosts one agent type."""

    type: str
    policy: str
    weight: int
    store: str = ""
    """The identity of the store that persists its agents' states; "memory" if none does, empty if they have none."""
    state_version: int = 1
    """The version of the states that it saves, and the highest that it loads."""
    messages: tuple[str, ...] | None = None
    """The message classes that it handles, sorted; None if it has a catch-all handler, or doesn't announce them."""


@dataclass(frozen=True, slots=True)
class PeerInfo:
    """Another process of the cluster."""

    instance_id: str
    node_id: str
    """32 hexadecimal digits; a process gets a new one with each start."""
    endpoint: str
    """Where others connect to it: ``tcp://host:port``."""
    agent_types: tuple[str, ...]
    """The agent types it hosts, sorted."""
    source: str
    """How this process learned of it: ``"mdns"``, ``"seed"``, ``"gossip"`` from another process, ``"greeting"``
    from the process itself, or ``"forwarder"``."""
    connected: bool
    """Whether there is a connection for calls. If not, the first call opens one."""
    state: str
    """``"up"``; ``"busy"``: connected, but silent for three heartbeats; ``"suspected"``: other processes are being
    asked whether it is dead; ``"unreachable"``: others are connected to it, this process can't connect;
    ``"known"``: not connected."""
    path: str
    """How calls reach it: ``"direct"``, on a connection opened by this process; ``"accepted"``, on one opened by
    the other; ``"forwarded"``, through a forwarder; ``"none"``."""
    forwarder: str
    """The forwarder's endpoint if ``path`` is ``"forwarded"``; else empty."""
    endpoints: tuple[str, ...]
    """All endpoints it advertises, best first."""
    gossip_endpoints: tuple[str, ...]
    """Where it publishes its gossip."""
    hosted: tuple[HostedAgents, ...]
    """How it hosts each type, sorted by name."""
    pinned: tuple[str, ...]
    """``type/key`` of the agent instances registered with it, sorted."""
    reads: Mapping[str, tuple[str, ...]] = field(hash=False)
    """The message types it can read, with their content types, best first."""
    protocol: tuple[int, int]
    """The lowest and the highest protocol version it speaks."""
    load: int
    """How many calls it was serving when it last reported."""
    max_message_bytes: int
    """The largest message it accepts; 0 if unknown."""
    started_ms: int
    """When it was started, by its own clock: milliseconds since 1970; 0 if unknown."""
    guest: bool = False
    """Whether it is only an observer, such as the command line."""
    draining: bool = False
    """Whether it is stopping: it finishes its handlers and hands its agents over. ``hosted`` is what it has hosted."""
    withdrawn: tuple[str, ...] = ()
    """The agent types that it has left to other hosts because it has lost the state store, sorted."""


def _hosted_agents(agent_type: str, hosted: HostedType) -> HostedAgents:
    release = hosted.release or Release(frozenset({ANY_MESSAGE}))
    messages = None if ANY_MESSAGE in release.messages else tuple(sorted(release.messages))
    return HostedAgents(agent_type, hosted.policy, hosted.weight, hosted.store, release.state_version, messages)


def info_of(record: Record, reach: Reachability, source: str | None) -> PeerInfo:
    """The process of ``record``; ``source`` is the discovery that showed it, if one did."""
    return PeerInfo(
        instance_id=record.instance_id,
        node_id=record.node_id.hex(),
        endpoint=record.endpoints[0] if record.endpoints else "",
        agent_types=tuple(sorted({*record.types, *(key.partition("/")[0] for key in record.pinned)})),
        source=source or reach.met_by,
        connected=reach.load is not None,
        state=reach.standing,
        path=reach.path,
        forwarder=reach.forwarder,
        endpoints=record.endpoints,
        gossip_endpoints=record.gossip_endpoints,
        hosted=tuple(_hosted_agents(name, hosted) for name, hosted in sorted(record.types.items())),
        pinned=tuple(sorted(record.pinned)),
        reads=dict(record.readable),
        protocol=record.protocol,
        load=record.load if reach.load is None else reach.load,
        max_message_bytes=record.max_payload_bytes,
        started_ms=record.started_ms,
        guest=bool(record.guest),
        draining=record.phase is Phase.LEAVING,
        withdrawn=tuple(name for name in sorted(record.types) if WITHDRAWN + name in record.features),
    )
