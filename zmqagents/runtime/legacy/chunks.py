"""Release 0.1.0 can't read a state that is stored in chunks, so none is written while such a host might load it."""

from __future__ import annotations

from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import CHUNKED_STATES


def hosts_read_chunks(node: Node, key: AgentKey) -> bool:
    """Whether every live host of the agent announces that it reads chunks."""
    older = (record for record in node.membership.live() if CHUNKED_STATES not in record.features)
    return not any(agent_type_of(key) in record.types or key in record.pinned for record in older)
