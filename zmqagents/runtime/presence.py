"""Where a process can be reached: its listening addresses, and their advertisement in its record and by mDNS."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from msgspec.structs import replace

from zmqagents._platform.threads import in_daemon_thread
from zmqagents._tasks import create_task
from zmqagents.config import RuntimeConfig
from zmqagents.discovery.addresses import advertised_as, to_advertise, to_bind
from zmqagents.discovery.base import Advertisement, CombinedDiscovery, Discovery, Found
from zmqagents.discovery.network import POLL_S, NetworkState, can_change, read_network, to_rebind
from zmqagents.driver import Driver
from zmqagents.errors import ConfigError
from zmqagents.transport.base import Bound, Transport

logger = logging.getLogger("zmqagents")


class Presence:
    """Runs mDNS, and follows the addresses of the host."""

    def __init__(self, config: RuntimeConfig, transport: Transport) -> None:
        """Raises ConfigError if the host lacks an interface of ``listen``."""
        self._config = config
        self._transport = transport
        self._interfaces = config.interfaces if config.discovery == "mdns" else ()
        self._network = read_network(self._interfaces)
        self.initial_addresses = to_bind(config.listen, self._network.host)
        self.mdns: Discovery = CombinedDiscovery(())
        self._announced: object = None
        """The advertisement and the interfaces that mDNS was started with."""
        self._following: asyncio.Task[None] | None = None

    def advertised(self, bound: Bound) -> Bound:
        """The endpoints that others dial to reach those sockets."""
        advertise, host = self._config.advertise, self._network.host
        if advertise and bound.endpoints and bound.gossip_endpoints:
            return Bound(
                advertised_as(advertise, bound.endpoints, gossip=False),
                advertised_as(advertise, bound.gossip_endpoints, gossip=True),
            )
        return Bound(to_advertise(bound.endpoints, host), to_advertise(bound.gossip_endpoints, host))

    async def start(self, driver: Driver, found: Found) -> None:
        """Announce the driver's node. Raises ConfigError for an unknown interface."""
        await self._announce(advertisement_of(driver), self._interfaces, found)
        if can_change((*self._config.listen, *self._interfaces)):
            self._following = create_task(self._follow(driver, found))

    async def stop(self) -> None:
        """Withdraw the announcement."""
        if self._following is not None:
            self._following.cancel()
            await asyncio.wait([self._following])
        await self.mdns.stop()

    async def _follow(self, driver: Driver, found: Found) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            try:
                network = await in_daemon_thread(partial(read_network, self._interfaces), "zmqagents-addresses")
                if driver.closed:
                    return
                self._rebind(driver, network)
                await self._announce(advertisement_of(driver), tuple(network.multicast), found)
            except (OSError, RuntimeError, ConfigError) as error:  # no descriptor, no thread, or another change
                logger.debug("Could not follow the addresses of this host, retrying in %g s: %s", POLL_S, error)

    def _rebind(self, driver: Driver, network: NetworkState) -> None:
        self._network = network
        addresses = to_rebind(self._config.listen, network.host, self.initial_addresses)
        new, record = self.advertised(self._transport.rebind(addresses)), driver.node.record
        if new == Bound(record.endpoints, record.gossip_endpoints):
            return
        where = ", ".join(new.endpoints) or "no address"
        if self._config.exposed():
            logger.warning("INSECURE: the network has changed; now reachable without a cluster key at %s", where)
        else:
            logger.info("The network has changed; now reachable at %s", where)
        driver.node.publish_record(replace(record, endpoints=new.endpoints, gossip_endpoints=new.gossip_endpoints))
        driver.perform()

    async def _announce(self, own: Advertisement, interfaces: tuple[str, ...], found: Found) -> None:
        """Start mDNS, or restart it if the endpoints or its own addresses have changed."""
        announced = (own, self._network.multicast)
        if announced == self._announced:
            return
        self._announced = None
        await self.mdns.stop()
        if interfaces:
            from zmqagents.discovery.mdns import SETTLE_S, MdnsDiscovery  # noqa: PLC0415 - zeroconf only where it is used

            settle_s = SETTLE_S if self._config.settle_s is None else self._config.settle_s
            self.mdns = MdnsDiscovery(interfaces=interfaces, settle_s=settle_s)
            await self.mdns.start(own, found)
        self._announced = announced


def advertisement_of(driver: Driver) -> Advertisement:
    """What discovery says about the driver's node."""
    record = driver.node.record
    return Advertisement(record.cluster, record.node_id, record.instance_id, record.endpoints)
