"""Decides at its start whether a runtime may use its store, and claims the store for the first named cluster.

A claim settles that. Without one, the store's records of starts and its heartbeats show which clusters use it:

==========================================  ============================================================
The unclaimed store has                     A cluster that starts
==========================================  ============================================================
No other cluster                            Claims it, unless it is unnamed, or only visits the store
The unnamed cluster, which has stopped      Claims it: that is how a project gets its name
Any other cluster                           Is refused, even if it has used it too: either may be production
Been released by an operator                Starts, and claims it unless another cluster is running
==========================================  ============================================================

Commands, tests and ``zmqagents dev`` only *visit* a store. They are refused like others, but leave no record that could
keep another cluster out.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from zmqagents.config import RuntimeConfig
from zmqagents.errors import ConfigError, StoreError
from zmqagents.folder import UNNAMED
from zmqagents.runtime.durable.hosts.heartbeats import heartbeats_in, read_heartbeat_records
from zmqagents.runtime.durable.hosts.ownership import (
    CLAIM_KEY,
    RELEASE_KEY,
    claim_if_unclaimed,
    owner_in,
    refusal,
)
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import StoredRecord
from zmqagents.state.upgrades import CLUSTER_RETENTION_MS, is_test_cluster


async def admit(store: GroupCommit, config: RuntimeConfig) -> None:
    """Raise ConfigError if the store is another cluster's, and claim it if it is nobody's.

    Call this before a runtime's first write. Also raises StoreError.
    """
    if config.guest:
        store.is_visit = True
    owner = owner_in(await store.get_records([CLAIM_KEY]))
    if owner is None:
        owner = await _admit_to_unclaimed(store, config)
    if owner not in (None, config.cluster):
        raise _refused(store, f"claimed by cluster {owner!r}", config)


async def _admit_to_unclaimed(store: GroupCommit, config: RuntimeConfig) -> str | None:
    """Return the store's owner, which may be this cluster by then, or None if it stays unclaimed."""
    cluster = config.cluster
    # A process claims before it records its start. So in this order, its start is never seen without its claim.
    starts_ms = await store.starts_ms()
    records = await read_heartbeat_records(store)
    if (owner := owner_in(records)) is not None:
        return owner

    now_ms = store.now_ms()
    running = {heartbeat.cluster for record, heartbeat in heartbeats_in(records) if record.due_ms >= now_ms}
    is_released = any(record.key == RELEASE_KEY for record in records)
    users = set() if is_released else _recent_users(store, starts_ms, records)
    if rivals := [name for name in users - {cluster} if _keeps_out(name, store, is_running=name in running)]:
        raise _refused(store, f"used by {_listed(rivals)}", config)

    if store.is_visit or cluster == UNNAMED or running - {cluster}:
        return None
    with suppress(StoreError):  # a full store must not prevent a start, and the start reports any other failure
        await claim_if_unclaimed(store, cluster)
    return owner_in(await store.get_records([CLAIM_KEY]))  # another cluster may have been first


def _recent_users(store: GroupCommit, starts_ms: dict[str, int], records: list[StoredRecord]) -> set[str]:
    """Return the clusters that have used the store within ``CLUSTER_RETENTION_MS`` of its latest use."""
    used_ms = dict(starts_ms)
    for _, heartbeat in heartbeats_in(records):
        # A custom store has no records of starts. In any other, a heartbeat without one may have been imported.
        is_user = heartbeat.cluster in starts_ms or store.engine is None
        if is_user and not heartbeat.is_visit:
            used_ms[heartbeat.cluster] = max(heartbeat.written_ms, used_ms.get(heartbeat.cluster, 0))
    since_ms = max(used_ms.values(), default=0) - CLUSTER_RETENTION_MS
    return {name for name, at_ms in used_ms.items() if at_ms > since_ms}


def _keeps_out(user: str, store: GroupCommit, *, is_running: bool) -> bool:
    """Return whether a cluster that has used the store keeps this process out of it."""
    if is_test_cluster(user):  # parallel tests may share a store
        return is_running and not store.is_visit
    return is_running or user != UNNAMED


def _refused(store: GroupCommit, reason: str, config: RuntimeConfig) -> ConfigError:
    return ConfigError(refusal(store, reason, config.cluster, is_test=store.is_visit and not config.guest))


def _listed(clusters: Collection[str]) -> str:
    names = ["the unnamed cluster" if name == UNNAMED else f"cluster {name!r}" for name in sorted(clusters)]
    return " and ".join(names[:5])
