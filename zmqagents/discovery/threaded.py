"""Runs a discovery in a thread, so that this process can be found while its event loop is busy.

A handler may block the event loop for a minute. A process that starts meanwhile, and knows no other, would find no
cluster, start its own, and create agents that already exist here. Python lets other threads run every 5 ms, which is
enough to answer.

The thread has only a weak reference to the program's event loop. So a loop that was never closed can be
garbage-collected, which ends its runtime (``runtime/cluster/process.py``).
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import selectors
import threading
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from zmqagents._logging import Log
from zmqagents._platform.forking import close_in_children
from zmqagents._tasks import cancel_and_wait
from zmqagents.discovery.base import Advertisement, DiscoveredPeer, Finder, Found

logger = Log(__name__)

THREAD_NAME = "zmqagents-discovery"
MAX_PENDING = 4_096  # discovered peers that a busy program has not processed yet; the oldest are dropped
CLOSING_S = 1.0  # closing takes milliseconds; but the thread can't continue if the caller holds a lock that it needs


class ThreadedDiscovery:
    """A ``Discovery`` that runs ``finder`` in a thread with its own event loop."""

    def __init__(self, finder: Finder) -> None:
        self._finder = finder
        self._owner_loop: asyncio.AbstractEventLoop | None = None
        self._thread: _Thread | None = None
        self._found: Found | None = None
        self._started = asyncio.Event()
        self._ended = asyncio.Event()
        self._error: Exception | None = None
        self._pending: deque[DiscoveredPeer] = deque(maxlen=MAX_PENDING)
        self._report_scheduled = False
        self._stopped = False

    async def start(self, own: Advertisement, found: Found) -> None:
        """Start the thread, and the discovery in it. Raises what the discovery raises."""
        if self._thread is not None or self._stopped:
            raise RuntimeError("a discovery can be started only once: create a new one")
        self._owner_loop, self._found = asyncio.get_running_loop(), found
        self._thread = _Thread(self._finder, own, self)
        self._thread.start()
        try:
            await self._started.wait()
            error, self._error = self._error, None
            if error is not None:
                raise error
        except BaseException:
            await self.stop()
            raise

    async def settled(self) -> None:
        """Wait until the discovery has settled or is stopped."""
        if self._thread is None or self._stopped:
            return
        done = asyncio.wrap_future(self._thread.submit(self._finder.settled))
        await asyncio.wait([done])
        if not done.cancelled():
            done.result()

    def clues(self) -> list[str]:
        """Return the finder's clues."""
        return self._finder.clues()

    async def stop(self) -> None:
        """Stop the discovery and end the thread."""
        self._stopped = True
        if self._thread is not None:
            self._thread.end()
            await self._ended.wait()
            self._thread.join()

    def close_now(self) -> None:
        """Stop the discovery, and block until its thread has ended, for at most CLOSING_S."""
        self._stopped = True
        if self._thread is not None:
            self._thread.end()
            if self._thread is not threading.current_thread():  # which may be the one that collects the event loop
                self._thread.join(CLOSING_S)

    def _report(self) -> None:
        self._report_scheduled = False  # before reading them: later ones schedule a new call
        while self._pending and self._found is not None and not self._stopped:
            try:
                self._found(self._pending.popleft())
            except Exception as error:  # noqa: BLE001 - the next one has to be reported all the same
                context = {"message": "a callback for discovered processes raised", "exception": error}
                asyncio.get_running_loop().call_exception_handler(context)

    # -- in the thread -----------------------------------------------------------------------------------------

    def peer_discovered(self, peer: DiscoveredPeer) -> None:
        """Queue a peer for the program. All peers that arrive while its event loop is busy share one callback."""
        self._pending.append(peer)
        if not self._report_scheduled:
            self._report_scheduled = True
            self._call_soon(self._report)

    def has_started(self, error: Exception | None) -> None:
        """Signal that the discovery has started, or has failed with ``error``."""
        self._error = error
        self._call_soon(self._started.set)

    def has_ended(self) -> None:
        """Signal that the thread is about to end."""
        self._call_soon(self._started.set)
        self._call_soon(self._ended.set)

    def _call_soon(self, callback: Callable[[], None]) -> None:
        if self._owner_loop is not None:
            with contextlib.suppress(RuntimeError):  # the event loop is closed: nobody listens
                self._owner_loop.call_soon_threadsafe(callback)


class _Thread(threading.Thread):
    """The thread in which a finder runs, from start to stop."""

    def __init__(self, finder: Finder, own: Advertisement, owner: ThreadedDiscovery) -> None:
        super().__init__(name=THREAD_NAME, daemon=True)
        self._finder = finder
        self._owner = weakref.ref(owner, lambda _owner: self.end())
        selector = selectors.DefaultSelector()
        close_in_children(selector, lambda selector: [key.fd for key in (selector.get_map() or {}).values()])
        self._loop = asyncio.SelectorEventLoop(selector)
        self._ending = False
        self._cancelled = False
        # Without the caller's context, which may refer to the program's event loop.
        self._main = contextvars.Context().run(self._loop.create_task, self._run_finder(own))

    def submit(self, work: Callable[[], Coroutine[Any, Any, None]]) -> concurrent.futures.Future[None]:
        """Run ``work`` in this thread."""
        return contextvars.Context().run(asyncio.run_coroutine_threadsafe, work(), self._loop)

    def end(self) -> None:
        """Ask the thread to stop. May be called repeatedly, and from any thread."""
        if not self._ending:
            self._ending = True  # only once: a second cancellation would interrupt the stop
            with contextlib.suppress(RuntimeError):  # it has ended by itself
                self._loop.call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        self._cancelled = True
        self._main.cancel()

    def run(self) -> None:
        """Run the finder in this thread's event loop until it is stopped."""
        try:
            self._loop.run_until_complete(self._main)
        except asyncio.CancelledError:
            pass
        except Exception:  # there is no caller to raise it to
            logger.exception(
                "discovery-failed",
                "Discovery has ended with an error; processes that start from now on may not be found",
            )
        finally:
            self._loop.close()
            self._notify(ThreadedDiscovery.has_ended)

    async def _run_finder(self, own: Advertisement) -> None:
        try:
            await self._finder.start(own, lambda peer: self._notify(ThreadedDiscovery.peer_discovered, peer))
            self._notify(ThreadedDiscovery.has_started, None)
            if not self._cancelled:  # the start may have swallowed the cancellation
                await asyncio.Event().wait()
        except Exception as error:  # noqa: BLE001 - ``start`` raises it
            self._notify(ThreadedDiscovery.has_started, error)
        finally:
            await self._finder.stop()
            rest = asyncio.all_tasks() - {self._main}  # noqa: TID251 - the loop is our own
            await cancel_and_wait(*rest)

    def _notify(self, event: Callable[..., None], *arguments: object) -> None:
        owner = self._owner()
        if owner is not None:
            event(owner, *arguments)
