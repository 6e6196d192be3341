"""The DNS-SD record of a node (SPEC.md section 6.6), and which parts of other nodes' records are trusted.

The endpoints are in the TXT record because each address has a port of its own, and an SRV record has only one port. The
A and AAAA records repeat the addresses for other tools. A link-local IPv6 address is used only by nodes that have one
interface beyond loopback: with two, nobody knows which one it belongs to. Host names are ignored: a forged packet
must not cause DNS queries.

Anybody on the link can send such records. Malformed ones are dropped and counted. The others are still only hints,
which are checked in the handshake. Only addresses on this host's own networks are used; otherwise one packet
could make a whole cluster connect to any address on the internet.
"""

from __future__ import annotations

import ipaddress
from collections import Counter
from itertools import takewhile
from typing import TYPE_CHECKING

from msgspec import Struct

from zmqagents._logging import Log
from zmqagents.discovery.base import DiscoveredPeer
from zmqagents.endpoints import Endpoint, IPAddress, ip_or_none, parse_endpoint
from zmqagents.errors import ConfigError
from zmqagents.protocol.wire.ids import NODE_ID_BYTES, is_node_id

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from zmqagents.discovery.base import Advertisement


TXT_VERSION = b"1"
MAX_CLUSTER_BYTES = 200  # a TXT string holds 255 bytes, including its key (RFC 6763 section 6.1)
MAX_INSTANCE_BYTES = 64  # enough to tell processes apart in a list
MAX_ENDPOINTS = 16  # IPv4 and IPv6 of eight interfaces
MAX_FOLDER_IDS = 8
MAX_TXT_BYTES = 1300  # what fits into an Ethernet frame: RFC 6763 section 6.2
MAX_NAMED = 3  # other clusters named in a hint
MAX_PEERS = 4096  # nodes that are remembered, some 10 MB at worst; the oldest is dropped first


class MalformedRecordError(ValueError):
    """A TXT record that this program would never write."""


class TxtRecord(Struct, frozen=True):
    """A parsed TXT record."""

    cluster: str
    node_id: bytes
    endpoints: tuple[tuple[IPAddress, int], ...]
    folder_ids: frozenset[str] = frozenset()


def write_txt(own: Advertisement) -> dict[str, bytes]:
    """Return the keys and values of the TXT record. Raises ConfigError for what can't be advertised."""
    cluster = own.cluster.encode()
    if not 1 <= len(cluster) <= MAX_CLUSTER_BYTES:
        raise ConfigError(f"the cluster name has {len(cluster)} bytes: write 1 to {MAX_CLUSTER_BYTES}")
    if not is_node_id(own.node_id):
        raise ConfigError(f"{own.node_id!r} is not a node id: it takes {NODE_ID_BYTES} bytes, the first not zero")
    txt = {
        "txtvers": TXT_VERSION,
        "cluster": cluster,
        "node": own.node_id.hex().encode(),
        "instance": own.instance_id.encode("utf-8", "replace")[:MAX_INSTANCE_BYTES].decode("utf-8", "ignore").encode(),
    }
    if own.folder_ids:
        txt["folder"] = ",".join(own.folder_ids[:MAX_FOLDER_IDS]).encode()
    for number, (address, port) in enumerate(dialable(own.endpoints)):
        plain = str(address).partition("%")[0]  # a zone has a meaning on this host only
        txt[f"e{number}"] = str(Endpoint(plain, port)).removeprefix("tcp://").encode()
    return txt


def dialable(endpoints: Sequence[str]) -> list[tuple[IPAddress, int]]:
    """Return the first MAX_ENDPOINTS endpoints with addresses; those with names are left out.

    Raises ConfigError for an address that nobody can connect to, such as 0.0.0.0.
    """
    result = []
    for endpoint in endpoints:
        host, port = parse_endpoint(endpoint)
        address = ip_or_none(host)
        if address is not None:
            if address.is_unspecified or address.is_multicast:
                raise ConfigError(f"{endpoint!r} can't be dialled by others: advertise an address of this host")
            result.append((address, port))
    return result[:MAX_ENDPOINTS]


