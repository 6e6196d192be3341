"""Replaces hosts of tallies on real sockets, and sees whom the others ask for their agents."""

import asyncio

from tests.support.clusters import eventually, node_of, within
from tests.support.tallies import Ledger, Tally
from zmqagents.protocol.agents.claims import Claims


class Deploy:
    def __init__(self, cluster, monkeypatch):
        self.cluster = cluster
        self.hosts = []
        self.ledger = Ledger()
        self.asked = []
        """For each CENSUS that a host of this process has received, the two node ids."""
        original = Claims.asked

        def asked(claims, peer, frame):
            self.asked.append({peer, claims._state.node_id})
            original(claims, peer, frame)

        monkeypatch.setattr(Claims, "asked", asked)

    async def add_hosts(self, count):
        for _ in range(count):
            self.hosts.append(await self.cluster.host(Tally))

    async def check(self, host_count):
        """Wait until all know so many hosts, and call old and new tallies."""
        directories = [node_of(host).directory for host in self.hosts]
        await eventually(lambda: all(len(one.claimants("tally")) == host_count for one in directories))
        await within(self.ledger.check(self.hosts[-1]))

    async def restart_oldest(self, host_count):
        """Replace a host under load. Returns whether the hosts that stay have asked each other again."""
        await self.check(host_count)
        self.asked.clear()
        oldest = self.hosts.pop(0)
        staying = {node_of(host).node_id for host in self.hosts}
        await self.add_hosts(1)
        await within(asyncio.gather(oldest.stop(), self.ledger.check(self.hosts[-1])))
        await self.check(host_count)
        return any(pair <= staying for pair in self.asked)
