"""Exchanges member records with all peers on demand, for programs that can't wait for gossip.

On a link, a changed record precedes the next request or response (SPEC.md section 6.3). So any request will do, and
any response shows that both ends are up to date, even the error of a peer that doesn't know the operation.

Nobody waits long for a peer whose event loop is blocked. That peer knows that it was, and catches up by itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace

from zmqagents._tasks import create_task
from zmqagents.driver import Driver
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.runtime.events.subscriptions import UNSUBSCRIBE
from zmqagents.runtime.operations.requests import Operations

RESPONSE_S = 2.0  # above the failure detector's ASLEEP_S, so that a peer which misses it knows that it has stalled
READING_S = 0.05  # after a stall, for the handshakes and heartbeats that wait in the sockets

_REQUEST = replace(UNSUBSCRIBE, background=True, detached=True)
_NO_SUBSCRIPTION = ("", True)  # costs the peer one lookup, and changes nothing
_RESPONSIVE = ("up", "known")


class Synchronizer:
    """Synchronizes one started runtime with its peers. ``refresh_record`` publishes its pending changes."""

    def __init__(self, driver: Driver, operations: Operations, refresh_record: Callable[[], None]) -> None:
        self._driver = driver
        self._node = driver.node
        self._operations = operations
        self._refresh_record = refresh_record
        self._caught_up_s = driver.loop.time()
        self._catching_up = asyncio.Lock()
        """Lets events that wait for ``catch_up`` continue in their order."""

    async def synchronize(self) -> None:
        """Wait until each responsive peer has this process's record, and this process has theirs."""
        await self.catch_up()  # until then, the peers look silent
        await create_task(self._exchange_records())

    async def catch_up(self) -> None:
        """Learn what has changed in the cluster while this process was stalled. Returns at once if it wasn't."""
        loop = self._driver.loop
        async with self._catching_up:
            if self._node.has_stalled_since(self._caught_up_s, loop.time()):
                await create_task(self._exchange_records(after_s=READING_S))
                self._caught_up_s = loop.time()

    async def _exchange_records(self, after_s: float = 0.0) -> None:
        """Make a round trip to each peer. Run it as a task, so that its timers don't count as those of a job."""
        await asyncio.sleep(after_s)
        self._refresh_record()
        await asyncio.gather(*map(self._ask, self._responsive_peers()))

    def _responsive_peers(self) -> list[NodeId]:
        node = self._node
        now_s = self._driver.loop.time()
        peers = [record.node_id for record in node.membership.live() if record.node_id != node.node_id]
        return [peer for peer in peers if node.reach_of(peer, now_s).standing in _RESPONSIVE]

    async def _ask(self, peer: NodeId) -> None:
        await self._operations.try_ask(peer, _REQUEST, _NO_SUBSCRIPTION, timeout_s=RESPONSE_S)
