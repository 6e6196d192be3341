"""Which interfaces mDNS uses.

Each announcement and each answer is sent once per address chosen here, and all nodes on the link hear it. So the
default is loopback alone, and names and addresses are used as given. "all" leaves some out: on a host with containers,
most interfaces are bridges without any peers, and a node that used fifty of them would hear itself fifty times. One
IPv4 and one IPv6 address are used per interface; more would repeat each packet on the same link.
"""

from __future__ import annotations

import ipaddress
import socket
import struct
import sys
from collections.abc import Callable, Sequence

import ifaddr
from msgspec import Struct

from zmqagents._secrets import quoted
from zmqagents.endpoints import ip_or_none
from zmqagents.errors import ConfigError

MDNS_PORT = 5353  # RFC 6762 section 3, like both groups
MDNS_GROUP_IPV4 = "224.0.0.251"
MDNS_GROUP_IPV6 = "ff02::fb"

# More networks than a real host has, and few enough that sending on all of them is cheap.
MAX_INTERFACES = 8

# Interfaces with these prefixes lead to containers, virtual machines or tunnels. Docker calls its networks "br-...";
# a bridge made by an administrator ("br0") carries the host's own address, and is not excluded.
TUNNEL_PREFIXES = ("tailscale", "tap", "tun", "utun", "wg", "zt")
VIRTUAL_PREFIXES = (
    "awdl", "br-", "cali", "cni", "docker", "dummy", "flannel", "ifb", "kube", "llw", "lxc", "lxd", "podman",
    "vEthernet", "vbox", "veth", "virbr", "vmnet", "vnet", *TUNNEL_PREFIXES,
)  # fmt: skip


class NetworkInterface(Struct, frozen=True):
    """A network interface of this host."""

    name: str
    index: int
    addresses: tuple[str, ...]
    """IPv4 and IPv6 addresses, without zone."""
    networks: tuple[str, ...] = ()
    """The networks it reaches without a router, written with its own address: ``10.0.0.5/24``."""


class LocalAddress(Struct, frozen=True):
    """One address of one interface."""

    interface: str
    index: int
    address: str

    @property
    def is_ipv6(self) -> bool:
        """Whether it uses the IPv6 multicast group."""
        return ":" in self.address

    @property
    def is_loopback(self) -> bool:
        """Whether packets from here never leave the host."""
        return ipaddress.ip_address(self.address).is_loopback


class Choice(Struct, frozen=True):
    """The result of ``choose``."""

    addresses: tuple[LocalAddress, ...]
    broken: tuple[tuple[str, OSError], ...] = ()
    """Requested interfaces without multicast, with the system's error."""
    over_cap: tuple[str, ...] = ()
    """Interfaces that "all" left out because there are too many."""


Probe = Callable[[LocalAddress], OSError | None]


def choose(wanted: Sequence[str], adapters: Sequence[NetworkInterface], probe: Probe) -> Choice:
    """Return the addresses for ``wanted``: ("all",), or any of "loopback", names ("eth0") and addresses ("10.0.0.5").

    Raises ConfigError for a name or address that this host doesn't have, and lists those it has.
    """
    if "all" in wanted:
        if len(wanted) > 1:
            raise ConfigError(
                f"interfaces is {quoted(list(wanted))}, but 'all' can't be combined with other entries: write"
                " interfaces='all'"
            )
        return _choose_all(adapters, probe)
    groups: list[list[LocalAddress]] = []
    for entry in dict.fromkeys(wanted):
        if entry == "loopback":
            groups += [group for adapter in adapters if (group := _one_per_family(adapter, loopback=True))]
        else:
            groups.append(_named(entry, adapters))
    working: dict[LocalAddress, None] = {}
    broken: list[tuple[str, OSError]] = []
    for group in groups:
        usable, error = _probed(group, probe)
        working.update(dict.fromkeys(usable))
        if error is not None:
            broken.append((group[0].interface, error))
    return Choice(tuple(working), tuple(broken))


def joinable(addresses: Sequence[LocalAddress]) -> Sequence[LocalAddress]:
    """Return the addresses whose multicast groups zeroconf should join.

    Given both families, it listens on one IPv6 socket, on which macOS can't join the IPv4 group. So a Mac uses IPv4
    alone, unless that would leave it with loopback on an IPv6-only network.
    """
    loopback_indexes = {local.index for local in addresses if local.is_loopback}  # lo0 also has the address fe80::1
    external = [local for local in addresses if local.index not in loopback_indexes]
    needs_ipv6 = all(local.is_ipv6 for local in external or addresses)
    if sys.platform == "darwin" and not needs_ipv6:
        return [local for local in addresses if not local.is_ipv6]
    return addresses


def with_permission_hint(advice: str) -> str:
    """Return the advice for failed multicast. On macOS, add the permission without which sending to the LAN fails."""
    hint = "On macOS, also allow your terminal or IDE in System Settings > Privacy & Security > Local Network"
    return f"{advice}. {hint}" if sys.platform == "darwin" else advice


