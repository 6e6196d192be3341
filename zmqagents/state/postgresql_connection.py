"""Connects psycopg on any event loop, and without that loop's default executor.

By itself it resolves host names in that executor, and refuses the default loop of Windows, which can't poll sockets.
Its ``connect_timeout`` would also expire while a handler blocks the loop. So it connects on a loop of its own.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from contextlib import closing
from typing import Any

from psycopg import AsyncConnection, OperationalError
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from zmqagents._platform.threads import in_daemon_thread
from zmqagents._secret_files import failed_login, read_password
from zmqagents.state.addresses import resolve_addresses


async def connect(conninfo: str, password_file: str, **options: Any) -> AsyncConnection[Any]:
    """Open a connection.

    ``password_file`` holds only a password, and overrides any other. It is read each time, so that a password can be
    rotated without a restart. Without it, libpq looks for the password itself, as in ``.pgpass``.
    """
    conninfo = await _with_addresses(conninfo)
    if not password_file:
        return await _connect(conninfo, options)
    try:
        password = read_password(password_file)
    except OSError as error:  # retried like an outage: the file may be in the middle of its replacement
        raise OperationalError(str(error)) from None
    try:
        return await _connect(make_conninfo(conninfo, password=password), options)
    except OperationalError as error:
        raise OperationalError(failed_login(password_file, error)) from None


async def _connect(conninfo: str, options: dict[str, Any]) -> AsyncConnection[Any]:
    def on_selector_loop() -> AsyncConnection[Any]:
        with closing(asyncio.SelectorEventLoop()) as loop:
            return loop.run_until_complete(AsyncConnection.connect(conninfo, **options))

    return await in_daemon_thread(on_selector_loop, "zmqagents-postgresql-connect", lambda late: late.pgconn.finish())


async def _with_addresses(conninfo: str) -> str:
    """Add ``hostaddr``, with one attempt for each address. ``host`` stays, for TLS and the password file."""
    given = conninfo_to_dict(conninfo)
    hosts = _listed(given, "host")
    ports = _listed(given, "port")
    has_addresses = any(_listed(given, "hostaddr"))
    is_malformed = len(ports) not in (1, len(hosts))  # psycopg reports that
    if has_addresses or is_malformed or all(map(_is_local_socket, hosts)):
        return conninfo
    attempts: list[tuple[str, str, str]] = []
    failure = ""
    for host, port in zip(hosts, ports if len(ports) > 1 else ports * len(hosts), strict=True):
        try:
            if _is_local_socket(host):
                addresses = [""]
            else:
                addresses = await resolve_addresses(host)
        except OSError as error:  # the other hosts may still be reachable
            failure = f"failed to resolve host {host!r}: {error}"
        else:
            attempts += ((host, port, address) for address in addresses)
    if not attempts:
        raise OperationalError(failure)
    host, port, hostaddr = map(",".join, zip(*attempts, strict=True))
    return make_conninfo(conninfo, host=host, hostaddr=hostaddr, port=port if any(ports) else None)


def _listed(given: Mapping[str, object], name: str) -> list[str]:
    """Return the values of a parameter that has one for each host, from the URL or else from the environment."""
    return str(given.get(name, os.environ.get(f"PG{name.upper()}", ""))).split(",")


def _is_local_socket(host: str) -> bool:
    return not host or host.startswith(("/", "@")) or host[1:3] in (":/", ":\\")
