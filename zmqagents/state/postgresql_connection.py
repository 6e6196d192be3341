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
from zmqagents._secret_files import read_passwords
from zmqagents._secrets import masked
from zmqagents.state.addresses import resolve_addresses
from zmqagents.state.postgresql_passfile import Passfile


async def connect(conninfo: str, password_file: str, **options: Any) -> AsyncConnection[Any]:
    """Open a connection. If a server refuses the login, the password file's other readings are tried.

    ``password_file`` holds only a password, and overrides any other. Without it, libpq's own file applies.
    """
    conninfo = await _with_addresses(conninfo)
    if password_file:
        return await _connect_with_file(conninfo, password_file, options)
    given = conninfo_to_dict(conninfo)
    passfile = Passfile(given)  # read for each connection, as libpq does, so that a password can be rotated
    if not passfile.may_be_misread:
        return await _connect(conninfo, options)
    # One server at a time: each may have its own password, and psycopg reports only the last one's refusal.
    failures: list[OperationalError] = []
    for server in _servers(given):
        attempt = make_conninfo(conninfo, **server)
        try:
            return await _connect(attempt, options)
        except OperationalError as error:
            failures.append(error)
            refused = error.pgconn
        if refused is None or not (refused.needs_password or refused.used_password):
            continue  # the server is down, or the failure came before the password
        for password in passfile.other_passwords(refused):
            try:
                return await _connect(make_conninfo(attempt, password=password), options)
            except OperationalError as error:
                failures.append(error)
    # A connection error has no SQLSTATE to tell a wrong reading from a real fault, such as a missing database.
    raise OperationalError("; ".join(dict.fromkeys(map(str, failures))))


async def _connect_with_file(conninfo: str, path: str, options: dict[str, Any]) -> AsyncConnection[Any]:
    try:  # libpq would cut the parameters off at a NUL, which the literal reading of UTF-16 has
        passwords = [reading.decode(errors="replace") for reading in read_passwords(path) if b"\0" not in reading]
    except OSError as error:  # retried like an outage: the file may be in the middle of its replacement
        raise OperationalError(str(error)) from None
    failures: list[str] = []
    for password in passwords:
        try:
            return await _connect(make_conninfo(conninfo, password=password), options)
        except OperationalError as error:
            failures.append(str(error))
    reasons = "; ".join(dict.fromkeys(failures)) or "it is not text"
    raise OperationalError(f"with the password file {masked(path)}: {reasons}")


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


def _servers(given: Mapping[str, object]) -> list[dict[str, str]]:
    """Return the parameters that select each server of a list. Without a valid list, there is one empty set."""
    listed = {name: _listed(given, name) for name in ("host", "hostaddr", "port")}
    lists = {name: values for name, values in listed.items() if len(values) > 1}
    if len(set(map(len, lists.values()))) != 1 or list(lists) == ["port"]:
        return [{}]
    return [dict(zip(lists, values, strict=True)) for values in zip(*lists.values(), strict=True)]


def _is_local_socket(host: str) -> bool:
    return not host or host.startswith(("/", "@")) or host[1:3] in (":/", ":\\")
