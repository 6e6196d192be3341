"""Ends a ROUTER's connections to frozen processes, on Linux (SPEC.md section 1).

**The gap.** A dialling libzmq sends PINGs from its own thread, even while its program is blocked or holds the GIL.
Their TTL should end the connection when they stop. But libzmq forgets a TTL at each message, until the next PING, and
the kernel of a frozen process keeps acknowledging. If nobody can dial that process, it looks busy for ever.

**The rule.** The kernel knows when a connection's last byte has arrived. If that is longer ago than the TTL, the
connection is shut down. To libzmq it looks as if the peer had gone, and the failure detector does the rest.

**No false alarms.**

- The TTL is the peer's own, for each connection. libzmq doesn't reveal that of a PING, so a DEALER also announces it
  in its handshake. A peer that announces none may ping rarely or never, and isn't watched.
- Watching begins with the first message, so a slow handshake is safe.
- Any byte counts, so a large message on a slow link is safe.
- If this process was frozen or starved, its full receive window may have silenced the peer. So the silence must last
  from one check to another that is CHECK_S later, and nothing may wait to be read at either.
- libzmq closes descriptors without notice, and their numbers are reused. So a connection is identified by its inode.

**Rejected.** PINGs from the ROUTER, which can abort libzmq (``options.py``). A timeout for the program's silence,
which would declare a busy process dead. Assuming that all peers have this process's heartbeat.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import select
import socket as sockets
import struct
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import zmq

from zmqagents._logging import Log
from zmqagents.protocol.wire.ids import NodeId, short
from zmqagents.transport.zeromq.borrowing import borrowed, is_accepted_by
from zmqagents.transport.zeromq.options import TTL_PROPERTY

logger = Log(__name__)

CHECK_S = 0.5
"""The longest time between two checks. It is a slow link's round trip."""

_TICK_S = 0.01  # the kernel's resolution of a silence
_LAST_DATA_RECEIVED = struct.Struct("=52xI")  # tcpi_last_data_recv in Linux's struct tcp_info, in ms before now


@dataclass(slots=True, kw_only=True)
class _Connection:
    """An accepted connection whose peer has announced a TTL."""

    node_id: NodeId
    descriptor: int
    inode: int
    ttl_s: float
    due_s: float
    """Before this time, it can't have been silent for long enough to need a check."""
    suspected_s: float | None = None
    """The time of the first of the latest checks that have all found it silent."""
    expires_s: float = math.inf
    """When it is shut down if it stays silent; infinite unless it is suspected."""

    def is_at(self, descriptor: int) -> bool:
        """Return whether the descriptor refers to this connection. Raises OSError if it is closed."""
        return os.fstat(descriptor).st_ino == self.inode


