"""Restarts: a new node replaces the older one with the same instance id (SPEC.md section 6.4).

After a machine crash, a restarted process would share its id with its previous incarnation until the failure detector
timed that out. So the older node is marked dead at once. If it is alive, because two processes were given one instance
id, it refutes that and stays: it is marked only once, by the members that knew it before the newcomer.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from zmqagents.protocol.effects import Superseded
from zmqagents.protocol.members.membership import MemberChange, MemberEvent
from zmqagents.protocol.state import NodeState
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import Phase, Record

MAX_REMEMBERED = 1_024  # pairs of incarnations; one that is forgotten is at worst superseded once more


class Restarts:
    """The members by instance id. ``declare_dead`` is called with those that are replaced."""

    def __init__(self, state: NodeState, declare_dead: Callable[[NodeId, float], None]) -> None:
        self._state = state
        self._declare_dead = declare_dead
        self._incarnations: dict[str, dict[NodeId, Record]] = {}
        self._superseded: OrderedDict[tuple[NodeId, NodeId], None] = OrderedDict()

    def changed(self, change: MemberChange, now_s: float) -> None:
        """Track a member's change, and declare dead the older incarnations that a newcomer replaces."""
        new, old = change.record, change.previous
        if old is not None:
            self._drop(old)
        if change.change in (MemberEvent.LEFT, MemberEvent.DIED) or not new.instance_id:
            return
        self._incarnations.setdefault(new.instance_id, {})[new.node_id] = new
        own = self._state.membership.own
        if change.change is not MemberEvent.JOINED or own.phase is Phase.JOINING:  # a newcomer can't know who was first
            return
        older = [record for record in self._incarnations[new.instance_id].values() if self._supersedes(new, record)]
        if own.instance_id == new.instance_id and self._supersedes(new, own):
            older.append(own)
        for record in older:
            self._state.effects.append(Superseded(record.node_id, new.node_id, new.instance_id))
            if record is not own:
                self._declare_dead(record.node_id, now_s)

    def _drop(self, record: Record) -> None:
        incarnations = self._incarnations.get(record.instance_id, {})
        incarnations.pop(record.node_id, None)
        if not incarnations:
            self._incarnations.pop(record.instance_id, None)

    def _supersedes(self, new: Record, older: Record) -> bool:
        """Return whether ``new`` replaces ``older``; True once per pair. A leaving node may finish its work."""
        pair = (older.node_id, new.node_id)
        if not 0 < older.started_ms < new.started_ms or older.phase is Phase.LEAVING or pair in self._superseded:
            return False
        self._superseded[pair] = None
        while len(self._superseded) > MAX_REMEMBERED:
            self._superseded.popitem(last=False)
        return True
