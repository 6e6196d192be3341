"""The soak's short lifetimes and small caches, so that a run reaches its steady state within seconds."""

from __future__ import annotations

from dataclasses import replace
from importlib import import_module

RETENTION_S = 2  # of jobs, outcomes and receipts
EXPIRE_S = 4  # of agents
CONVERSATIONS = "agentchat", "pydantic", "langgraph"
FAILING_TEXT = "fail"
USER_HEADER = "x-user"

_CONSTANTS = {
    # First, since the stores copy it when they are imported.
    "state.store.OUTCOMES_KEPT_S": RETENTION_S,
    "state.sqlite.OUTCOMES_KEPT_S": RETENTION_S,
    "state.group_commit.PURGE_S": 1.0,
    "state.journal.MAX_BYTES": 256 << 10,
    "protocol.agents.census.MAX_GONE": 16,
    "protocol.agents.locations.MAX_KNOWN": 20,
    "protocol.causality.order.MAX_MARKS": 64,
    "protocol.members.directory.MAX_CACHED_HOMES": 20,
    "protocol.members.membership.MAX_TOMBSTONES": 16,
    "runtime.cluster.membership.MAX_SOURCES": 16,
    "runtime.events.recipients.MAX_CACHED": 20,
    "runtime.identities.MAX_CACHED": 20,
    "runtime.activations.eviction.MAX_EVICTABLE": 8,
    "runtime.durable.parts.READER_GRACE_S": 1.0,
    "runtime.durable.hosts.heartbeats.RETENTION_MS": 1_000,
    "runtime.durable.housekeeping.UPKEEP_S": 1.0,
}


def shorten_lifetimes() -> None:
    """Change the constants that have no setting. Raises AttributeError if one no longer exists."""
    for path, value in _CONSTANTS.items():
        module_name, _, name = path.rpartition(".")
        module = import_module(f"zmqagents.{module_name}")
        getattr(module, name)
        setattr(module, name, value)
    scheduler = import_module("zmqagents.runtime.durable.scheduler.scheduler")
    vars(scheduler)["LIMITS"] = replace(scheduler.LIMITS, sweep_s=0.5)