class SilenceWatch:
    """Watches the connections of one ROUTER, in the event loop, until ``close``."""

    def __init__(self, loop: asyncio.AbstractEventLoop, endpoints: Callable[[], Iterable[str]]) -> None:
        """``endpoints`` returns those that the ROUTER is bound to."""
        self._loop = loop
        self._endpoints = endpoints
        self._is_on = sys.platform == "linux"
        self._heard: dict[NodeId, zmq.Frame] = {}  # the last header of each node that has sent one since the last check
        self._connections: dict[int, _Connection] = {}  # by descriptor
        self._timer: asyncio.TimerHandle | None = None

    def heard(self, node_id: NodeId, header: zmq.Frame) -> None:
        """Note a message. Its frame names its connection, but reading that is too slow to do for every message."""
        if self._is_on:
            self._heard[node_id] = header
            if self._timer is None:
                self._timer = self._loop.call_later(CHECK_S, self._check_all)

    def close(self) -> None:
        """Stop watching, before the ROUTER closes."""
        self._is_on = False
        self._heard.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _check_all(self) -> None:
        self._timer = None
        now_s = self._loop.time()
        heard, self._heard = self._heard, {}
        for node_id, header in heard.items():
            with contextlib.suppress(OSError, zmq.ZMQError):  # the connection has ended since
                self._watch(node_id, header, now_s)
        for connection in list(self._connections.values()):
            if connection.due_s <= now_s and not self._check(connection):
                del self._connections[connection.descriptor]
        if self._connections:
            expiries = [one.expires_s for one in self._connections.values() if one.expires_s > now_s]
            self._timer = self._loop.call_at(min([now_s + CHECK_S, *expiries]), self._check_all)

    def _watch(self, node_id: NodeId, header: zmq.Frame, now_s: float) -> None:
        """Watch the connection of a message anew.

        If that has ended, a successor may have its descriptor. The successor's own messages then correct the TTL.
        """
        descriptor = int(header.get(zmq.SRCFD))
        self._connections.pop(descriptor, None)
        ttl_s = _announced_ttl_s(header)
        if ttl_s:
            self._connections[descriptor] = _Connection(
                node_id=node_id,
                descriptor=descriptor,
                inode=os.fstat(descriptor).st_ino,
                ttl_s=ttl_s,
                due_s=now_s + ttl_s - 3 * CHECK_S,  # the message may be one check old
            )

    def _check(self, connection: _Connection) -> bool:
        """Shut the connection down if its peer is frozen. Returns whether it is still to be watched."""
        now_s = self._loop.time()
        suspected_s, connection.suspected_s = connection.suspected_s, None
        connection.expires_s = math.inf
        try:
            if not connection.is_at(connection.descriptor):
                return False
            silent_s = _silent_s(connection.descriptor)
        except OSError:
            return False
        left_s = connection.ttl_s - silent_s
        if left_s > 2 * CHECK_S:
            connection.due_s = now_s + left_s - 2 * CHECK_S
            return True
        if _has_input(connection.descriptor):  # it is our libzmq that is late
            return True
        if suspected_s is None or silent_s < now_s - suspected_s:
            suspected_s = now_s
        expires_s = max(now_s + left_s, suspected_s + CHECK_S)
        if now_s < expires_s - _TICK_S:
            connection.suspected_s = suspected_s
            connection.expires_s = expires_s
            return True
        with contextlib.suppress(OSError):  # it has ended, or no descriptor is free; the next checks will tell
            self._hang_up(connection)
            return False
        return True

    def _hang_up(self, connection: _Connection) -> None:
        """Shut down a duplicate, since libzmq's own TTL may expire now, and free the descriptor for another thread."""
        if not connection.is_at(connection.descriptor):  # closing a file's duplicate would release its locks
            return
        duplicate = os.dup(connection.descriptor)
        try:
            with borrowed(duplicate) as socket:
                if connection.is_at(duplicate) and any(is_accepted_by(socket, own) for own in self._endpoints()):
                    socket.shutdown(sockets.SHUT_RDWR)
                    logger.debug(
                        "silent-connection-closed",
                        "closed the connection of %s: silent for %g s",
                        short(connection.node_id),
                        connection.ttl_s,
                    )
        finally:
            os.close(duplicate)


def _announced_ttl_s(header: zmq.Frame) -> float:
    """Return the TTL that the sender has announced in its handshake; 0 if there is no valid one."""
    try:
        ttl_ms = int(header.get(TTL_PROPERTY))
    except zmq.ZMQError, ValueError:
        return 0.0
    if not 0 < ttl_ms < 1 << 32:
        return 0.0
    return ttl_ms / 1_000


def _silent_s(descriptor: int) -> float:
    """Return how long ago the connection's last byte has arrived; 0 in a sandbox that doesn't tell. Raises OSError."""
    if sys.platform == "linux":
        with borrowed(descriptor) as socket:
            info = socket.getsockopt(sockets.SOL_TCP, sockets.TCP_INFO, _LAST_DATA_RECEIVED.size)
        if len(info) == _LAST_DATA_RECEIVED.size:
            return float(_LAST_DATA_RECEIVED.unpack(info)[0]) / 1_000
    return 0.0


def _has_input(descriptor: int) -> bool:
    """Return whether libzmq has yet to read something, or to notice the connection's end."""
    has_input = True
    if sys.platform == "linux":
        poller = select.poll()
        poller.register(descriptor, select.POLLIN)
        has_input = bool(poller.poll(0))
    return has_input
