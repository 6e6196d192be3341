"""Shuts a ZeroMQ context down. That waits for queued messages, and must not block the event loop.

libzmq's own lingering doesn't read the connection, so a reset would abort the process (``monitor.py``). Sockets that
send PINGs therefore stay open until their queue is empty. libzmq doesn't report that, but Linux counts the bytes
written to a connection: the queue is empty if the I/O thread has had its turn, and wrote nothing although it could.
"""

from __future__ import annotations

import asyncio
import contextlib
import select
import socket as sockets
import struct
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from time import monotonic

import zmq

from zmqagents._logging import Log
from zmqagents._tasks import try_set_result
from zmqagents.transport.zeromq.admission import Admission
from zmqagents.transport.zeromq.monitor import close_monitor, open_monitor

logger = Log(__name__)

_GRACE_S = 5.0  # terminating takes at most the linger time; after this much more, something is wrong
_TURNS = 3  # timer events of the I/O thread: between them it polls its connections twice, up to 256 at a time
_BYTES_ACKED = struct.Struct("=120xQ")  # tcpi_bytes_acked in Linux's struct tcp_info

GetConnection = Callable[[], sockets.socket | None]


class ContextShutdown:
    """Calls ``close_sockets`` and terminates the context, in a thread of its own."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        context: zmq.Context[zmq.Socket[bytes]],
        admission: Admission,
        close_sockets: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._context = context
        self._admission = admission
        self._close_sockets = close_sockets
        self._done: asyncio.Future[None] = loop.create_future()
        self._thread = threading.Thread(target=self._run, name="zmqagents-transport-end", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # Python starts no threads during exit
            self._run()

    async def wait(self, linger_s: float) -> None:
        """Wait until the context has ended; logs an error if that takes far too long."""
        await asyncio.wait([self._done], timeout=linger_s + _GRACE_S)
        if not self._done.done():
            logger.error(
                "zeromq-shutdown-stuck",
                "the ZeroMQ context did not end in time; its I/O thread stays until the process ends",
            )
        elif self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        self._close_sockets()
        self._context.term()
        self._admission.join()
        with contextlib.suppress(RuntimeError):  # the event loop was closed meanwhile: nobody waits
            self._loop.call_soon_threadsafe(try_set_result, self._done, None)


def flush(context: zmq.Context[zmq.Socket[bytes]], connections: Sequence[GetConnection], timeout_s: float) -> bool:
    """Block until libzmq has written all that is queued for the connections, for at most ``timeout_s``.

    Returns False if this system can't tell. Then libzmq has to linger.
    """
    deadline_s = monotonic() + timeout_s
    if not connections:
        return True
    try:
        pending = {get: _progress(get) for get in connections}
        with _io_thread_ticks(context) as ticks:
            while pending and _await_turns(ticks, deadline_s):
                now = {get: _progress(get) for get in pending}
                pending = {get: state for get, state in now.items() if state != pending[get] or not state[1]}
    except OSError, struct.error, zmq.ZMQError:  # no such counters, or no descriptors left
        return False
    return True


def _progress(get: GetConnection) -> tuple[int, bool]:
    """Return the bytes written to the connection so far, and whether the kernel accepts more.

    Constant once it is lost.
    """
    if sys.platform == "linux":
        import fcntl  # noqa: PLC0415 - Unix only
        import termios  # noqa: PLC0415

        connection = get()
        if connection is None:
            return 0, True
        with connection:
            [acked] = _BYTES_ACKED.unpack(connection.getsockopt(sockets.SOL_TCP, sockets.TCP_INFO, _BYTES_ACKED.size))
            [unacked] = struct.unpack("i", fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)))
            poller = select.poll()
            poller.register(connection, select.POLLOUT)
            if acked:  # the SYN counts, so 0 means a sandbox that doesn't count
                return acked + unacked, bool(poller.poll(0))
    raise OSError("this system doesn't count the bytes written to a connection")


@contextlib.contextmanager
def _io_thread_ticks(context: zmq.Context[zmq.Socket[bytes]]) -> Iterator[zmq.Socket[bytes]]:
    """Yield a monitor with an event for each millisecond in which the I/O thread runs.

    The events come from retries of a connect that can't succeed.
    """
    with context.socket(zmq.PAIR) as socket:
        socket.set(zmq.LINGER, 0)
        socket.set(zmq.RECONNECT_IVL, 1)
        ticks = open_monitor(socket, zmq.EVENT_CONNECT_RETRIED)
        try:
            socket.connect("ipc:///dev/null")
            yield ticks
        finally:
            close_monitor(socket, ticks)


def _await_turns(ticks: zmq.Socket[bytes], deadline_s: float) -> bool:
    """Wait until the I/O thread has served every connection that is ready now. False at the deadline."""
    while ticks.poll(0):
        ticks.recv_multipart()
    for _ in range(_TURNS):
        left_ms = int((deadline_s - monotonic()) * 1_000)
        if left_ms <= 0 or not ticks.poll(left_ms):
            return False
        ticks.recv_multipart()
    return True
