"""Warns if two runtimes of this process share agents, and nothing says that they are meant to.

A web app that creates a runtime for each request expects them to be separate, as AutoGen's are. Here they form a
cluster, and one user's message reaches another user's agent. That program looks exactly like a test with two hosts, so
it gets a warning and no error. Different instance ids say that the sharing is meant.

The members' records decide, and not their settings, so runtimes that never meet get no warning.
"""

from __future__ import annotations

from weakref import WeakValueDictionary

from zmqagents._logging import Log
from zmqagents.protocol.members.membership import MemberChange, MemberEvent
from zmqagents.protocol.members.placement import Policy
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import Record
from zmqagents.runtime.cluster.process import is_interactive, this_process

logger = Log()

_started: WeakValueDictionary[tuple[int, NodeId], SharingLog] = WeakValueDictionary()
"""The started runtimes by process id and node id. A fork copies those of its parent, which go on there."""


class SharingLog:
    """Watches the peers that run in this process. ``name`` is the instance id that the user has set, or empty."""

    def __init__(self, node: Node, name: str) -> None:
        self._node = node
        self.name = name
        self._candidates: dict[NodeId, Record] = {}
        self._process_id = this_process.id
        _started[self._process_id, node.node_id] = self

    def member_changed(self, change: MemberChange) -> None:
        """Note whether a peer could share agents by accident."""
        node_id = change.record.node_id
        if change.change in (MemberEvent.LEFT, MemberEvent.DIED):
            self._candidates.pop(node_id, None)
            return
        other = _started.get((self._process_id, node_id))
        if other is None or other is self:
            return
        # Equal names come from one INSTANCE_ID in the environment, or from one line that runs for each request.
        is_deliberate = self.name and other.name and self.name != other.name
        if not is_deliberate:
            self._candidates[node_id] = change.record

    def poll(self) -> None:
        """Log the warning, once for each cluster. Call it when the hosts have changed."""
        own = self._node.record
        if not self._candidates or logger.has_logged("agents-shared", own.cluster):
            return
        if is_interactive():  # there, the older runtime is stopped instead
            return
        for other in self._candidates.values():
            shared = _shared_by(own, other)
            if shared:
                logger.warn_once(
                    "agents-shared",
                    own.cluster,
                    "Two runtimes of this process host %r in cluster %r, so they share its agents: a message of one"
                    " may be handled in the other, with that one's data. For a runtime per request or session, use"
                    " zmqagents.drop_in.SingleThreadedAgentRuntime without cluster=, which shares nothing, or change to"
                    " one runtime with a key for each user: see docs/migrating-from-autogen.md#web-apps. If they are"
                    " meant to share, give each a different instance_id",
                    min(shared),
                    own.cluster,
                )
                return


def _shared_by(own: Record, other: Record) -> set[str]:
    """Return the registered instances that both have, and their common types with the default policy."""
    common = own.types.keys() & other.types.keys()
    by_key = {name for name in common if own.types[name].policy == Policy.BY_KEY.value}
    return by_key | (own.pinned & other.pinned)