def list_adapters() -> list[NetworkInterface]:
    """Return the interfaces of this host that have an address."""
    adapters = []
    for adapter in ifaddr.get_adapters():
        texts = [ip.ip if isinstance(ip.ip, str) else ip.ip[0] for ip in adapter.ips]
        name = adapter.nice_name if sys.platform == "win32" else adapter.name
        addresses = tuple(text.partition("%")[0] for text in texts)
        prefixes = [ip.network_prefix for ip in adapter.ips]
        networks = tuple(f"{address}/{prefix}" for address, prefix in zip(addresses, prefixes, strict=True))
        adapters.append(NetworkInterface(name, adapter.index or 0, addresses, networks))
    return adapters


def multicast_error(local: LocalAddress) -> OSError | None:
    """Return why the mDNS group can't be reached from this address; None if it can. Sends nothing."""
    family = socket.AF_INET6 if local.is_ipv6 else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            bind_for_multicast(probe, local)
            probe.connect(group_address(local))
    except OSError as error:
        return error
    return None


def bind_for_multicast(sock: socket.socket, local: LocalAddress) -> None:
    """Bind to a free port of the address, and send multicast through its interface. Raises OSError."""
    if local.is_ipv6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, local.index)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)  # RFC 6762 section 11
        link_local = ipaddress.ip_address(local.address).is_link_local
        sock.bind((local.address, 0, 0, local.index if link_local else 0))
    else:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(local.address))
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, struct.pack("B", 255))  # RFC 6762 section 11
        sock.bind((local.address, 0))


def group_address(local: LocalAddress) -> tuple[str, int] | tuple[str, int, int, int]:
    """Return the multicast group and port for packets from this address."""
    if local.is_ipv6:
        return (MDNS_GROUP_IPV6, MDNS_PORT, 0, local.index)
    return (MDNS_GROUP_IPV4, MDNS_PORT)


def _choose_all(adapters: Sequence[NetworkInterface], probe: Probe) -> Choice:
    """Choose loopback and up to MAX_INTERFACES others; virtual ones only if there are no real ones."""
    loopback: list[LocalAddress] = []
    real: list[list[LocalAddress]] = []
    virtual: list[list[LocalAddress]] = []
    for adapter in adapters:
        loopback += _probed(_one_per_family(adapter, loopback=True), probe)[0]
        usable = _probed(_one_per_family(adapter, loopback=False), probe)[0]
        if usable:
            (virtual if adapter.name.startswith(VIRTUAL_PREFIXES) else real).append(usable)
    better = real or virtual
    chosen = [address for group in better[:MAX_INTERFACES] for address in group]
    return Choice((*loopback, *chosen), over_cap=tuple(group[0].interface for group in better[MAX_INTERFACES:]))


def _named(wanted: str, adapters: Sequence[NetworkInterface]) -> list[LocalAddress]:
    """Return the address itself, or one IPv4 and one IPv6 address of the named interface."""
    wanted_ip = ip_or_none(wanted.partition("%")[0])
    for adapter in adapters:
        if wanted_ip is None and adapter.name == wanted:
            addresses = _one_per_family(adapter, loopback=True) + _one_per_family(adapter, loopback=False)
            if not addresses:
                raise ConfigError(f"the interface {wanted!r} has no IP address: bring it up, or name another")
            return addresses
        if wanted_ip is not None and any(ip_or_none(address) == wanted_ip for address in adapter.addresses):
            return [LocalAddress(adapter.name, adapter.index, str(wanted_ip))]
    there = ", ".join(f"{adapter.name} ({', '.join(adapter.addresses)})" for adapter in adapters if adapter.addresses)
    raise ConfigError(
        f"this host has no interface or address {quoted(wanted)}: write one of {there}, 'loopback' or 'all'"
    )


def _one_per_family(adapter: NetworkInterface, *, loopback: bool) -> list[LocalAddress]:
    """Return the first IPv4 and the first IPv6 address, either among the loopback addresses or among the others."""
    chosen: dict[int, LocalAddress] = {}
    for address in adapter.addresses:
        ip = ipaddress.ip_address(address)
        if ip.is_loopback == loopback:
            chosen.setdefault(ip.version, LocalAddress(adapter.name, adapter.index, address))
    return [chosen[version] for version in sorted(chosen)]


def _probed(group: Sequence[LocalAddress], probe: Probe) -> tuple[list[LocalAddress], OSError | None]:
    """Return the addresses that support multicast, and an error if none does.

    One failure is normal: IPv6 multicast fails on every Linux loopback.
    """
    errors = {address: probe(address) for address in group}
    usable = [address for address, error in errors.items() if error is None]
    first = next((error for error in errors.values() if error is not None), None)
    return usable, None if usable else first
