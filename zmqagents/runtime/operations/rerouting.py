"""When to give up a request that is repeated at its agent's next home, or once its home can be reached again."""

from __future__ import annotations

import asyncio

from autogen_core.exceptions import UndeliverableException

from zmqagents.errors import PeerLost
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime.serialization.exceptions import unreachable

MAX_LOST_HOMES = 8


class Rerouting:
    """The failures of one idempotent request, which began at ``began_s`` by the event loop's clock."""

    __slots__ = ("_agent", "_began_s", "_losses", "_node", "_pause_s", "is_in_doubt")

    def __init__(self, node: Node, agent: AgentKey, began_s: float, pause_s: float) -> None:
        self._node = node
        self._agent = agent
        self._began_s = began_s
        self._pause_s = pause_s
        self._losses = 0
        self.is_in_doubt = False
        """Whether a lost home may have applied the request, or may yet."""

    async def failed(self, home: NodeId, error: PeerLost | UndeliverableException) -> None:
        """Pause before the next attempt. Raises after too many lost homes, or too long without a connection."""
        self.is_in_doubt |= isinstance(error, PeerLost) and error.executed is not False
        node = self._node
        if node.is_out_of_patience(home, self._began_s, asyncio.get_running_loop().time()):
            in_doubt = "An earlier attempt may have taken effect" if self.is_in_doubt else ""
            raise unreachable(self._agent, node.label(home), node.why_cut_off(home), in_doubt=in_doubt) from None
        self._losses += not node.is_cut_off(home)
        if self._losses == MAX_LOST_HOMES:
            if self.is_in_doubt:
                vars(error)["executed"] = None
            raise error
        await asyncio.sleep(self._pause_s)
