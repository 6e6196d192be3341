"""Reads sockets from the event loop, by their file descriptors. Every received message passes through here."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from time import monotonic
from typing import cast

import zmq
import zmq.backend

from zmqagents._logging import Log
from zmqagents._platform.readiness import SocketWatch
from zmqagents.protocol.wire.codec import is_handshake, is_header
from zmqagents.protocol.wire.frames import Part
from zmqagents.protocol.wire.ids import NODE_ID_BYTES
from zmqagents.transport.base import MAX_PARTS
from zmqagents.transport.zeromq.options import get_int
from zmqagents.transport.zeromq.silence import SilenceWatch

logger = Log(__name__)

_SLICE_S = 0.005  # how long one wake-up may work before timers and other sockets get their turn
_CATCH_UP_S = 1.0  # the same after the event loop was blocked: some 100,000 messages, far more than the windows allow

# Payload parts from this size on are views of libzmq's memory, not copies. Smaller ones are cheaper to copy. Larger
# ones have memory of their own in libzmq, so that a view keeps nothing else alive.
VIEWED_BYTES = 1 << 16

_NOBLOCK = int(zmq.NOBLOCK)
_POLLIN = int(zmq.POLLIN)


class Reader:
    """Reads one socket until ``close``, and passes each message to ``deliver``."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        socket: zmq.Socket[bytes],
        deliver: Callable[..., None],
        on_invalid: Callable[[str], None],
        is_late: Callable[[], bool] = bool,
        *,
        low_latency: bool = False,
    ) -> None:
        """Start to read.

        With ``low_latency``, messages that come one at a time are handled before the socket is polled again.
        """
        self._idle = True
        """Whether ``touch`` has to schedule anything."""
        self._has_sent = False
        """Whether something was sent since the last message was read."""
        self._open = True
        self._loop = loop
        self._recv = socket.recv
        self._events = cast("Callable[[], int]", partial(zmq.backend.Socket.get, socket, int(zmq.EVENTS)))
        """A function that asks the socket for its events, which costs half as much as an unsuccessful read."""
        self._deliver = deliver
        self._on_invalid = on_invalid
        self._is_late = is_late
        self._low_latency = low_latency
        self._expects_single = low_latency
        """Whether the next message is likely to be the only one, as the last one was."""
        self._watch = SocketWatch(loop, get_int(socket, zmq.FD), self._on_readable)
        self.touch()

    def touch(self) -> None:
        """Poll for input in the next turn of the event loop.

        Call this after any other call on the socket, as that may have consumed the signal of its descriptor.
        """
        if self._idle:
            self._idle = False
            self._loop.call_soon(self._poll)

    def sent(self) -> None:
        """Schedule a poll after a send, if the socket has input. While reading, the send is only noted.

        Asking is cheaper than a turn of the event loop. Later input signals the descriptor again.
        """
        if not self._idle:
            self._has_sent = True
        elif self._events() & _POLLIN:
            self.touch()

    def close(self) -> None:
        """Stop reading; nothing more is delivered. The socket stays open."""
        if self._open:
            self._open = False
            self._events = int  # a closed socket can't be asked
            self._watch.cancel()

    def _poll(self) -> None:
        self._idle = True
        if self._open and self._events() & _POLLIN:
            self._expects_single = False
            self._drain()

    def _on_readable(self) -> None:
        if not self._expects_single:
            if self._drain() == 1:
                self._expects_single = self._low_latency
            return
        self._idle = False
        self._has_sent = False
        try:
            self._read(self._deliver)
        finally:
            self._idle = True
            if self._has_sent:
                self.sent()
            elif self._open:  # a single message is handled, with all it schedules, before the socket is polled again
                self.touch()

    def _drain(self) -> int:
        """Read until nothing is left or time is up. Returns the number of messages."""
        self._idle = False  # the callbacks send on the same socket
        messages = 0
        finished = False
        started_s = monotonic()
        slice_s = _SLICE_S
        try:
            while self._open:
                if not self._read(self._deliver):
                    finished = True
                    break
                messages += 1
                if monotonic() - started_s > slice_s:
                    if slice_s == _CATCH_UP_S or not self._is_late():
                        break
                    slice_s = _CATCH_UP_S
                # Asked last, so that a yes is followed by reading at once. A SUB that has said yes has taken the first
                # part out of its queue; if its peer disconnects before the others are read, the message is torn, and
                # libzmq aborts.
                if not self._events() & _POLLIN:
                    finished = True
                    break
        finally:
            self._idle = True
            if self._open and not finished:  # time is up, or a callback has raised
                self.touch()
        return messages

    def _read(self, deliver: Callable[..., None]) -> bool:
        """Read and deliver one message; False if there is none."""
        try:
            frame = self._recv(_NOBLOCK, copy=False)
        except zmq.Again:
            return False
        if not frame.more:
            deliver([frame.bytes])
            return True
        parts = self._read_remaining([frame.bytes], self._recv(_NOBLOCK, False))
        if parts is not None:
            deliver(parts)
        return True

    def _read_remaining(self, parts: list[Part], frame: zmq.Frame) -> list[Part] | None:
        """Append ``frame`` and the rest of its message to ``parts``. None, after a report, if there are too many."""
        recv = self._recv
        excess = 0
        while True:
            if len(parts) < MAX_PARTS:
                parts.append(frame.bytes if len(frame) < VIEWED_BYTES else frame.buffer.toreadonly())
            else:
                excess += 1
            if not frame.more:
                break
            frame = recv(_NOBLOCK, False)  # copy=False; a keyword costs 10 % of the call
        if excess:
            self._on_invalid(f"a message of {MAX_PARTS + excess:,} parts; the limit is {MAX_PARTS:,}")
            return None
        return parts


class RouterReader(Reader):
    """Reads a ROUTER. ``deliver`` gets the sender's node id and the parts."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        socket: zmq.Socket[bytes],
        deliver: Callable[..., None],
        on_invalid: Callable[[str], None],
        is_late: Callable[[], bool] = bool,
        *,
        low_latency: bool = False,
        endpoints: Callable[[], Iterable[str]],
    ) -> None:
        """Start to read, and to watch the senders' connections. ``endpoints`` returns those that are bound."""
        self._silence = SilenceWatch(loop, endpoints)
        super().__init__(loop, socket, deliver, on_invalid, is_late, low_latency=low_latency)

    def close(self) -> None:
        """Stop reading and watching. The socket stays open."""
        self._silence.close()
        super().close()

    def _read(self, deliver: Callable[..., None]) -> bool:
        try:
            sender = self._recv(_NOBLOCK)
        except zmq.Again:
            return False
        header = self._recv(_NOBLOCK, False)
        parts = self._read_remaining([], header)
        if len(sender) != NODE_ID_BYTES or sender[0] == 0:
            self._drop_unidentified(sender, parts[0] if parts else b"")
        elif parts is not None:
            self._silence.heard(sender, header)
            deliver(sender, parts)
        return True

    def _drop_unidentified(self, sender: bytes, first_part: Part) -> None:
        """Report a message whose routing id is not a node id, unless a reconnection explains that.

        When a peer reconnects, libzmq gives its old connection a generated id, under which the unread messages then
        arrive. The link retransmits what they held. A handshake frame is reported all the same, since a peer that has
        set no routing id never gets further.
        """
        text = f"a message from a peer whose routing id is not a node id: {sender[:NODE_ID_BYTES].hex()}"
        if sender.startswith(b"\0") and is_header(first_part) and not is_handshake([first_part]):
            logger.debug("stale-message-dropped", "dropped %s", text)
        else:
            self._on_invalid(text)
