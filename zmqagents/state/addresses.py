"""Resolves the names of a store's servers, anew for each connection.

*Rejected:* using a name's last addresses while no name server responds. The connection may have broken because the name
was switched to a new primary, and the former one may still accept writes, which would be confirmed and then lost.
"""

from __future__ import annotations

from zmqagents._platform.threads import resolve_tcp


async def resolve_addresses(host: str) -> list[str]:
    """Return the IP addresses of a host. Raises OSError."""
    try:
        found = await resolve_tcp(host, None)
    except UnicodeError as error:
        raise OSError(f"invalid host name: {error}") from None
    return list(dict.fromkeys(_text_of(address) for *_, address in found))


def _text_of(address: tuple[object, ...]) -> str:
    has_ipv6_scope = any(address[3:])
    return f"{address[0]}%{address[3]}" if has_ipv6_scope else str(address[0])
