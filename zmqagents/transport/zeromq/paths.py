"""Dialled paths: each has a DEALER socket and its monitor."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable
from functools import partial

import zmq
import zmq.backend

from zmqagents.endpoints import Endpoint, parse_numeric
from zmqagents.protocol.wire.frames import Part
from zmqagents.transport.base import TransportEvents, TransportOptions
from zmqagents.transport.zeromq.curve import KeyPair
from zmqagents.transport.zeromq.dialling import Connection, Reports
from zmqagents.transport.zeromq.options import close_monitor, make_monitor
from zmqagents.transport.zeromq.reading import MonitorReader, Reader

_OUT_OF_SOCKETS = frozenset({errno.EMFILE, errno.ENFILE})


def sender(socket: zmq.Socket[bytes]) -> Callable[[Part, int], object]:
    """``socket.send`` without pyzmq's Python layer, which takes as long as the sending itself."""
    return partial(zmq.backend.Socket.send, socket)


class DialledPath:
    """A DEALER connected to one endpoint."""

    def __init__(
        self,
        socket: zmq.Socket[bytes],
        path: int,
        endpoint: Endpoint,
        events: TransportEvents,
        redial_ms: int,
        pairs: tuple[KeyPair, ...] = (),
    ) -> None:
        loop = asyncio.get_running_loop()
        self._socket = socket
        self._monitor = make_monitor(socket)
        reports = Reports(
            up=partial(events.on_path_up, path),
            down=partial(events.on_path_down, path),
            refused=partial(events.on_path_refused, path),
            stray=events.on_stray,
            turned_away=partial(events.on_turned_away, endpoint.host),
        )
        self.put = sender(socket)
        try:
            self.connection = Connection(loop, socket, endpoint, reports, redial_ms=redial_ms, pairs=pairs)
        except BaseException:
            close_monitor(socket, self._monitor)
            raise
        deliver = partial(events.on_message, path)
        self.reader = Reader(loop, socket, deliver, events.on_stray, events.is_late, low_latency=True)
        self._monitor_reader = MonitorReader(loop, self._monitor, self._on_event, events.on_stray)

    def close(self, *, lingers: bool) -> None:
        """Close it without a report. If it ``lingers``, queued messages leave within the linger time.

        While libzmq lingers it reads nothing, and a reset could abort the process (``options.py``). So only a process
        that ends lets paths linger. On a living one, the link sends again what is lost.
        """
        linger_ms = None if lingers and self.connection.up else 0
        self.connection.close()
        self._monitor_reader.close()
        self.reader.close()
        close_monitor(self._socket, self._monitor)
        self._socket.close(linger_ms)

    def _on_event(self, event: int, value: int, _endpoint: str) -> None:
        self.connection.handle(event, value)
        self.reader.touch()


class Dialler:
    """Opens and closes paths; ``paths`` holds those that have a socket."""

    def __init__(
        self,
        new_socket: Callable[[int], zmq.Socket[bytes]],
        options: TransportOptions,
        events: TransportEvents,
        pairs: tuple[KeyPair, ...] = (),
    ) -> None:
        self.paths: dict[int, DialledPath] = {}
        self._new_socket = new_socket
        self._options = options
        self._pairs = pairs
        self._events = events
        self._loop = asyncio.get_running_loop()
        self._later: dict[int, asyncio.Handle] = {}  # paths that wait for a free descriptor

    def open(self, path: int, endpoint: str) -> None:
        """Connect. An invalid endpoint is reported as stray, since it comes from a peer."""
        if path in self.paths or path in self._later:
            raise ValueError(f"path {path} is open already; take a new number")
        try:
            target = parse_numeric(endpoint)
        except ValueError as error:
            self._loop.call_soon(self._events.on_stray, f"path {path} is not dialled: {error}")
            return
        self._dial(path, target)

    def close(self, path: int, *, lingers: bool = False) -> None:
        """Close one path, if it exists; see ``DialledPath.close``."""
        waiting = self._later.pop(path, None)
        if waiting is not None:
            waiting.cancel()
        dialled = self.paths.pop(path, None)
        if dialled is not None:
            dialled.close(lingers=lingers)

    def close_all(self) -> None:
        """Close all paths. Queued messages leave within the linger time."""
        for path in [*self.paths, *self._later]:
            self.close(path, lingers=True)

    def _dial(self, path: int, endpoint: Endpoint) -> None:
        self._later.pop(path, None)
        try:
            socket = self._new_socket(zmq.DEALER)
            try:
                self.paths[path] = DialledPath(
                    socket, path, endpoint, self._events, self._options.reconnect_max_ms, self._pairs
                )
            except BaseException:
                socket.close()
                raise
        except zmq.ZMQError as error:
            if error.errno not in _OUT_OF_SOCKETS:
                raise
            self._later[path] = self._loop.call_later(
                self._options.reconnect_max_ms / 1_000, self._retry, path, endpoint
            )

    def _retry(self, path: int, endpoint: Endpoint) -> None:
        self._events.on_stray(
            f"no file descriptors are left for path {path} to {endpoint}: raise the limit (ulimit -n)"
        )
        if path in self._later:  # unless the call above has closed it
            self._dial(path, endpoint)
