"""Which addresses a node binds, and which of them it advertises.

The setting ``"all"`` means the interfaces at which other hosts reach this one. Never advertised are:

* loopback addresses, unless there are no others: on another host they lead back to that host;
* bridges of Docker and virtual machines, and tunnels (``VIRTUAL_PREFIXES``), unless there is nothing better. Only
  containers of this host are behind a bridge, and they reach the real addresses, too. Moreover, every host with Docker
  has the same 172.17.0.1;
* IPv6 link-local addresses: they need the name of an interface, which differs between hosts. IPv4 link-local ones
  (169.254.0.0/16) are a last resort, as two hosts on one cable may have no others;
* addresses that can't be bound now, for instance while another host is still being asked for them.

A wildcard also accepts connections through tunnels, so it advertises those too, last.

Processes on this host connect to the same addresses; the packets don't leave the host. With ``"all"``, loopback is
bound but not advertised, so that ``tcp://127.0.0.1:port`` works as a seed.

Others try the addresses in this order: the interface with the default route first, then as the system lists them, IPv4
before IPv6. ``network`` follows changes while the node runs.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Callable, Sequence
from functools import cache
from typing import NamedTuple

from zmqagents._logging import Log
from zmqagents._platform.threads import resolve_tcp
from zmqagents._secrets import quoted
from zmqagents.discovery.advert import MAX_ENDPOINTS
from zmqagents.discovery.interfaces import MAX_INTERFACES, TUNNEL_PREFIXES, VIRTUAL_PREFIXES, NetworkInterface
from zmqagents.endpoints import Endpoint, ip_or_none, parse_endpoint
from zmqagents.errors import ConfigError

logger = Log()

LOOPBACK = "127.0.0.1"
_ANY = ("0.0.0.0", "::")  # noqa: S104 - the user may write it
_EXTERNAL = {
    socket.AF_INET: "203.0.113.1",
    socket.AF_INET6: "2001:db8::1",
}  # RFC 5737 and RFC 3849: reserved for documentation
_NO_PORT = 1  # placeholder while a text without a port is parsed as an endpoint


class HostNetwork(NamedTuple):
    """What the choice of addresses depends on."""

    adapters: Sequence[NetworkInterface]
    usable: Callable[[str], bool]
    """Whether an address can be bound now."""
    uplinks: Callable[[], Sequence[str]]
    """The addresses that have a default route. Only "all" and wildcards need them: the lookup names an outside address,
    which a sandbox or firewall may report as an attempt to connect."""


def to_bind(listen: Sequence[str], host: HostNetwork) -> tuple[str, ...]:
    """Return the addresses to bind for ``listen``: "all", "loopback", names of interfaces, addresses and wildcards.

    Raises ConfigError for a name that this host doesn't have, or that has no usable address.
    """
    chosen: list[str] = []
    for entry in listen:
        if entry == "all":
            chosen += [*_suitable(host), LOOPBACK]
        elif entry == "loopback":
            chosen.append(LOOPBACK)
        elif ip_or_none(entry) is not None:
            chosen.append(entry)
        else:
            chosen += _of_interface(entry, host)
    if "::" in chosen:  # includes IPv4
        chosen = [address for address in chosen if not _is_ipv4(address)]
    for wildcard in _ANY:
        if wildcard in chosen:  # includes all others of its family
            chosen = [address for address in chosen if address == wildcard or _is_ipv4(address) != _is_ipv4(wildcard)]
    return tuple(dict.fromkeys(chosen))


def to_advertise(bound: Sequence[str], host: HostNetwork) -> tuple[str, ...]:
    """Return the endpoints to advertise, best first; wildcards are replaced by the addresses they stand for."""
    found: list[str] = []
    for endpoint in bound:
        name, port = parse_endpoint(endpoint)
        if name not in _ANY:
            found.append(endpoint)
            continue
        suitable = [*_suitable(host), *_tunnels(host)] or ([LOOPBACK] if name == _ANY[0] else [LOOPBACK, "::1"])
        found += [str(Endpoint(address, port)) for address in suitable if name == "::" or _is_ipv4(address)]
    beyond = [endpoint for endpoint in found if not ipaddress.ip_address(parse_endpoint(endpoint)[0]).is_loopback]
    return tuple(dict.fromkeys(beyond or found))[:MAX_ENDPOINTS]


def advertised_as(advertise: Sequence[str], bound: Sequence[str], *, gossip: bool) -> tuple[str, ...]:
    """Return the endpoints for the setting ``advertise``, whose names were resolved. The default port is the bound one.

    An entry with a port is for data only: gossip then uses the same connection.
    """
    own_port = parse_endpoint(bound[0])[1]
    parsed = [_parse(text) for text in advertise]
    advertised = [str(Endpoint(name, port or own_port)) for name, port in parsed if not (gossip and port)]
    return tuple(dict.fromkeys(advertised))[:MAX_ENDPOINTS]


async def resolved(advertise: Sequence[str]) -> tuple[str, ...]:
    """Return ``advertise`` with its names resolved to addresses.

    Raises ConfigError for malformed entries and unknown names.
    """
    found: list[str] = []
    for text in advertise:
        name, port = _parse(text)
        address = ip_or_none(name)
        if address is None:
            found += [_format(ip, port) for ip in await _look_up(name)]
        elif address.is_unspecified or address.is_multicast:
            raise ConfigError(
                f"advertise={quoted(text)}: peers cannot connect to that: write an address or name of this host"
            )
        else:
            found.append(text)
    return tuple(found)


async def _look_up(name: str) -> list[str]:
    try:
        answers = await resolve_tcp(name, None)
    except (OSError, UnicodeError) as error:
        raise ConfigError(
            f"advertise={quoted(name)}: the name can't be looked up ({error}): write a name that others can look up"
            " too, or an address"
        ) from None
    addresses = list(dict.fromkeys(str(answer[4][0]) for answer in answers))
    # Debian and Ubuntu map a machine's own name to 127.0.1.1.
    if name.lower() != "localhost" and all(ipaddress.ip_address(address).is_loopback for address in addresses):
        logger.warning(
            "advertised-name-loopback",
            "advertise=%s resolves only to loopback here (%s), so other machines can't connect to it: write this"
            " machine's network address, correct /etc/hosts, or leave advertise out",
            quoted(name),
            ", ".join(addresses),
        )
    return addresses


def _parse(text: str) -> tuple[str, int | None]:
    """Return the name or address, and the port if there is one."""
    plain = text.strip().removeprefix("tcp://")
    address = ip_or_none(plain)
    if address is not None or ":" not in plain or plain.endswith("]"):
        bare = str(Endpoint(plain, _NO_PORT)) if address is not None else f"tcp://{plain}:{_NO_PORT}"
        return _endpoint(text, bare)[0], None
    return _endpoint(text, f"tcp://{plain}")


def _endpoint(text: str, endpoint: str) -> tuple[str, int]:
    try:
        return parse_endpoint(endpoint)
    except ConfigError:
        raise ConfigError(
            f"advertise={quoted(text)}: write addresses or names that others can dial, with a port if it differs from"
            " the listening port: '192.168.1.20', 'node1.example.org', '203.0.113.7:7600', '[2001:db8::7]:7600'"
        ) from None


def _format(address: str, port: int | None) -> str:
    return address if port is None else str(Endpoint(address, port)).removeprefix("tcp://")


def this_host(adapters: Sequence[NetworkInterface]) -> HostNetwork:
    """Return the current state of this host."""
    return HostNetwork(adapters, _can_bind, cache(_uplinks))


def _can_bind(address: str) -> bool:
    with socket.socket(socket.AF_INET if _is_ipv4(address) else socket.AF_INET6) as probe:
        try:
            probe.bind((address, 0))
        except OSError:
            return False
    return True


def _uplinks() -> list[str]:
    return [address for family in _EXTERNAL if (address := _uplink(family)) is not None]


def _uplink(family: socket.AddressFamily) -> str | None:
    """Return the local address of packets to the internet. Sends none."""
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((_EXTERNAL[family], 9))
            return str(probe.getsockname()[0])
    except OSError:
        return None


def _suitable(host: HostNetwork) -> list[str]:
    """Return the addresses at which other hosts reach this one, best first."""
    real: list[list[str]] = []
    virtual: list[list[str]] = []
    last: list[list[str]] = []
    uplinks = set(host.uplinks())
    # The interface with the default route comes first.
    for adapter in sorted(host.adapters, key=lambda interface: uplinks.isdisjoint(interface.addresses)):
        addresses = [ipaddress.ip_address(address) for address in adapter.addresses]
        beyond = [ip for ip in addresses if not ip.is_loopback and host.usable(str(ip))]
        routed = [str(ip) for ip in beyond if not ip.is_link_local]
        if routed:
            (virtual if adapter.name.startswith(VIRTUAL_PREFIXES) else real).append(routed)
        elif beyond:
            last.append([str(ip) for ip in beyond if ip.version == 4])
    chosen = [address for group in (real or virtual or last)[:MAX_INTERFACES] for address in group]
    return sorted(chosen, key=lambda address: not _is_ipv4(address))


def _tunnels(host: HostNetwork) -> list[str]:
    tunnels = [adapter for adapter in host.adapters if adapter.name.startswith(TUNNEL_PREFIXES)]
    addresses = [address for adapter in tunnels[:MAX_INTERFACES] for address in adapter.addresses]
    routed = [address for address in map(ipaddress.ip_address, addresses) if not address.is_link_local]
    return [str(address) for address in routed if host.usable(str(address))]


def _of_interface(name: str, host: HostNetwork) -> list[str]:
    """Return the addresses of one interface, without link-local IPv6 ones."""
    for adapter in host.adapters:
        if adapter.name == name:
            addresses = [ipaddress.ip_address(address) for address in adapter.addresses]
            found = [str(ip) for ip in addresses if (ip.version == 4 or not ip.is_link_local) and host.usable(str(ip))]
            if not found:
                raise ConfigError(f"listen={quoted(name)}: the interface has no address to listen on: bring it up")
            return sorted(found, key=lambda address: not _is_ipv4(address))
    there = ", ".join(adapter.name for adapter in host.adapters)
    raise ConfigError(
        f"listen={quoted(name)}: this host has no such interface: write one of {there}, 'loopback', 'all', or addresses"
        " without port, such as '127.0.0.1'"
    )


def _is_ipv4(address: str) -> bool:
    return ":" not in address
