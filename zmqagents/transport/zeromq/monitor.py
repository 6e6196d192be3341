"""The monitor of a connecting socket: reports its connection events, and ends its connections safely.

**The abort.** libzmq 4.3.5 aborts the process (``Assertion failed: !_io_error``, its issue 4364) when three things
happen to one connection, in this order:

1. A message arrives that the socket's queue doesn't accept, because it is full or the socket is closing or
   disconnecting. libzmq stops reading the connection.
2. The connection is reset. libzmq only sets ``_io_error``, and leaves the heartbeat timer running.
3. libzmq sends a PING, or a PONG for a PING that it had buffered.

No receive queue has a limit (``options.py``), so none is ever full. That leaves closing, which takes a round trip
between libzmq's threads: long enough on a starved CPU, and as long as the linger time if messages are queued. So
``hang_up`` ends the TCP connection first, while its queue still accepts everything.

**What is left.** libzmq's reconnecting can't be turned off. If closing stalls, a new connection may come up meanwhile.
Its first PING is due a full heartbeat interval later, so only a stall that long can still abort the process.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import socket as sockets
import stat
import struct
import sys
from collections import deque
from collections.abc import Callable
from time import monotonic

import zmq
from zmq import Event

from zmqagents._platform.readiness import SocketWatch
from zmqagents.endpoints import Endpoint, ip_or_none
from zmqagents.transport.zeromq.options import get_int

MONITOR_EVENT = struct.Struct("=hi")  # event, value: zmq_socket_monitor(3)

_HANG_UP_TIMEOUT_S = 2.0  # the I/O thread responds as soon as it is scheduled, usually in well under a millisecond
_HANG_UP_RETRY_MS = 20
_DISCONNECT_TIMEOUT_MS = 100  # short, because an endpoint that libzmq has given up gets no response
_QUIET_MS = 1  # the first command may concern another connection, so wait this long for more

_Peer = tuple[object, int]
"""Address without zone, and port. libzmq, Python and the kernel spell some IPv6 addresses differently."""


def open_monitor(socket: zmq.Socket[bytes], events: int = zmq.EVENT_ALL) -> zmq.Socket[bytes]:
    """Open a PAIR socket on which ``events`` of ``socket`` arrive. Close it with ``close_monitor``."""
    address = f"inproc://monitor-{get_int(socket, zmq.FD)}"
    socket.monitor(address, events)
    pair: zmq.Socket[bytes] = socket.context.socket(zmq.PAIR)
    # If this queue were full, libzmq's I/O thread would block, and with it all connections and heartbeats of the node.
    # So there is no limit. The reconnect interval bounds what arrives: a hundred small events a second.
    pair.set(zmq.RCVHWM, 0)
    pair.set(zmq.LINGER, 0)
    pair.connect(address)
    return pair


def close_monitor(socket: zmq.Socket[bytes], pair: zmq.Socket[bytes]) -> None:
    """Close the monitor of a socket that is still open."""
    socket.monitor(None, 0)
    pair.close()


class Monitor:
    """Passes each event of a DEALER or SUB to ``on_event``, with its value and endpoint, in the event loop."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, socket: zmq.Socket[bytes], on_event: Callable[[int, int, str], None]
    ) -> None:
        self._loop = loop
        self._socket = socket
        self._on_event = on_event
        self._pair = open_monitor(socket)
        self._undelivered: deque[tuple[int, int, str]] = deque()
        self._descriptors: dict[_Peer, int] = {}  # of libzmq's open connections
        self._watch: SocketWatch | None = SocketWatch(loop, get_int(self._pair, zmq.FD), self._deliver)
        loop.call_soon(self._deliver)

    def detach(self) -> None:
        """Stop delivering events. From now on, another thread may use the monitor and its socket."""
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None

    def close(self) -> None:
        """Close the monitor, before its socket."""
        self.detach()
        close_monitor(self._socket, self._pair)

    def hang_up(self, endpoint: Endpoint) -> None:
        """End the TCP connection to ``endpoint``, block until libzmq has noticed, and discard the endpoint's events.

        Disconnect or close the socket right afterwards, before libzmq reconnects. Does nothing on Windows, where
        libzmq aborts if a connection is shut down under it.
        """
        if sys.platform != "win32":
            peer = _peer_of(str(endpoint))
            deadline_s = monotonic() + _HANG_UP_TIMEOUT_S
            how = sockets.SHUT_RD  # libzmq still writes the message that was sent just before
            while (connection := self.connection_to(endpoint)) is not None:
                with connection, contextlib.suppress(OSError):  # already reset, which libzmq is about to notice
                    connection.shutdown(how)
                if monotonic() > deadline_s:
                    break
                if not self._pair.poll(_HANG_UP_RETRY_MS):
                    how = sockets.SHUT_RDWR  # else a peer that keeps sending postpones the end of the input
            self._descriptors.pop(peer, None)
            self._undelivered = deque(event for event in self._undelivered if _peer_of(event[2]) != peer)
            if self._is_attached():  # reading has consumed the descriptor's signal
                self._loop.call_soon(self._deliver)

    def disconnect(self, endpoint: Endpoint) -> None:
        """Disconnect the socket from ``endpoint``, if it is connected. This consumes its descriptor's signal.

        libzmq keeps reconnecting until this thread has processed the I/O thread's response. That happens here, before
        a handler can block the event loop. libzmq doesn't report completion, so it is best effort.
        """
        self.hang_up(endpoint)
        if not self._disconnect(endpoint) or not self._is_attached():  # else the socket is about to be closed
            return
        commands = zmq.Poller()
        commands.register(get_int(self._socket, zmq.FD), zmq.POLLIN)
        wait_ms = _DISCONNECT_TIMEOUT_MS
        deadline_s = monotonic() + wait_ms / 1_000
        while commands.poll(wait_ms):
            self._disconnect(endpoint)  # only processes commands; EVENTS would also start to read a message
            if monotonic() > deadline_s:
                break
            wait_ms = _QUIET_MS

    def connection_to(self, endpoint: Endpoint) -> sockets.socket | None:
        """Return a duplicate of libzmq's connection to ``endpoint``, for the caller to close; None if there is none."""
        peer = _peer_of(str(endpoint))
        self._fetch()
        while (descriptor := self._descriptors.get(peer)) is not None:
            connection = _duplicate(descriptor, peer)
            # libzmq reports DISCONNECTED before it closes a descriptor. Without that event, the number wasn't reused.
            if peer not in self._fetch():
                return connection
            if connection is not None:
                connection.close()
        return None

    def _disconnect(self, endpoint: Endpoint) -> bool:
        """Disconnect, and drop the queued messages, which the link resends. False if it wasn't connected.

        While a message lingers, libzmq keeps dialling with the old key, and each failure would be taken for one of the
        next connection.
        """
        linger_ms = get_int(self._socket, zmq.LINGER)
        self._socket.set(zmq.LINGER, 0)
        try:
            self._socket.disconnect(str(endpoint))
        except zmq.ZMQError as error:
            if error.errno != errno.ENOENT:
                raise
            return False
        finally:
            self._socket.set(zmq.LINGER, linger_ms)
        return True

    def _fetch(self) -> set[_Peer]:
        """Queue the events that have arrived. Returns the peers that were connected or disconnected."""
        changed = set()
        while get_int(self._pair, zmq.EVENTS) & zmq.POLLIN:
            head, address = self._pair.recv_multipart()
            event, value = MONITOR_EVENT.unpack(head)
            event, endpoint = event & 0xFFFF, address.decode("ascii", "replace")
            self._undelivered.append((event, value, endpoint))
            if event in {Event.CONNECTED, Event.DISCONNECTED}:
                peer = _peer_of(endpoint)
                changed.add(peer)
                if event == Event.CONNECTED:
                    self._descriptors[peer] = value
                elif self._descriptors.get(peer) == value:
                    del self._descriptors[peer]
        return changed

    def _is_attached(self) -> bool:
        return self._watch is not None

    def _deliver(self) -> None:
        if not self._is_attached():
            return
        self._fetch()
        try:
            while self._undelivered and self._is_attached():
                self._on_event(*self._undelivered.popleft())
        finally:
            if self._undelivered and self._is_attached():  # a callback has raised
                self._loop.call_soon(self._deliver)


def _peer_of(endpoint: str) -> _Peer:
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    return ip_or_none(host.strip("[]").partition("%")[0]), int(port) if port.isdigit() else 0


def _duplicate(descriptor: int, peer: _Peer) -> sockets.socket | None:
    """Duplicate the descriptor; None if it is no connection to ``peer``.

    That can happen because libzmq reports no end for a disconnected endpoint.
    """
    try:
        if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):  # closing a file's duplicate would release its locks
            return None
        connection = sockets.socket(fileno=os.dup(descriptor))  # socket.dup would make the original blocking
    except OSError:
        return None
    try:
        name = connection.getpeername()
    except OSError as error:
        if error.errno in {errno.ENOTCONN, errno.EINVAL}:  # it was reset; the latter on macOS
            return connection
    else:
        if isinstance(name, tuple) and _peer_of(f"{name[0]}:{name[1]}") == peer:
            return connection
    connection.close()
    return None
