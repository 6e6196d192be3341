"""Terminates a ZeroMQ context. That waits for queued messages, and must not block the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import threading

import zmq

from zmqagents._logging import get_logger
from zmqagents.transport.zeromq.admission import Admission

_log = get_logger(__name__)

# Terminating takes at most the linger time; after this much more, something is wrong.
_SPARE_S = 5.0


class Ending:
    """Terminates a context whose sockets are closed, in a thread: asyncio.run would wait for the loop's executor."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, context: zmq.Context[zmq.Socket[bytes]], admission: Admission
    ) -> None:
        self._loop = loop
        self._context = context
        self._admission = admission
        self._ended: asyncio.Future[None] = loop.create_future()
        self._thread = threading.Thread(target=self._end, name="zmqagents-transport-end", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # Python 3.12 starts no threads during exit
            self._end()

    async def wait(self, linger_s: float) -> None:
        """Wait until the context has ended; logs an error if that takes far too long."""
        await asyncio.wait([self._ended], timeout=linger_s + _SPARE_S)
        if not self._ended.done():
            _log.error("the ZeroMQ context did not end in time; its I/O thread stays until the process ends")
        elif self._thread.is_alive():
            self._thread.join()

    def _end(self) -> None:
        self._context.term()
        self._admission.join()
        with contextlib.suppress(RuntimeError):  # the event loop was closed meanwhile: there is nobody to tell
            self._loop.call_soon_threadsafe(self._tell)

    def _tell(self) -> None:
        if not self._ended.done():
            self._ended.set_result(None)
