"""Bounds, metrics and events of a forwarder (SPEC.md section 12)."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from zmqagents.errors import WireCode
from zmqagents.protocol.wire.ids import NodeId


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayLimits:
    """Bounds on the state that peers can create in a forwarder."""

    max_nodes: int = 4_096
    """Attached nodes; further ones are refused with FULL."""
    max_listened: int = 4_096
    """Gossip subscriptions of one node."""
    max_listened_in_all: int = 262_144
    """Gossip subscriptions of all nodes: some 40 MiB. Enough for 512 nodes that all listen to each other."""
    max_sends: int = 65_536
    """Messages waiting for ``take``; further ones that peers cause are dropped."""
    max_record_bytes: int = 0
    """The bytes of records retained for newcomers; further ones are not retained. With 0, no gossip is decoded."""


@dataclass(slots=True)
class RelayCounters:
    """Totals since the start."""

    envelopes: int = 0
    """Envelopes relayed."""
    gossip: int = 0
    """Gossip messages relayed, counted once per listener."""
    relayed_bytes: int = 0
    attached: int = 0
    """Successful ATTACHes by nodes that were not attached yet."""
    invalid_messages: int = 0
    """Messages that broke a rule."""
    refused: Counter[str] = field(default_factory=Counter)
    """Refused ATTACHes, by the name of the error code."""
    dropped: Counter[str] = field(default_factory=Counter)
    """Messages that were not relayed, by reason."""


class Attached(NamedTuple):
    """A node was attached."""

    node_id: NodeId


class Detached(NamedTuple):
    """A node is not attached any more."""

    node_id: NodeId
    reason: str


class Refused(NamedTuple):
    """A node was refused."""

    node_id: NodeId
    code: WireCode
    text: str


class RuleViolated(NamedTuple):
    """A peer broke a rule."""

    node_id: NodeId
    text: str


RelayEvent: TypeAlias = Attached | Detached | Refused | RuleViolated
