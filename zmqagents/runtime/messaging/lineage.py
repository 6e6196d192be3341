"""The lineage of a call on the wire (SPEC.md section 8.2). ``agents/pool.py`` says what it is for."""

from __future__ import annotations

from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.records import LINEAGE, Record
from zmqagents.runtime.agents.pool import UNKNOWN, Lineage

_KEY = "zmqagents-lineage"


def add_lineage(context: f.Context, lineage: Lineage, receiver: Record) -> f.Context:
    """The context of a request, with the lineage if its receiver reads that."""
    if LINEAGE not in receiver.features:
        return context
    return {**(context or {}), _KEY: " ".join(f"{turn_id:x}" for turn_id in lineage)}


def take_lineage(request: f.Request, sender: Record | None) -> Lineage:
    """Remove the lineage from the context of a nested request, and return it."""
    text = request.context.pop(_KEY, "") if request.context else ""
    if sender is None or LINEAGE not in sender.features:
        return (UNKNOWN,)
    try:
        return tuple(int(turn_id[:16], 16) for turn_id in text.split())
    except ValueError:
        return (UNKNOWN,)
