"""Resolves the names of a store's servers, anew for each connection.

*Rejected:* using a name's last addresses while no name server responds. The connection may have broken because the name
was switched to a new primary, and the former one may still accept writes, which would be confirmed and then lost.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence

from zmqagents._platform.threads import resolve_tcp


class NameServerError(OSError):
    """No name server responds, so the servers that it would name may well be running."""


async def resolve_addresses(host: str) -> list[str]:
    """Return the IP addresses of a host. Raises OSError."""
    try:
        found = await resolve_tcp(host, None)
    except UnicodeError as error:
        raise OSError(f"invalid host name: {error}") from None
    return list(dict.fromkeys(_text_of(address) for *_, address in found))


async def resolve_each(hosts: Sequence[str]) -> dict[str, list[str] | BaseException]:
    """Return each host's addresses, or why it has none. Raises NameServerError if that keeps all from having any."""
    answers = await asyncio.gather(*map(resolve_addresses, hosts), return_exceptions=True)
    if not any(isinstance(answer, list) for answer in answers):
        for host, answer in zip(hosts, answers, strict=True):
            if isinstance(answer, socket.gaierror) and answer.errno == socket.EAI_AGAIN:
                raise NameServerError(f"failed to resolve host {host!r}: {answer}")
    return dict(zip(hosts, answers, strict=True))


def _text_of(address: tuple[object, ...]) -> str:
    has_ipv6_scope = any(address[3:])
    return f"{address[0]}%{address[3]}" if has_ipv6_scope else str(address[0])
