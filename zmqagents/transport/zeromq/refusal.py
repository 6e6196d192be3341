"""Finds out why a connection failed: a socket monitor reports CLOSED for a refusal, a network failure and a timeout.

The difference matters. If a peer's connection was lost and its port now refuses, the peer is gone (SPEC.md section
6.4). "Network is unreachable" may only mean that our own cable is unplugged, and must not make all peers count as dead.
So after a CLOSED, this module connects once itself and reads the error. Rejected: judging by the time it took, because
an ICMP error comes as fast as a refusal.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import sys
from collections.abc import Callable

from zmqagents._platform.readiness import SocketWatch
from zmqagents.endpoints import Endpoint, parse_numeric

# A refusal takes one round trip, but Windows retries before it reports one. A timeout is no refusal.
_WAIT_S = 3.0 if sys.platform == "win32" else 1.0
_CONNECTING = errno.EWOULDBLOCK if sys.platform == "win32" else errno.EINPROGRESS


async def is_refused(endpoint: str) -> bool:
    """Connect once, and return whether the kernel says that nobody listens there."""
    refusals: list[None] = []
    try:
        probe = RefusalProbe(asyncio.get_running_loop(), parse_numeric(endpoint), lambda: refusals.append(None))
    except ValueError:
        return False
    probe.start()
    try:
        await probe.idle.wait()
    finally:
        probe.cancel()
    return bool(refusals)


class RefusalProbe:
    """Connects to one endpoint on request. Calls ``refused`` only if the kernel says that nobody listens there."""

    def __init__(self, loop: asyncio.AbstractEventLoop, endpoint: Endpoint, refused: Callable[[], None]) -> None:
        self._loop = loop
        self._endpoint = endpoint
        self._refused = refused
        self._socket: socket.socket | None = None
        self._watch: SocketWatch | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.idle = asyncio.Event()
        """An event that is set while no attempt is under way."""
        self.idle.set()

    def start(self) -> None:
        """Connect, unless an attempt is under way."""
        if self._socket is not None:
            return
        try:
            [(family, kind, protocol, _, address)] = socket.getaddrinfo(
                self._endpoint.host, self._endpoint.port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
            )
            probe = socket.socket(family, kind, protocol)
        except OSError:  # no descriptors, or no such address family: says nothing about the peer
            return
        probe.setblocking(False)
        code = probe.connect_ex(address)
        if code == _CONNECTING:
            self._socket = probe
            self.idle.clear()
            self._watch = SocketWatch(self._loop, probe.fileno(), self._finish, writable=True)
            self._timer = self._loop.call_later(_WAIT_S, self.cancel)
            return
        probe.close()
        self._report_if_refused(code)

    def cancel(self) -> None:
        """Abort the attempt; ``refused`` isn't called for it."""
        self.idle.set()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _finish(self) -> None:
        if self._socket is not None:
            code = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            self.cancel()
            self._report_if_refused(code)

    def _report_if_refused(self, code: int) -> None:
        if code == errno.ECONNREFUSED:
            self._refused()
