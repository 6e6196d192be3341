"""zmqagents with a cluster key and a forwarder, which has either that key or only a forwarder key.

The option ``sealed`` chooses the forwarder's key, and ``direct`` lets the members dial each other.
"""

from __future__ import annotations

import asyncio
import time

from benchmarks.wire import BenchError
from zmqagents.forwarder import Forwarder, ForwarderSettings
from zmqagents.keys import forwarder_key

from .base import LOCALHOST, Adapter, Address, Side
from .zmqagents_runtime import MEET_TIMEOUT_S, ZmqCaller, ZmqServer

_POLL_S = 0.01

# Also a local address, but the processes listen only at LOCALHOST, so dialling this one is refused.
NOBODYS = "127.0.0.9"


class KeyedForwarder(Side):
    """The forwarder."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        cluster = address["cluster"]
        key = address["settings"]["cluster_key"]
        scheme = "tcp://"
        if self.options["sealed"]:
            key = forwarder_key(key, cluster)
            scheme = "sealed://"
        self._forwarder = Forwarder(ForwarderSettings(bind=(f"tcp://{LOCALHOST}:0",), cluster=cluster, cluster_key=key))
        await self._forwarder.start()
        [endpoint] = self._forwarder.endpoints
        settings = {**address["settings"], "broker_url": endpoint.replace("tcp://", scheme), "discovery": "none"}
        if not self.options["direct"]:
            settings["advertise"] = NOBODYS
        return {**address, "settings": settings}

    async def stop(self) -> None:
        """See Side."""
        await self._forwarder.stop()


class PathCaller(ZmqCaller):
    """A process whose calls take the path that the options name."""

    async def call_once(self, size: int) -> None:
        """See Caller. Raises BenchError if the calls keep taking another path."""
        await super().call_once(size)
        wanted = {"direct", "accepted"} if self.options["direct"] else {"forwarded"}
        until_s = time.monotonic() + MEET_TIMEOUT_S
        while not self._paths() <= wanted:  # members that have met at a forwarder use it until they are connected
            if time.monotonic() > until_s:
                raise BenchError(f"the calls take the wrong path: {', '.join(sorted(self._paths()))}")
            await asyncio.sleep(_POLL_S)

    def _paths(self) -> set[str]:
        return {peer.path for peer in self._runtime.peers()}


ADAPTER = Adapter(PathCaller, ZmqServer, KeyedForwarder)
