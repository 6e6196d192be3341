"""The instances that other processes have forgotten, as opposed to those that have gone with their process.

Messages wait for both kinds alike. But ``forget`` has nothing left to do for the first, and must reach a host or the
store for the second.
"""

from __future__ import annotations

from collections import OrderedDict

from zmqagents.protocol.members.directory import MAX_FORMER_INSTANCES
from zmqagents.protocol.members.membership import MemberChange, MemberEvent
from zmqagents.protocol.wire.ids import AgentKey


class ForgottenInstances:
    """The latest instances that a member has taken out of its record, unless one has registered them again."""

    def __init__(self) -> None:
        self._keys: OrderedDict[AgentKey, None] = OrderedDict()

    def __contains__(self, key: AgentKey) -> bool:
        return key in self._keys

    def member_changed(self, change: MemberChange) -> None:
        """Compare a member's instances with its earlier ones. One that leaves or dies keeps them in its last record."""
        instances = change.record.pinned
        registered = instances
        if change.change is MemberEvent.UPDATED and change.previous is not None:
            registered = instances - change.previous.pinned  # it may have thousands
        for key in registered:
            self._keys.pop(key, None)
        if change.previous is not None:
            self._keys.update(dict.fromkeys(sorted(change.previous.pinned - instances)))
        while len(self._keys) > MAX_FORMER_INSTANCES:
            self._keys.popitem(last=False)
