"""Reads from the members' records which store is the cluster's (SPEC.md section 8.4.5)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import (
    REACHES_STORE,
    REPAIRS_STORE,
    SPARE_STORE,
    STORES_EVENTS,
    YIELDED_STORE,
    Phase,
    Record,
)

_NAMING_A_STORE = (YIELDED_STORE, STORES_EVENTS, REACHES_STORE, REPAIRS_STORE)  # an outage removes only some of them


class StoreRank(NamedTuple):
    """How far behind others a member stands with its store. The store of the lowest is the cluster's."""

    is_spare: bool
    is_joining: bool
    has_yielded: bool
    """If this didn't count, the stores would change places whenever the oldest member is restarted."""
    started_ms: int
    node_id: NodeId
    store: str


def rank_of(record: Record) -> StoreRank | None:
    """Return a member's rank; None if it is a guest, or announces no store."""
    features = record.features
    store = next((name.partition(":")[2] for name in features if name.startswith(_NAMING_A_STORE)), None)
    if store is None or record.guest:
        return None
    return StoreRank(
        is_spare=SPARE_STORE in features,
        is_joining=record.phase is Phase.JOINING,
        has_yielded=YIELDED_STORE + store in features,
        started_ms=record.started_ms,
        node_id=record.node_id,
        store=store,
    )


def cluster_store(members: Iterable[Record]) -> str:
    """Return the identity of the cluster's store; empty if no member has one."""
    first = min(filter(None, map(rank_of, members)), default=None)
    return "" if first is None else first.store
