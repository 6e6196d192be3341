"""Which processes take part in passing on work, and which hosts may take a message. See ``sharing.py``."""

from __future__ import annotations

from msgspec import Struct

from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.protocol.wire.records import REACHES_STORE, SHARES_WORK, Record


class Wish(Struct, frozen=True, array_like=True):
    """A host, and the message that it would pass on next. It is the argument of FIND_SLOT."""

    giver: NodeId
    agent: AgentKey
    is_stored: bool


def sharer(node: Node, node_id: NodeId) -> Record | None:
    """Return the record of a reachable process that supports work sharing, or else None."""
    record = node.record if node_id == node.node_id else node.membership.get(node_id)
    return record if record is not None and SHARES_WORK in record.features and not node.is_cut_off(node_id) else None


def takers(node: Node, wish: Wish) -> list[NodeId]:
    """Return the hosts that suit a wish, busy or not."""
    return [host for host in node.directory.hosts(agent_type_of(wish.agent)) if suits(node, host, wish)]


def suits(node: Node, host: NodeId, wish: Wish) -> bool:
    """Return whether another host has the giver's message classes, at least its weight, and for a job its store."""
    hosts = node.directory.hosts(agent_type_of(wish.agent))
    giver, taker = sharer(node, wish.giver), sharer(node, host)
    if giver is None or taker is None or host == wish.giver or host not in hosts or wish.giver not in hosts:
        return False
    if wish.is_stored and not share_a_store(giver, taker):
        return False
    given, taken = hosts[wish.giver], hosts[host]
    return (taken.policy, taken.release) == (given.policy, given.release) and taken.weight >= given.weight


def share_a_store(giver: Record, taker: Record | None) -> bool:
    """Return whether both processes reach the same store."""
    return taker is not None and any(name.startswith(REACHES_STORE) for name in giver.features & taker.features)
