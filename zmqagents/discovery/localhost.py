"""Chooses the address of ``localhost`` at which a running forwarder listens, as a gRPC client does for its server.

The system's resolver may know only one of the two. Rejected: dialling both, since one of them would be reported as a
forwarder that doesn't respond, or might lead to the forwarder of another program.
"""

from __future__ import annotations

import asyncio
import socket

from zmqagents.endpoints import SEALED, TCP, Endpoint, as_tcp, is_sealed, parse_endpoint

_LOOPBACKS = {socket.AF_INET: "127.0.0.1", socket.AF_INET6: "::1"}  # in the order of preference
_CONNECT_S = 0.5  # the kernel accepts at once, but Windows takes seconds to refuse


async def with_numeric_localhost(forwarder: str) -> str:
    """Return an entry of ``broker_url`` with an address in place of ``localhost``; 127.0.0.1 if neither accepts."""
    host, port = parse_endpoint(as_tcp(forwarder))
    if host != "localhost":
        return forwarder
    scheme = SEALED if is_sealed(forwarder) else TCP
    for family, address in _LOOPBACKS.items():
        if await _accepts(family, address, port):
            return Endpoint(address, port).with_scheme(scheme)
    return Endpoint(_LOOPBACKS[socket.AF_INET], port).with_scheme(scheme)


async def _accepts(family: socket.AddressFamily, address: str, port: int) -> bool:
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.setblocking(False)
            async with asyncio.timeout(_CONNECT_S):
                await asyncio.get_running_loop().sock_connect(probe, (address, port))
    except OSError:  # also the timeout, or a machine without IPv6
        return False
    return True
