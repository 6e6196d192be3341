"""Finds the Redis primary that has our keys: a single server, one that Sentinel names, or a node of a cluster.

redis-py's Sentinel and cluster clients discover it. Requests then use one plain connection, because WAIT counts only
the writes of its own connection, and because retries have to go through the session (server.py).
"""

from __future__ import annotations

import inspect
import re
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias
from urllib.parse import unquote, urlsplit

from redis.asyncio.cluster import ClusterNode, RedisCluster
from redis.asyncio.connection import parse_url
from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import Sentinel
from redis.backoff import NoBackoff

from zmqagents.state.redis_connection import TcpConnection, TlsConnection, on_private_loop
from zmqagents.state.redis_scripts import TAG
from zmqagents.state.urls import replica_count

Address: TypeAlias = tuple[str, int]

_LOGIN = ("username", "password", "password_file")
_DISCOVERY_S = 1.0  # for one sentinel or cluster node, before the next is asked


class Topology:
    """The servers that a URL names. Raises ValueError for an invalid one."""

    def __init__(self, url: str) -> None:
        parts = re.fullmatch(r"(\w+)(?:\+(\w+))?://([^/?#]*@)?([^/?#]*)([^?#]*)(.*)", url, re.DOTALL)
        if parts is None:
            raise ValueError("write redis://host:6379/0")
        scheme, kind, user, hosts, path, query = parts.groups("")
        if "," in hosts and not kind:
            raise ValueError("for several hosts, write redis+sentinel://one,two/service or redis+cluster://one,two")
        self._service = ""
        if kind == "sentinel":
            self._service, _, database = unquote(path[1:]).partition("/")
            path = f"/{database}"
            if not self._service:
                raise ValueError("name the monitored primary: redis+sentinel://one:26379,two:26379/service")
        self._seeds = [_address(host, 26379 if self._service else 6379) for host in hosts.split(",")] if kind else []
        self._nodes: list[Address] = []
        self._options: dict[str, Any] = dict(parse_url(f"{scheme}://{user}{hosts.split(',')[0]}{path}{query}"))
        self._is_tls = scheme == "rediss"
        self._connection_class = self._options.pop("connection_class", None)
        if scheme != "unix":
            self._connection_class = TlsConnection if self._is_tls else TcpConnection
        self._sentinel_login = {name: self._options.pop(f"sentinel_{name}", None) for name in _LOGIN}
        self._options.pop("max_connections", None)  # an option of pools
        self.replicas = replica_count(self._options.pop("replicas", "0"))
        self.is_direct = not kind
        """Whether the URL names the server itself, which may still turn out to be a cluster node."""
        self.has_database_name = scheme != "unix" and bool(path.strip("/")) and "db" not in self._options
        try:
            self._connection_class(**{name: value for name, value in self._options.items() if name != "password_file"})
        except TypeError as error:
            raise ValueError(f"{error}; the options are those of redis.asyncio.Connection") from None

    @property
    def can_discover(self) -> bool:
        """Whether there are sentinels or cluster nodes to ask."""
        return bool(self._seeds or self._nodes)

    def connection(self, address: Address | None) -> Any:
        """An unopened connection to that server, or to the URL's own. Raises OSError for a missing password file."""
        # A socket timeout would also expire while a handler blocks the event loop.
        options = {"socket_timeout": None, "socket_connect_timeout": None, **_with_password(self._options)}
        if address is not None:
            options["host"], options["port"] = address
        return self._connection_class(**{**options, "retry": Retry(NoBackoff(), 0), "decode_responses": False})

    def learn(self, nodes: str) -> None:
        """Remember the nodes in a response to CLUSTER NODES: the one in the URL may die."""
        if "path" not in self._options:
            own = self._options.get("host", "localhost")
            found = re.findall(r"\w{40} (\S*):([1-9]\d*)@\d+,?([^,\s]*)", nodes)  # id ip:port@bus[,hostname]
            self._nodes = [(name or ip or own, int(port)) for ip, port, name in found]

    async def discover(self) -> Address:
        """The current primary. Raises what redis-py does."""
        options = {name: value for name, value in self._options.items() if name.startswith("ssl_")}
        options.update(ssl=self._is_tls, socket_timeout=_DISCOVERY_S, socket_connect_timeout=_DISCOVERY_S)
        options.update(retry=Retry(NoBackoff(), 0))
        return await on_private_loop(partial(self._ask_sentinels if self._service else self._ask_cluster, options))

    async def _ask_sentinels(self, options: dict[str, Any]) -> Address:
        sentinel = Sentinel(self._seeds, sentinel_kwargs=options | _with_password(self._sentinel_login))
        try:
            host, port = await sentinel.discover_master(self._service)
            return host, port
        finally:
            for client in sentinel.sentinels:
                await client.aclose()

    async def _ask_cluster(self, options: dict[str, Any]) -> Address:
        known = inspect.signature(RedisCluster.__init__).parameters.keys() - {"host", "port", "db"}
        cluster = RedisCluster(
            startup_nodes=[ClusterNode(*address) for address in dict.fromkeys(self._nodes + self._seeds)],
            require_full_coverage=False,
            **{name: value for name, value in (_with_password(self._options) | options).items() if name in known},
        )
        try:
            await cluster.initialize()
            node: Any = cluster.get_node_from_key(TAG)
            return node.host, int(node.port)
        finally:
            await cluster.aclose()


def _with_password(options: dict[str, Any]) -> dict[str, Any]:
    """The file is read for each connection, so that a password can be rotated without a restart."""
    options = dict(options)
    if path := options.pop("password_file", None):
        options["password"] = Path(path).read_bytes().rstrip(b"\r\n")
    return options


def _address(text: str, default_port: int) -> Address:
    place = urlsplit(f"//{text.strip()}")
    if not place.hostname:
        raise ValueError("a host name is missing")
    return place.hostname, place.port or default_port
