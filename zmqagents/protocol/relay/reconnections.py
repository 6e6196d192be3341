"""Detached nodes that may reconnect without a new ATTACH (SPEC.md section 12.4).

When a connection has ended, the node's libzmq reconnects at once, from a thread of its own. But only its program can
send ATTACH, and that may be busy. So for a while the forwarder keeps trying to send to the node; if that succeeds, the
node is back.
"""

from __future__ import annotations

import math

from zmqagents.protocol.wire.ids import NodeId

RETURN_WITHIN_S = 22.0  # as long as its peers may wait for it: 2 s, and four handshakes of 5 s (section 6.4)
TRY_S = 0.1
TRY_EACH_S = 1e-4  # added for each missing node, so that even a whole rack takes at most a tenth of the time


class Reconnections:
    """Tracks the missing nodes. ``tick`` returns those to probe; unless ``failed`` is called, a probed node is back."""

    def __init__(self) -> None:
        self._until_s: dict[NodeId, float] = {}
        self._tried: dict[NodeId, None] = {}
        """Nodes whose probe has not failed."""
        self.wake_s = math.inf
        """When ``tick`` is due."""

    def __len__(self) -> int:
        return len(self._until_s)

    def lost(self, node_id: NodeId, now_s: float) -> None:
        """Start to probe a node whose connection has ended."""
        self._until_s[node_id] = now_s + RETURN_WITHIN_S
        self.wake_s = min(self.wake_s, now_s + TRY_S)

    def forget(self, node_id: NodeId) -> None:
        """Stop probing a node that is attached again, has left, or was refused."""
        self._until_s.pop(node_id, None)
        self._tried.pop(node_id, None)

    def failed(self, node_id: NodeId) -> None:
        """Record that a probe failed: the node has no connection yet."""
        self._tried.pop(node_id, None)

    def tick(self, now_s: float) -> tuple[list[NodeId], list[NodeId]]:
        """Return the nodes that are back, and the nodes to probe now."""
        if now_s < self.wake_s:
            return [], []
        back = list(self._tried)
        for node_id in back:
            del self._until_s[node_id]
        self._until_s = {node_id: until_s for node_id, until_s in self._until_s.items() if until_s > now_s}
        self._tried = dict.fromkeys(self._until_s)
        self.wake_s = now_s + TRY_S + TRY_EACH_S * len(self._until_s) if self._until_s else math.inf
        return back, list(self._tried)
