"""The features that the protocol core acts on, and how each shows on a link (SPEC.md section 6.1).

The other features concern operations and stored forms, which only the runtime knows.
"""

from __future__ import annotations

from zmqagents.protocol.connections.idle import CLOSE_TOKEN, CLOSES_IDLE
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.attached import Attached
from zmqagents.protocol.wire.records import (
    ATTACHMENTS,
    CAUSALITY,
    CENSUS_REPORTS,
    LINK_GOSSIP,
    SEGMENTS,
    SMALL_EVENTS,
    SUSPECTS,
)

CORE_FEATURES = (ATTACHMENTS, CAUSALITY, CENSUS_REPORTS, CLOSES_IDLE, LINK_GOSSIP, SEGMENTS, SMALL_EVENTS, SUSPECTS)
_BY_KIND = {f.Segment: SEGMENTS, f.Listen: LINK_GOSSIP, f.EventQuery: CAUSALITY, f.IdleQuery: CAUSALITY}


def feature_of(frame):
    """Return the feature that the receiver of this decoded frame needs, if any. A response needs none."""
    if isinstance(frame, f.Ping) and frame.token == CLOSE_TOKEN:
        return CLOSES_IDLE
    if isinstance(frame, f.Large) and frame.packed_bytes:
        return ATTACHMENTS
    if isinstance(getattr(frame, "payload", None), Attached):
        return ATTACHMENTS
    return _BY_KIND.get(type(frame))
