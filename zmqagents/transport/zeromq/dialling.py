"""Tracks one outgoing connection by the events of its socket monitor.

These are the events of libzmq 4.3.5, with the milliseconds since the start or the loss in parentheses:

- a peer that answers: CONNECT_DELAYED, CONNECTED, HANDSHAKE_SUCCEEDED.
- one that is killed: DISCONNECTED (2), CONNECT_RETRIED, CONNECT_DELAYED (52), CLOSED, CONNECT_RETRIED with twice the
  wait, and so on.
- one that is stopped: DISCONNECTED (2,000), CONNECT_RETRIED, CONNECT_DELAYED, CONNECTED, because the kernel accepts for
  it; then, HANDSHAKE_IVL later, HANDSHAKE_FAILED_NO_DETAIL, DISCONNECTED, CONNECT_RETRIED. (The value of that event,
  an errno, is whatever the I/O thread met last.)
- one that accepts and closes: CONNECTED, HANDSHAKE_FAILED_NO_DETAIL, DISCONNECTED, CONNECT_RETRIED, without back-off.
- a host that drops packets: CONNECT_DELAYED, CLOSED (CONNECT_TIMEOUT), CONNECT_RETRIED.
- no route: CLOSED at once, CONNECT_RETRIED.
- one that breaks ZMTP, has the wrong socket type, or sends a part over the limit: CONNECTED, perhaps
  HANDSHAKE_FAILED_PROTOCOL, DISCONNECTED and **no CONNECT_RETRIED**: libzmq gives the endpoint up for good.
- one that seems to speak ZMTP 1.0, as HTTP may: CONNECTED, then nothing.
- one that waits for the end of a line, as web servers do: as one that is stopped.
- one with another key: as one that accepts and closes, as it doesn't answer strangers.
- one with a key if we have none, or the reverse: the same, or HANDSHAKE_FAILED_PROTOCOL; who notices first hangs up.
- one that knows our key but doesn't admit it: HANDSHAKE_FAILED_AUTH, DISCONNECTED and no CONNECT_RETRIED.

So *up* means HANDSHAKE_SUCCEEDED, *down* means DISCONNECTED after it, and *refused* means CLOSED, confirmed by
``refusal.py``. Endpoints that libzmq gives up are dialled again here.

A peer that ends handshakes is dialled again here, too, with each of our keys in turn. First quickly, since a peer that
is leaving causes one such failure; then more and more slowly, since a wrong key stays wrong until a person replaces it.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable
from dataclasses import dataclass

import zmq
from zmq import Event

from zmqagents.endpoints import Endpoint
from zmqagents.transport.zeromq.curve import KeyPair, lock_dialled
from zmqagents.transport.zeromq.options import HANDSHAKE_FAILURES, HANDSHAKE_MS, use_family
from zmqagents.transport.zeromq.refusal import Probe

_NO_FD = -1

_SAME = "give both the same cluster_key (ZMQAGENTS_CLUSTER_KEY)"
_OTHER_KEY = f"ended the handshake: it has another cluster key, or none, or is another program; {_SAME} and cluster"
_NOT_KEYED = f"has no cluster key, and this process has one; {_SAME}"
_KEYED = f"has a cluster key, and this process has none; {_SAME}"
_KEYED_PERHAPS = (
    f"ended the handshake: it has a cluster key and this process has none, or it is another program; {_SAME}"
)
_SILENT = (
    "accepts connections, but does not respond like a zmqagents process: another program listens there, or the process"
    " is stopped"
)

_TIMED_OUT_S = 0.9 * HANDSHAKE_MS / 1_000  # libzmq doesn't say whether it has given up

_MISMATCH = int(zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH)

# Waits after the first failed handshakes, in which each key is tried, then the first and the longest of the later
# waits. After five failures, the other side has most likely noticed the mismatch, too; only one side can be first.
_QUICK_S = (0.0, 0.05, 0.1, 0.2)
_SLOW_S = 10.0
_SLOWEST_S = 60.0
_MOST_FAILURES = 16  # of which the wait is the longest already


@dataclass(frozen=True, slots=True)
class Reports:
    """The callbacks of a connection."""

    up: Callable[[], None]
    down: Callable[[], None]
    refused: Callable[[], None]
    stray: Callable[[str], None]
    turned_away: Callable[[str], None]


class Connection:
    """One endpoint that a DEALER or SUB is connected to; ``up`` is the last state its monitor has reported."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        socket: zmq.Socket[bytes],
        endpoint: Endpoint,
        reports: Reports,
        *,
        hang_up: Callable[[Endpoint], None],
        redial_ms: int,
        pairs: tuple[KeyPair, ...] = (),
    ) -> None:
        self.up = False
        self._met = False  # whether it was ever up
        self._pairs = pairs
        self._loop = loop
        self._socket = socket
        self._hang_up = hang_up
        self.endpoint = endpoint
        self._reports = reports
        self._redial_s = redial_ms / 1_000
        self._probe = Probe(loop, endpoint, reports.refused)
        self._timer: asyncio.TimerHandle | None = None
        self._fd = _NO_FD
        self._connected_s = 0.0
        self._complaints: set[int] = set()  # kinds of failure reported since the last successful handshake
        self._why: str | None = None  # whether the handshake of this connection has failed, when its end is reported
        self._mismatch: str | None = None  # seen in one of the failures that the next report covers
        self._verdict: asyncio.Handle | None = None
        self._failures = 0  # consecutive handshakes that the peer has ended
        self._waits = False  # until the timer fires, nothing is dialled, and events of the monitor are outdated
        self._closed = False
        self._connect()

    def close(self) -> None:
        """No report follows. The caller disconnects or closes the socket."""
        self._closed = True
        self.up = False
        self._probe.cancel()
        self._cancel_redial()
        self._cancel_verdict()

    def disconnect(self) -> None:
        """Disconnect the socket from the endpoint, if it is connected."""
        self._hang_up(self.endpoint)
        try:
            self._socket.disconnect(str(self.endpoint))
        except zmq.ZMQError as error:
            if error.errno != errno.ENOENT:
                raise

    def handle(self, event: int, value: int) -> None:
        """Process an event of the socket's monitor for this endpoint."""
        if self._closed or self._waits:
            return
        if event in {Event.CONNECT_DELAYED, Event.CONNECT_RETRIED}:
            self._cancel_redial()
        elif event == Event.CONNECTED:
            self._fd = value
            self._connected_s = self._loop.time()
            self._cancel_redial()
            self._probe.cancel()
        elif event == Event.HANDSHAKE_SUCCEEDED:
            self.up = self._met = True
            self._complaints.clear()
            self._failures, self._mismatch = 0, None
            self._why = None
            self._cancel_verdict()
            self._reports.up()
        elif event == Event.DISCONNECTED:
            self._disconnected(value)
        elif event == Event.CLOSED:
            self._failures, self._mismatch = 0, None
            self._probe.start()
        elif event in HANDSHAKE_FAILURES:
            self._handshake_failed(event, value)

    def _disconnected(self, fd: int) -> None:
        if fd != self._fd:  # an earlier connection to an endpoint that was dropped and dialled again
            return
        self._fd = _NO_FD
        was_up, self.up = self.up, False
        self._cancel_redial()
        why, self._why = self._why, None
        if why is None:
            self._timer = self._loop.call_later(self._redial_s, self._redial)
        elif self._verdict is None:  # not at once: several failures may be queued, and this handles all of them
            self._verdict = self._loop.call_soon(self._turned_away, why)
        if was_up:
            self._reports.down()

    def _handshake_failed(self, event: int, value: int) -> None:
        if event == Event.HANDSHAKE_FAILED_AUTH:
            self._why = f"does not admit this process's cluster key; {_SAME}"
        elif event == Event.HANDSHAKE_FAILED_PROTOCOL and value == _MISMATCH:
            self._why = self._mismatch = _NOT_KEYED if self._pairs else _KEYED
        elif event == Event.HANDSHAKE_FAILED_PROTOCOL:
            self._complain(event, f"breaks ZMTP (error {value:#x})")
        elif self._loop.time() - self._connected_s < _TIMED_OUT_S:
            self._why = _OTHER_KEY if self._pairs else _KEYED_PERHAPS
        elif not self._met:
            self._reports.turned_away(f"{self.endpoint} {_SILENT}")
        # else it pauses for a while

    def _turned_away(self, why: str) -> None:
        """The peer has ended the handshake: try the next key, or pause."""
        self._verdict = None
        self._cancel_redial()
        self.disconnect()
        self._fd = _NO_FD
        self._pairs = self._pairs[1:] + self._pairs[:1]
        quick = self._failures < len(_QUICK_S)
        wait_s = _QUICK_S[self._failures] if quick else min(_SLOW_S * 2 ** (self._failures - len(_QUICK_S)), _SLOWEST_S)
        self._failures = min(self._failures + 1, _MOST_FAILURES)
        self._waits = True
        self._timer = self._loop.call_later(wait_s, self._dial_again)
        if not quick:
            why, self._mismatch = self._mismatch or why, None  # a peer that hangs up first hides it, now and then
            self._reports.turned_away(f"{self.endpoint} {why}. Retrying in {wait_s:g} s")

    def _dial_again(self) -> None:
        self._timer = None
        self._waits = False
        self._connect()

    def _complain(self, kind: int, complaint: str) -> None:
        if kind not in self._complaints:  # libzmq tries 20 times a second
            self._complaints.add(kind)
            self._reports.stray(f"{self.endpoint} {complaint}")

    def _connect(self) -> None:
        use_family(self._socket, ipv6=self.endpoint.is_ipv6)
        if self._pairs:
            lock_dialled(self._socket, self._pairs[0])
        self._socket.connect(str(self.endpoint))

    def _redial(self) -> None:
        """Reconnect if libzmq has given up. It announces its own retries within a millisecond."""
        self._timer = None
        self.disconnect()
        self._connect()
        self._complain(Event.DISCONNECTED, "broke ZMTP or sent a part over the limit; dialling it again")

    def _cancel_redial(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _cancel_verdict(self) -> None:
        if self._verdict is not None:
            self._verdict.cancel()
            self._verdict = None
