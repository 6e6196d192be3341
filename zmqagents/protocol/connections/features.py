"""Tells from a member's features whether its release can share a cluster with this one (docs/compatibility.md).

A record has no release number. But each release announces all features of those before it, whatever its settings, so
its newest feature dates it. Releases that have added none can't be distinguished from their predecessor, and count as
supported if any of them is. C# announces only features of the first releases, which stay supported.
"""

from __future__ import annotations

from zmqagents.protocol.connections.idle import CLOSES_IDLE
from zmqagents.protocol.wire import records
from zmqagents.protocol.wire.records import Record

ADDED_FEATURES: dict[str, set[str]] = {
    "0.1.0": {records.STREAMS_RESPONSES},
    "0.2.0": {
        CLOSES_IDLE,
        records.CAUSALITY,
        records.CHUNKED_STATES,
        records.LINEAGE,
        records.RUNS_JOBS,
        records.SMALL_EVENTS,
        records.SUSPECTS,
    },
    "0.3.0": {records.BACKLOGS, records.CENSUS_REPORTS, records.LONG_POLLS, records.RUNS_STEPS, records.START_PERMITS},
    "0.4.0": {records.REPLAYS},
    "0.5.0": {
        records.CHILD_NOTICES,
        records.FEEDS,
        records.LINK_GOSSIP,
        records.RERUNS,
        records.SEGMENTS,
        records.USER_INDEXES,
    },
    "0.6.0": set(),
    "0.7.0": {records.REDOES},
    "0.8.0": {records.DIFFERENCES, records.LABELS},
    "0.9.0": {records.SHARES_WORK},
    "0.10.0": {records.ATTACHMENTS},
    "0.11.0": set(),
    "0.12.0": set(),
    "0.13.0": {records.LISTS_AGENTS},
}
"""What each feature release has added, up to this one. Features that depend on a store are not listed."""

FEATURES: frozenset[str] = frozenset().union(*ADDED_FEATURES.values())
"""The features that every process of this release announces."""

UNSUPPORTED = list(ADDED_FEATURES)[3:-4]  # all but the first three, this one, and the three before it

UPGRADE_ADVICE = (
    f"from any release between {UNSUPPORTED[0]} and {UNSUPPORTED[-1]}, upgrade in stages, or stop the old processes"
    " first (docs/compatibility.md)"
)


def unsupported_release(record: Record) -> str:
    """Return the member's release if it is unsupported, as in "0.7.0" or "0.5.0 or 0.6.0"; otherwise empty.

    That of a guest doesn't matter: it hosts nothing, and a monitoring command may join every few seconds.
    """
    possible = _possible_releases(record.features)
    if record.guest or not set(possible) <= set(UNSUPPORTED):
        return ""
    return " or ".join(possible)


def _possible_releases(features: frozenset[str]) -> list[str]:
    """Return the release that has added the newest of these features, and its successors that have added none."""
    possible: list[str] = []
    for release, added in reversed(ADDED_FEATURES.items()):
        possible.insert(0, release)
        if added & features:
            return possible
        if added:  # the member is older than this release
            possible.clear()
    return []