def read_txt(text: bytes) -> TxtRecord | None:
    """Parse a TXT record. None for an unknown version of the layout; raises MalformedRecordError."""
    if len(text) > MAX_TXT_BYTES:
        raise MalformedRecordError(f"{len(text)} bytes")
    keys = _split(text)
    if keys.get(b"txtvers") != TXT_VERSION:
        if b"txtvers" not in keys:
            raise MalformedRecordError("no txtvers")
        return None
    cluster, node = keys.get(b"cluster", b""), keys.get(b"node", b"")
    if not 1 <= len(cluster) <= MAX_CLUSTER_BYTES:
        raise MalformedRecordError("no cluster")
    try:
        name, node_id = cluster.decode(), bytes.fromhex(node.decode("ascii"))
    except ValueError as error:
        raise MalformedRecordError(f"cluster or node: {error}") from error
    if not is_node_id(node_id) or len(node) != 2 * NODE_ID_BYTES:
        raise MalformedRecordError("no node id")
    texts = [keys[key] for number in range(MAX_ENDPOINTS) if (key := f"e{number}".encode()) in keys]
    folder_ids = frozenset(keys.get(b"folder", b"").decode("latin-1").split(",")) - {""}
    return TxtRecord(name, node_id, tuple(_read_endpoint(endpoint) for endpoint in texts), folder_ids)


class PeerFilter:
    """Filters discovered peers: only new and plausible ones pass. It remembers at most MAX_PEERS.

    ``host_addresses`` are all addresses of this host, and ``networks`` the networks it is on. With
    ``loopback_only``, nothing else is used. ``zone`` is the only interface beyond loopback, if there is just one.
    """

    def __init__(
        self,
        own: Advertisement,
        *,
        host_addresses: Iterable[str],
        networks: Iterable[str],
        loopback_only: bool,
        zone: str | None,
    ) -> None:
        self.own = own
        self.malformed = 0
        self._zone = zone
        self._host = {ipaddress.ip_address(address) for address in host_addresses}
        self._networks = [ipaddress.ip_network(network, strict=False) for network in networks]
        self._log = Log(__name__)
        self._loopback_only = loopback_only
        self._known: dict[str, DiscoveredPeer] = {}
        self.others: dict[str, str] = {}
        """Other clusters, by the name of the instance. The own cluster's name stands for another folder."""

    def peer_of(
        self, name: str, text: bytes, *, addresses: Sequence[str] = (), port: int | None = None
    ) -> DiscoveredPeer | None:
        """Return the peer in the record of the instance ``name``; None if it says nothing new. Never raises.

        ``addresses`` and ``port`` come from its A, AAAA and SRV records.
        """
        try:
            record = read_txt(text)
        except MalformedRecordError as error:
            self.reject(name, str(error))
            return None
        if record is None or record.node_id == self.own.node_id:
            return None
        if record.cluster != self.own.cluster or self._is_in_other_folder(record):
            if len(self.others) < MAX_PEERS:
                self.others[name.lower()] = record.cluster
            return None
        pairs = record.endpoints or _product(addresses, port)
        endpoints = tuple(
            dict.fromkeys(
                str(Endpoint(host, number))
                for address, number in self._reachable(pairs)
                if (host := self._dialled_as(address)) is not None
            )
        )
        peer = DiscoveredPeer(endpoints, record.node_id, "mdns")
        key = name.lower()
        if not endpoints or self._known.get(key) == peer:
            return None
        if key not in self._known and len(self._known) >= MAX_PEERS:
            del self._known[next(iter(self._known))]
        self._known[key] = peer
        return peer

    def _is_in_other_folder(self, record: TxtRecord) -> bool:
        # A node without a folder has another key, and the failed handshake explains that better.
        return bool(record.folder_ids and self.own.folder_ids) and record.folder_ids.isdisjoint(self.own.folder_ids)

    def forget(self, name: str) -> None:
        """Forget an instance that is gone. If it appears again, it counts as new."""
        self._known.pop(name.lower(), None)
        self.others.pop(name.lower(), None)

    def repeat(self) -> None:
        """Let the next record of every instance pass, even if it says nothing new."""
        self._known.clear()

    def reject(self, name: str, why: str) -> None:
        """Count a malformed record, and log the first."""
        self.malformed += 1
        text = "A malformed mDNS record %.80r is ignored (%.80s); further ones are counted, not logged"
        self._log.warn_once("mdns-record-malformed", None, text, name, why)

    def _reachable(self, pairs: Sequence[tuple[IPAddress, int]]) -> list[tuple[IPAddress, int]]:
        """Drop addresses that lead to the wrong host, or off this host if only loopback is used.

        Loopback addresses of a peer are used only if it is on this host: it shares an address with this host,
        or has nothing but loopback. A peer that has other addresses is on another host. Then addresses that
        both hosts have, such as that of Docker's bridge, lead back to this host.
        """
        if self._loopback_only:
            return [pair for pair in pairs if pair[0].is_loopback or pair[0] in self._host]
        beyond = [pair for pair in pairs if not pair[0].is_loopback]
        foreign = [pair for pair in beyond if pair[0] not in self._host]
        if not foreign:
            return list(pairs)
        near = [pair for pair in foreign if self._is_near(pair[0])]
        if not near:
            text = (
                "Ignoring a process that mDNS found at %s, which is outside this host's networks: to connect to it, add"
                " it to seeds="
            )
            self._log.warn_once("mdns-peer-remote", None, text, foreign[0][0])
        return near

    def _is_near(self, address: IPAddress) -> bool:
        return address.is_link_local or any(address in network for network in self._networks)

    def _dialled_as(self, address: IPAddress) -> str | None:
        """Add the interface to a link-local IPv6 address; None if there are several to choose from."""
        if address.version == 4 or not address.is_link_local:
            return str(address)
        return None if self._zone is None else f"{address}%{self._zone}"


