"""The in-process twin of mDNS discovery: nodes on one MemoryNetwork see each other, in one event loop."""

from __future__ import annotations

import asyncio

from zmqagents.discovery.advert import clusters_seen, write_txt
from zmqagents.discovery.base import Advertisement, DiscoveredPeer, Found


class MemoryNetwork:
    """What the nodes on it can see of each other, as one multicast link would carry it."""

    def __init__(self) -> None:
        self._members: dict[MemoryDiscovery, Advertisement] = {}

    def put(self, member: MemoryDiscovery, own: Advertisement) -> None:
        """Announce ``own`` to the others, and the others to a member that is new here."""
        if member not in self._members:
            for advertisement in self._members.values():
                member.hear(advertisement)
        self._members[member] = own
        for other in self._members:
            other.hear(own)

    def remove(self, member: MemoryDiscovery) -> None:
        """Withdraw what the member announced."""
        self._members.pop(member, None)


class MemoryDiscovery:
    """Discovery without a network."""

    def __init__(self, network: MemoryNetwork) -> None:
        self._network = network
        self._own: Advertisement | None = None
        self._found: Found | None = None
        self._known: dict[bytes, DiscoveredPeer] = {}
        self._others: dict[bytes, str] = {}
        self._stopped = False

    async def start(self, own: Advertisement, found: Found) -> None:
        """Announce ``own`` on the network and report the existing peers."""
        if self._own is not None or self._stopped:
            raise RuntimeError("a discovery can be started only once: create a new one")
        write_txt(own)  # refuses what mDNS would refuse
        self._own, self._found = own, found
        self._network.put(self, own)

    async def settled(self) -> None:
        """Returns after the callbacks that ``start`` has queued."""
        await asyncio.sleep(0)

    def clues(self) -> list[str]:
        """The processes of other clusters."""
        return [] if self._own is None else clusters_seen(self._own.cluster, self._others.values())

    async def stop(self) -> None:
        """Leave the network."""
        self.close_now()

    def close_now(self) -> None:
        """Leave the network."""
        self._stopped = True
        self._network.remove(self)

    def hear(self, advertisement: Advertisement) -> None:
        """Receive an announcement; ``found`` follows in the next turn of the event loop."""
        own = self._own
        if own is None or advertisement.node_id == own.node_id:
            return
        if advertisement.cluster != own.cluster:
            self._others[advertisement.node_id] = advertisement.cluster
            return
        if not advertisement.endpoints:
            return
        sighting = DiscoveredPeer(advertisement.endpoints, advertisement.node_id, "memory")
        if self._known.get(advertisement.node_id) != sighting:
            self._known[advertisement.node_id] = sighting
            asyncio.get_running_loop().call_soon(self._show, sighting)

    def _show(self, sighting: DiscoveredPeer) -> None:
        if self._found is not None and not self._stopped:
            self._found(sighting)
