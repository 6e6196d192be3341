"""What a node binds and where it runs mDNS, as the addresses of its host come and go.

The host is polled. Change notifications would need separate code for each operating system.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from zmqagents.discovery.addresses import HostNetwork, this_host, to_bind
from zmqagents.discovery.interfaces import LocalAddress, choose, list_adapters, multicast_error
from zmqagents.endpoints import ip_or_none
from zmqagents.errors import ConfigError

POLL_S = 2.0  # peers give a lost connection about 3 s before they suspect this node


class NetworkState(NamedTuple):
    """The network of this host at one moment."""

    host: HostNetwork
    multicast: dict[str, tuple[LocalAddress, ...]]
    """The addresses that mDNS can use, for each entry of the setting ``interfaces`` that has any."""


def read_network(interfaces: Sequence[str]) -> NetworkState:
    """Read the current state of this host's network. Sends nothing. Raises OSError."""
    adapters = list_adapters()
    multicast = {}
    for interface in interfaces:
        with suppress(ConfigError):  # it is down or unplugged
            if addresses := choose((interface,), adapters, multicast_error).addresses:
                multicast[interface] = addresses
    return NetworkState(this_host(adapters), multicast)


def can_change(entries: Sequence[str]) -> bool:
    """Return whether any of these entries of ``listen`` and ``interfaces`` goes beyond loopback."""
    addresses = [ip_or_none(entry) for entry in entries if entry != "loopback"]
    return any(address is None or not address.is_loopback for address in addresses)


def to_rebind(listen: Sequence[str], host: HostNetwork, initial: Sequence[str]) -> tuple[str, ...]:
    """Return the addresses that a running node should bind, skipping missing interfaces.

    The ``initial`` addresses stay while the host has them, so plugging in a cable doesn't break a cluster on a VPN.
    """
    available: list[str] = []
    for entry in listen:
        with suppress(ConfigError):
            available += to_bind((entry,), host)
    present = {address for adapter in host.adapters for address in adapter.addresses}
    return to_bind([*available, *(address for address in initial if address in present)], host)
