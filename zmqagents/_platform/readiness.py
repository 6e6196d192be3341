"""Calls back when a socket is ready, on any event loop.

The default loop of Windows has no ``add_reader``. There, Tornado's selector thread waits for the sockets, as it does
for ``zmq.asyncio``. Callbacks still run in the event loop, which the application need not replace.
"""

from __future__ import annotations

import asyncio
import contextvars
from asyncio.proactor_events import BaseProactorEventLoop
from collections.abc import Callable
from functools import partial

_SOCKETS_PER_THREAD = 500  # Python's select takes 512 on Windows


class _Selector:
    """A selector thread, which ends with its last watch."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        from tornado.platform.asyncio import SelectorThread  # noqa: PLC0415 - installed on Windows only

        self.loop = loop
        self.thread = SelectorThread(loop)
        self.watches = 0
        _selectors.add(self)

    @classmethod
    def acquire(cls, loop: asyncio.AbstractEventLoop) -> _Selector:
        usable = (
            candidate
            for candidate in _selectors.copy()
            if candidate.loop is loop and candidate.watches < _SOCKETS_PER_THREAD
        )
        selector = next(usable, None) or cls(loop)
        selector.watches += 1
        return selector

    def release(self) -> None:
        self.watches -= 1
        if not self.watches:
            _selectors.discard(self)
            self.thread.close()

    def run(self, context: contextvars.Context, callback: Callable[[], None]) -> None:
        """Run a callback as asyncio does. An exception that reached Tornado would end the polling of all sockets."""
        try:
            context.run(callback)
        except Exception as error:  # noqa: BLE001
            self.loop.call_exception_handler({"message": f"Exception in callback {callback!r}", "exception": error})


_selectors: set[_Selector] = set()


class SocketWatch:
    """Calls ``ready`` whenever the socket is readable, or else ``writable``, until ``cancel``."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, descriptor: int, ready: Callable[[], None], *, writable: bool = False
    ) -> None:
        self._loop = loop
        self._selector = _Selector.acquire(loop) if isinstance(loop, BaseProactorEventLoop) else None
        if self._selector is not None:
            ready = partial(self._selector.run, contextvars.copy_context(), ready)
        poller = loop if self._selector is None else self._selector.thread
        if writable:
            poller.add_writer(descriptor, ready)
        else:
            poller.add_reader(descriptor, ready)
        self._remove = partial(poller.remove_writer if writable else poller.remove_reader, descriptor)

    def cancel(self) -> None:
        """Stop watching. Call it once, before the socket is closed."""
        if self._selector is not None:
            self._remove()
            self._selector.release()
        elif not self._loop.is_closed():
            self._remove()
