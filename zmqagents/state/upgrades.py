"""Reads the records by which earlier releases have noted their starts. They show which indexes may be incomplete.

=================  ====================  =====================================================================
Releases           Key prefix            Their data lacks
=================  ====================  =====================================================================
0.2.0 to 0.4.0     ``UNINDEXED_STARTS``  the per-user indexes and links; before 0.4.0 also the jobs' positions
0.5.0 to 0.7.0     ``_UNLINKED_STARTS``  links
=================  ====================  =====================================================================

The former are in the internal queue, where ``GroupCommit.index_invalidations`` finds them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from zmqagents.state.damage import decode_stored
from zmqagents.state.reads import INTERNAL
from zmqagents.state.records import StoredRecord, Write

UNINDEXED_STARTS = f"{INTERNAL}cluster/"
_UNLINKED_STARTS = f"{INTERNAL}start/"
UNLINKED_QUEUE = "@starts"
EARLIER_STARTS = (UNINDEXED_STARTS, _UNLINKED_STARTS)
CLUSTER_RETENTION_MS = 30 * 86_400_000  # after its last start; then a cluster counts as gone, or renamed
_DATED = 2  # the version of a start's record whose header has the time from which all jobs have positions


def is_test_cluster(name: str) -> bool:
    """Return whether ``zmqagents.testing`` may have chosen the name. Up to 0.13.0, it has recorded its starts too."""
    return re.fullmatch(r"test-[0-9a-f]{16}", name) is not None


def upgraded_starts(starts: Iterable[StoredRecord], cluster: str, now_ms: int) -> tuple[int, list[Write]]:
    """Return until when jobs may have been stored without positions, or 0, and the writes that record this.

    ``starts`` are the ``UNINDEXED_STARTS``. The caller belongs to ``cluster``, which therefore has no process left that
    writes such jobs.
    """
    until_ms = 0
    writes = []
    for start in starts:
        if start.version == _DATED:
            until_ms = max(until_ms, decode_stored(start.key, int, start.header) or now_ms + 1)
        elif start.key != UNINDEXED_STARTS + cluster:  # another cluster, or this one under an earlier name
            until_ms = max(until_ms, start.due_ms + CLUSTER_RETENTION_MS)
        else:
            until_ms = max(until_ms, now_ms + 1)
            dated = start._replace(version=_DATED, header=b"%d" % (now_ms + 1))
            writes.append(Write(start.key, start.version, dated))
    return until_ms, writes
