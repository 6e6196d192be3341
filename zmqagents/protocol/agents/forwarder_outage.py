"""The members that this node has lost together with a forwarder (SPEC.md section 8.5).

The loss of a forwarder is no evidence that the members behind it have gone. They are declared dead all the same, so
that calls end and agents fail over. But events have no caller that could try again. So such a member is *stranded*: its
subscriptions stay, and the events that no other host can take wait for it.

That ends when the member is back, or once a forwarder has been attached for long enough to list it. Rejected: ending it
after a fixed time, since a publisher that has forgotten a subscription drops events without an error.
"""

from __future__ import annotations

from zmqagents.protocol.members.membership import MemberChange, MemberEvent
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.protocol.wire.records import Phase, Record

REATTACH_S = 5.0  # after this node, for the others: each redials on its own schedule, and may be busy


class ForwarderOutage:
    """The stranded members of one node. It prunes ``NodeState.behind_lost_forwarders``."""

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self._lost_s = state.behind_lost_forwarders
        self._stranded: dict[NodeId, Record] = {}
        self._hosts: dict[str, set[NodeId]] = {}
        """The stranded members, by each agent type and registered instance that they have."""
        self.overdue: set[NodeId] = set()
        """The members, stranded or not, that a lost forwarder has hidden for ``wait_s``."""

    @property
    def wait_s(self) -> float:
        """How long an event waits for a forwarder: at least as long as for a host."""
        return max(self._state.limits.reach_wait_s, self._state.limits.host_wait_s)

    def has_stranded_host(self, key: AgentKey) -> bool:
        """Return whether a stranded member has the agent's type, or has registered the agent."""
        return key in self._hosts or agent_type_of(key) in self._hosts

    def is_overdue(self, node_id: NodeId | None, key: AgentKey) -> bool:
        """Return whether to refuse a new event for the agent, because a forwarder has been awaited for too long.

        ``node_id`` is the event's target, if it has one.
        """
        if self._state.forwarders:
            return False
        if node_id:  # it is still a member if a neighbour vouches for it
            return node_id in self.overdue and self._state.is_cut_off(node_id)
        hosts = self._hosts.get(key) or self._hosts.get(agent_type_of(key))
        return hosts is not None and hosts <= self.overdue

    def member_changed(self, change: MemberChange, *, was_refused: bool) -> None:
        """Strand a member that has died behind a lost forwarder, or release one that is back.

        ``was_refused`` says that its own port, which this node has reached before, refuses connections.
        """
        record = change.record
        node_id = record.node_id
        if node_id in self._stranded:
            # Its new record has what it still subscribes to. If it is leaving, a successor may follow.
            self._release(node_id, outlives=record.phase is not Phase.ACTIVE)
            return
        has_vanished = change.change is MemberEvent.DIED and record.phase is Phase.ACTIVE and not was_refused
        if has_vanished and node_id in self._lost_s and not self._has_other_path(node_id):
            self._strand(record)

    def tick(self, now_s: float) -> None:
        """Forget the members whose absence no lost forwarder explains any longer, and find the overdue ones."""
        for node_id, lost_s in list(self._lost_s.items()):
            if node_id in self._stranded:
                if self._is_over(lost_s, now_s):
                    self._release(node_id, outlives=True)
                    del self._lost_s[node_id]
            elif node_id not in self._state.membership or self._has_other_path(node_id) or self._is_over(lost_s, now_s):
                del self._lost_s[node_id]
        self.overdue = {node_id for node_id, lost_s in self._lost_s.items() if now_s - lost_s >= self.wait_s}

    def _has_other_path(self, node_id: NodeId) -> bool:
        """Return whether a forwarder lists the member, or it has been heard directly since the loss.

        A direct connection that merely looks up proves nothing: this node may have lost its whole network.
        """
        if self._state.forwarder_of(node_id) is not None:
            return True
        peer = self._state.peers.get(node_id)
        if peer is None:
            return False
        lost_s = self._lost_s[node_id]
        return peer.gossip_heard_s > lost_s or (peer.has_direct_path and peer.heard_s > lost_s)

    def _is_over(self, lost_s: float, now_s: float) -> bool:
        """Return whether a member that was lost then would be back by now, if it were alive."""
        state = self._state
        if not state.forwarders:
            return False
        if state.attached_s < lost_s:  # it doesn't use the forwarders that remain, and the lost one may never return
            return now_s - lost_s >= self.wait_s
        return now_s - state.attached_s >= state.limits.stretch * REATTACH_S

    def _strand(self, record: Record) -> None:
        self._stranded[record.node_id] = record
        for name in {*record.types, *record.pinned}:
            self._hosts.setdefault(name, set()).add(record.node_id)
        self._state.directory.retain_subscriptions(record)

    def _release(self, node_id: NodeId, *, outlives: bool) -> None:
        record = self._stranded.pop(node_id)
        for name in {*record.types, *record.pinned}:
            self._hosts[name].remove(node_id)
            if not self._hosts[name]:
                del self._hosts[name]
        self._state.directory.release_subscriptions(record, outlives=outlives)
