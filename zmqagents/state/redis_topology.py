"""Finds the Redis primary that has our keys: a single server, one that Sentinel names, or a node of a cluster.

redis-py's cluster client or the sentinels name it. Requests then use one plain connection, because WAIT counts only
the writes of its own connection, and because retries have to go through the session (server.py).
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
from urllib.parse import unquote, urlsplit

from redis.asyncio.cluster import ClusterNode, RedisCluster
from redis.asyncio.connection import parse_url
from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import MasterNotFoundError
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, RedisClusterException, RedisError
from redis.exceptions import ConnectionError as RedisConnectionError

from zmqagents._secret_files import failed_login, read_password
from zmqagents.state.addresses import resolve_each
from zmqagents.state.redis_connection import TcpConnection, TlsConnection, on_private_loop
from zmqagents.state.redis_scripts import TAG
from zmqagents.state.redis_sentinel import Address, FailoverInProgressError, primary_of
from zmqagents.state.urls import replica_count

_LOGIN = ("username", "password", "password_file")
_DISCOVERY_S = 1.0  # for one sentinel or cluster node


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
        self.allows_data_loss = _is_true("allow_data_loss", self._options.pop("allow_data_loss", "false"))
        self.has_sentinels = kind == "sentinel"
        self.is_direct = not kind
        """Whether the URL names the server itself, which may still turn out to be a cluster node."""
        if scheme != "unix" and path.strip("/") and "db" not in self._options:  # redis-py would use database 0
            raise ValueError("Redis databases have numbers, not names. Write /0, which has any data of this URL")
        try:
            self._connection_class(**{name: value for name, value in self._options.items() if name != "password_file"})
        except (TypeError, RedisError) as error:
            raise ValueError(f"{error}; the options are those of redis.asyncio.Connection") from None

    @property
    def can_discover(self) -> bool:
        """Whether there are sentinels or cluster nodes to ask."""
        return bool(self._seeds or self._nodes)

    async def connect[T](self, address: Address | None, open_connection: Callable[[Any], Awaitable[T]]) -> T:
        """Pass ``open_connection`` an unopened connection to that server, or to the URL's own.

        Raises OSError if the password file can't be read.
        """
        # A socket timeout would also expire while a handler blocks the event loop.
        options = {"socket_timeout": None, "socket_connect_timeout": None, **self._options}
        options.update(retry=Retry(NoBackoff(), 0), decode_responses=False)
        if address is not None:
            options["host"], options["port"] = address
        return await _log_in(options, lambda login: open_connection(self._connection_class(**login)))

    def learn(self, nodes: str) -> None:
        """Remember the nodes in a response to CLUSTER NODES: the one in the URL may die."""
        if "path" not in self._options:
            own = self._options.get("host", "localhost")
            found = re.findall(r"\w{40} (\S*):([1-9]\d*)@\d+,?([^,\s]*)", nodes)  # id ip:port@bus[,hostname]
            self._nodes = [(name or ip or own, int(port)) for ip, port, name in found]

    async def discover(self) -> Address:
        """Find the current primary. Raises NameServerError, or what redis-py does."""
        options = {name: value for name, value in self._options.items() if name.startswith("ssl_")}
        options.update(ssl=self._is_tls, socket_timeout=_DISCOVERY_S, socket_connect_timeout=_DISCOVERY_S)
        options.update(retry=Retry(NoBackoff(), 0))
        if self._service:
            # Within a sentinel's timeout, a silent name server would look as if no sentinel were running.
            resolved = await resolve_each([host for host, _ in self._seeds])
            ask = partial(primary_of, self._service, self._seeds)
            return await on_private_loop(partial(_log_in, options | self._sentinel_login, ask), resolved)
        return await on_private_loop(partial(_log_in, self._options | options, self._ask_cluster), resolved={})

    async def _ask_cluster(self, options: dict[str, Any]) -> Address:
        known = inspect.signature(RedisCluster.__init__).parameters.keys() - {"host", "port", "db"}
        cluster = RedisCluster(
            startup_nodes=[ClusterNode(*address) for address in dict.fromkeys(self._nodes + self._seeds)],
            require_full_coverage=False,
            **{name: value for name, value in options.items() if name in known},
        )
        try:
            await cluster.initialize()
            node: Any = cluster.get_node_from_key(TAG)
            return node.host, int(node.port)
        finally:
            await cluster.aclose()


async def _log_in[T](options: dict[str, Any], attempt: Callable[[dict[str, Any]], Awaitable[T]]) -> T:
    """Call ``attempt`` with the options, and the password in their ``password_file``.

    The file is read each time, so that a password can be rotated without a restart.
    """
    options = dict(options)
    path = options.pop("password_file", None)
    if not path:
        return await attempt(options)
    try:
        return await attempt({**options, "password": read_password(path)})
    except (RedisConnectionError, RedisClusterException) as error:
        if not _may_be_refusal(error):
            raise
        raise RedisConnectionError(failed_login(path, error)) from None


def _may_be_refusal(error: Exception) -> bool:
    """Return whether the password could be at fault."""
    if isinstance(error, FailoverInProgressError):
        return False
    # Discovery doesn't say reliably: a cluster client reports only the error of the last node that it tried.
    if isinstance(error, (MasterNotFoundError, RedisClusterException)):
        return True
    # On a Unix socket, older releases of redis-py wrap the refusal in a ConnectionError.
    return isinstance(error, AuthenticationError) or isinstance(error.__cause__, AuthenticationError)


def _is_true(option: str, value: str) -> bool:
    if value.lower() not in {"true", "false"}:
        raise ValueError(f"write {option}=true, or remove that option")
    return value.lower() == "true"


def _address(text: str, default_port: int) -> Address:
    address = urlsplit(f"//{text.strip()}")
    if not address.hostname:
        raise ValueError("a host name is missing")
    return address.hostname, address.port or default_port
