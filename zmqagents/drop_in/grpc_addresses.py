"""Turns gRPC's addresses into endpoints. Their syntax is that of ``doc/naming.md`` in gRPC's repository.

gRPC's server takes no scheme. Here the host takes what a worker does, since programs give both the same address. Both
also take our own ``sealed://HOST:PORT``.
"""

from __future__ import annotations

import re
import socket

from zmqagents._secrets import quoted
from zmqagents.endpoints import SEALED, TCP, Endpoint, ip_or_none, parse_endpoint
from zmqagents.errors import ConfigError

_LOCALHOST = "localhost"
_LOOPBACK = "127.0.0.1"
_ANY_IPV4 = "0.0.0.0"  # noqa: S104 - the user may write it

# A path has a colon, so 'dns:50051' is a machine that is called "dns".
_URI = re.compile(r"(?P<scheme>dns|ipv4|ipv6):(?://(?P<authority>[^/]*))?/?(?P<path>.*:.*)?")
_WITHOUT_TCP = re.compile(r"(unix|unix-abstract|vsock|xds):(?!\d+$)")


def scheme_of(address: str) -> str:
    """Return SEALED if the address names a sealed forwarder, and else TCP."""
    return SEALED if str(address).strip().lower().startswith(SEALED) else TCP


def endpoints_to_dial(address: str) -> list[Endpoint]:
    """Return the endpoints of a worker's ``host_address``, whose ports may be 0. Raises ConfigError.

    ``localhost`` stands for the loopback address of either family. The worker chooses one when it starts.
    """
    endpoints = []
    for endpoint in _parse("host_address", address):
        if not _is_wildcard(endpoint):
            endpoints.append(endpoint)
        elif endpoint.is_ipv6:  # programs give their host and their workers one address
            endpoints.append(Endpoint(_LOCALHOST, endpoint.port))
        else:
            endpoints.append(Endpoint(_LOOPBACK, endpoint.port))
    return endpoints


def endpoints_to_bind(address: str) -> list[Endpoint]:
    """Return the numeric endpoints of a host's ``address``, whose ports may be 0. Raises ConfigError."""
    endpoints = [numeric for endpoint in _parse("address", address) for numeric in _resolve(endpoint, address)]
    return list(dict.fromkeys(endpoints))


def with_ipv6(endpoints: list[Endpoint]) -> list[Endpoint]:
    """Replace ``0.0.0.0`` with ``[::]`` if that listens on both families here, as gRPC's server does."""
    if not socket.has_dualstack_ipv6():
        return endpoints
    widened = (Endpoint("::", port) if host == _ANY_IPV4 else Endpoint(host, port) for host, port in endpoints)
    return list(dict.fromkeys(widened))


def _parse(argument: str, address: str) -> list[Endpoint]:
    text = str(address).strip()
    given = f"{argument}={quoted(address)}"
    if _WITHOUT_TCP.match(text):
        raise ConfigError(f"{given}: write HOST:PORT, such as 'localhost:50051'. Only TCP and DNS are supported")
    targets = [text]
    uri = _URI.fullmatch(text)
    if scheme_of(text) == SEALED:
        targets = [text[len(SEALED) :]]
    elif uri is not None and uri["path"]:
        if uri["authority"]:
            raise ConfigError(f"{given}: write HOST:PORT without a DNS server, since the system's resolver is used")
        targets = [uri["path"]]
        if uri["scheme"] != "dns":
            targets = uri["path"].removesuffix(",").split(",")
    try:
        return [_parse_target(target) for target in targets]
    except ConfigError:
        raise ConfigError(
            f"{given}: write HOST:PORT, such as 'localhost:50051', with a port up to 65535. It may follow 'dns:', and"
            " a list of them may follow 'ipv4:' or 'ipv6:'"
        ) from None


def _parse_target(target: str) -> Endpoint:
    name, _, port_text = target.rpartition(":")
    if port_text == "0":  # which `parse_endpoint` refuses
        host = parse_endpoint(f"tcp://{name}:1").host
        port = 0
    else:
        host, port = parse_endpoint(f"tcp://{target}")
    if host.lower() == _LOCALHOST:
        host = _LOCALHOST
    return Endpoint(host, port)


def _is_wildcard(endpoint: Endpoint) -> bool:
    address = ip_or_none(endpoint.host)
    return address is not None and address.is_unspecified


def _resolve(endpoint: Endpoint, address: str) -> list[Endpoint]:
    if _is_wildcard(endpoint) and not socket.has_dualstack_ipv6():  # gRPC, too, accepts [::] without IPv6
        return [Endpoint(_ANY_IPV4, endpoint.port)]
    if endpoint.host == _LOCALHOST:  # whatever the system's resolver says
        return [Endpoint(_LOOPBACK, endpoint.port)]
    if ip_or_none(endpoint.host) is not None:
        return [endpoint]
    try:
        answers = socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG)
    except OSError as error:
        raise ConfigError(
            f"address={quoted(address)} does not resolve: {error}. Write '0.0.0.0:{endpoint.port}' to listen on all"
            " addresses of this machine"
        ) from None
    return [Endpoint(str(answer[4][0]), endpoint.port) for answer in answers]