def clusters_seen(own: str, others: Iterable[str]) -> list[str]:
    """Return the other clusters with their numbers of processes, for people; at most MAX_NAMED.

    Those with the most similar names come first, then the largest.
    """

    def similarity(cluster_and_count: tuple[str, int]) -> tuple[int, int]:
        cluster, count = cluster_and_count
        return sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], zip(own, cluster, strict=False))), count

    def place(cluster: str) -> str:
        return "the unnamed cluster of another folder" if cluster == own else f"cluster {cluster!r:.80}"

    counts = sorted(Counter(others).items(), key=similarity, reverse=True)[:MAX_NAMED]
    return [
        f"{count} process{'es were' if count > 1 else ' was'} found in {place(cluster)}" for cluster, count in counts
    ]


def _split(text: bytes) -> dict[bytes, bytes]:
    """Return the keys and values of all strings; the first value counts (RFC 6763 section 6.4)."""
    keys: dict[bytes, bytes] = {}
    at = 0
    while at < len(text):
        end = at + 1 + text[at]
        if end > len(text):
            raise MalformedRecordError("a string is cut off")
        key, _equals, value = text[at + 1 : end].partition(b"=")
        keys.setdefault(key.lower(), value)
        at = end
    return keys


def _read_endpoint(text: bytes) -> tuple[IPAddress, int]:
    try:
        host, port = parse_endpoint(f"tcp://{text.decode('ascii')}")
    except ValueError as error:
        raise MalformedRecordError(f"endpoint: {error}") from error
    address = ip_or_none(host)
    if address is None or address.is_unspecified or address.is_multicast or "%" in host:
        raise MalformedRecordError(f"endpoint {host!r}")
    return address, port


def _product(addresses: Sequence[str], port: int | None) -> tuple[tuple[IPAddress, int], ...]:
    if not port:
        return ()
    plain = (ip_or_none(address.partition("%")[0]) for address in addresses)
    good = [ip for ip in plain if ip is not None and not ip.is_unspecified and not ip.is_multicast]
    return tuple((ip, port) for ip in good[:MAX_ENDPOINTS])
