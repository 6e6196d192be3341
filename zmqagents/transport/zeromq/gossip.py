"""Reads the gossip of all peers, with one SUB socket and one monitor."""

from __future__ import annotations

import asyncio
from functools import partial

import zmq

from zmqagents.endpoints import Endpoint, parse_numeric
from zmqagents.transport.base import TransportEvents, TransportOptions
from zmqagents.transport.zeromq.curve import KeyPair
from zmqagents.transport.zeromq.dialling import Connection, ConnectionCallbacks
from zmqagents.transport.zeromq.monitor import Monitor
from zmqagents.transport.zeromq.options import key_advice_for
from zmqagents.transport.zeromq.reading import Reader


class Subscriber:
    """The SUB socket. The events of its monitor name the endpoint of each connection."""

    def __init__(
        self,
        socket: zmq.Socket[bytes],
        options: TransportOptions,
        events: TransportEvents,
        pairs: tuple[KeyPair, ...] = (),
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._socket = socket
        self._options = options
        self._pairs = pairs
        self._events = events
        self._connections: dict[str, Connection] = {}  # by canonical endpoint
        self._monitor = Monitor(self._loop, socket, self._on_event)
        self._reader = Reader(self._loop, socket, events.on_gossip, events.on_invalid)

    @property
    def endpoints(self) -> list[Endpoint]:
        """The endpoints that it is subscribed to."""
        return [connection.endpoint for connection in self._connections.values()]

    def subscribe(self, endpoint: str) -> None:
        """Connect. An invalid endpoint is reported to ``on_invalid``, since it comes from a peer."""
        try:
            target = parse_numeric(endpoint)
        except ValueError as error:
            self._loop.call_soon(self._events.on_invalid, f"could not subscribe to gossip: {error}")
            return
        key = str(target)
        if key in self._connections:
            return
        callbacks = ConnectionCallbacks(
            up=partial(self._events.on_gossip_up, endpoint),
            down=partial(self._events.on_gossip_down, endpoint),
            refused=partial(self._events.on_gossip_refused, endpoint),
            invalid=self._events.on_invalid,
            rejected=partial(self._events.on_rejected, target.host),
        )
        self._connections[key] = Connection(
            self._loop,
            self._socket,
            target,
            callbacks,
            disconnect=self._disconnect,
            redial_ms=self._options.reconnect_max_ms,
            pairs=self._pairs,
            key_advice=key_advice_for(self._options),
        )
        self._reader.touch()

    def unsubscribe(self, endpoint: str) -> None:
        """Disconnect, if connected."""
        try:
            target = parse_numeric(endpoint)
        except ValueError:  # never connected
            return
        connection = self._connections.pop(str(target), None)
        if connection is not None:
            connection.close()
            self._disconnect(target)

    def detach(self) -> None:
        """Stop reading and reporting. Another thread may then call ``close``."""
        for connection in self._connections.values():
            connection.close()
        self._monitor.detach()
        self._reader.close()

    def close(self) -> None:
        """Close all connections and the socket, after ``detach``."""
        for connection in self._connections.values():
            self._monitor.disconnect(connection.endpoint)
        self._monitor.close()
        self._socket.close()

    def _disconnect(self, endpoint: Endpoint) -> None:
        self._monitor.disconnect(endpoint)
        self._reader.touch()

    def _on_event(self, event: int, value: int, endpoint: str) -> None:
        connection = self._connections.get(endpoint) or self._connections.get(_canonical(endpoint))
        if connection is None:
            return
        connection.handle(event, value)
        self._reader.touch()


def _canonical(endpoint: str) -> str:
    """Return the endpoint as ``Endpoint`` writes it. libzmq and Python abbreviate some IPv6 addresses differently."""
    try:
        return str(parse_numeric(endpoint))
    except ValueError:
        return endpoint
