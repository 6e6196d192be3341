"""Sends an mDNS packet and waits for it to come back: the kernel loops multicast back to listeners on the same host.

The packet is a query for a name that doesn't exist, so nobody answers. It passes the same firewall rules as the packets
of others. What switches and access points do with multicast can only be seen from another host.
"""

from __future__ import annotations

import secrets
import socket
import struct
import sys
import time

from zmqagents.discovery.interfaces import (
    MDNS_GROUP_IPV4,
    MDNS_GROUP_IPV6,
    MDNS_PORT,
    LocalAddress,
    bind_for_multicast,
    group_address,
)

ECHO_S = 1.0  # loops back within the kernel in microseconds
MAX_PACKET_BYTES = 9_000  # RFC 6762 section 17

_SERVICE = (b"_zmqagents", b"_tcp", b"local")
_TYPE_PTR, _CLASS_IN = 12, 1  # RFC 1035 section 3.2


def echo_error(local: LocalAddress) -> str:
    """Return why a packet from this address does not come back, or "" if it does."""
    packet, family = unanswerable_query(), socket.AF_INET6 if local.is_ipv6 else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as listener, socket.socket(family, socket.SOCK_DGRAM) as sender:
            _listen(listener, local)
            bind_for_multicast(sender, local)
            sender.sendto(packet, group_address(local))
            return "" if _receive(listener, packet) else f"nothing heard within {ECHO_S:g} s"
    except OSError as error:
        return error.strerror or str(error)


def unanswerable_query() -> bytes:
    """Return a DNS query (RFC 1035 section 4) for an instance with a random name."""
    labels = (secrets.token_hex(16).encode(), *_SERVICE)
    name = b"".join(bytes([len(label)]) + label for label in labels) + b"\0"
    return struct.pack("!6H", secrets.randbits(16), 0, 1, 0, 0, 0) + name + struct.pack("!2H", _TYPE_PTR, _CLASS_IN)


def _receive(listener: socket.socket, packet: bytes) -> bool:
    """Return whether the packet arrives within ECHO_S; other packets are ignored."""
    until_s = time.monotonic() + ECHO_S
    while (left_s := until_s - time.monotonic()) > 0:
        listener.settimeout(left_s)
        try:
            if listener.recv(MAX_PACKET_BYTES) == packet:
                return True
        except TimeoutError:
            return False
    return False


def _listen(sock: socket.socket, local: LocalAddress) -> None:
    """Let the socket receive the group's packets on that interface. Raises OSError.

    It is bound to the group, not to the wildcard, so that it takes no unicast answers from other mDNS programs.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if hasattr(socket, "SO_REUSEPORT"):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    anywhere = sys.platform == "win32"  # can't bind to a multicast group
    if local.is_ipv6:
        group = socket.inet_pton(socket.AF_INET6, MDNS_GROUP_IPV6)
        sock.bind(("::", MDNS_PORT) if anywhere else (MDNS_GROUP_IPV6, MDNS_PORT, 0, local.index))
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group + struct.pack("@I", local.index))
    else:
        group = socket.inet_aton(MDNS_GROUP_IPV4)
        sock.bind(("" if anywhere else MDNS_GROUP_IPV4, MDNS_PORT))
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group + socket.inet_aton(local.address))
