"""The asyncio tasks of one runtime: mostly running handlers.

Many handlers only note or look up something, and a task for each takes a tenth of the time of an event, and a twentieth
of that of a call. So they share one as long as they end without waiting (``start_brief``). The first one that waits, or
leaves a reference to the task somewhere, keeps it, as it may cancel it later. Those behind it get tasks of their own.
Timeouts and task groups work as ever, and each handler has a context of its own. Rejected: eager tasks, which need
Python 3.12.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, copy_context
from functools import partial
from itertools import count
from sys import getrefcount
from types import coroutine
from typing import Any, TypeAlias

from autogen_core import AgentId, CancellationToken

from zmqagents.errors import CallTimeoutError, RuntimeNotStartedError
from zmqagents.runtime.agents.parking import Parking
from zmqagents.runtime.serialization.exceptions import cancelled_itself, timed_out

logger = logging.getLogger("zmqagents")

STOPPED = (asyncio.CancelledError, GeneratorExit)
"""What a stopped task ends with: GeneratorExit if it is garbage-collected together with its event loop."""

TELLS_WHO_CANCELS = sys.version_info >= (3, 11)
"""Whether a task can tell its own cancellation from that of what it awaits."""

Brief: TypeAlias = Callable[..., Coroutine[Any, Any, None]]
_ENDED = object()
_Item: TypeAlias = tuple[Context | None, Brief, tuple[Any, ...]]
"""What to run, and where."""


def is_cancelled(task: asyncio.Task[Any] | None) -> bool:
    """Whether the task itself was cancelled, and not what it awaits. Always true where that can't be told."""
    return not TELLS_WHO_CANCELS or (task is not None and task.cancelling() > 0)  # type: ignore[attr-defined]


class Tasks:
    """Keeps the tasks of the runtime until they end, and calls ``ended`` after each."""

    def __init__(self, ended: Callable[[], None]) -> None:
        """``start_brief`` runs work in copies of the context in which this is made."""
        self._context = copy_context()
        self._loop = asyncio.get_running_loop()
        self._running: dict[int, asyncio.Task[Any]] = {}
        self.number = count(1).__next__
        """Returns the number for the next task."""
        self._ended = ended
        self._parking = Parking()
        self._cut_off = False
        self.sentry: asyncio.Future[None] = self._loop.create_future()
        """One task of the runtime awaits this. It is cancelled with all other tasks when the event loop ends,
        and done when the runtime has stopped."""
        self._spared: set[int] = set()
        self._batch: deque[_Item] = deque()
        """What the newest shared task is to start."""
        self._shared: asyncio.Task[None] | None = None
        """That task, while more may be added to its batch."""
        self._begun: deque[_Item] = deque()
        """What is left for the shared task that runs now. It came before all that is in ``_batch``."""

    def __len__(self) -> int:
        return len(self._running)

    def start(self, number: int, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run ``work``, which has to call ``end(number)`` at its end. Tasks start in the order of these calls.

        A done callback instead would take a good part of a handler call's time.
        """
        if self._shared is not None or self._begun:
            self._split()  # or this would overtake them if one of them waits
        task = self._running[number] = self._loop.create_task(work)
        return task

    def start_brief(self, context: Context | None, work: Brief, *arguments: Any) -> None:
        """Run ``work(number, *arguments)``, which mostly ends without waiting: it may share a task with others.

        ``number`` is that of the task. The work runs in ``context``, which has to be its own; None is for a copy of
        that in which the runtime was started.
        """
        if self._shared is None or self._shared.done():  # done: cancelled before it began
            number = self.number()
            self._batch = deque()
            self._shared = self._running[number] = self._loop.create_task(self._share(number, self._batch))
        self._batch.append((context, work, arguments))

    async def _share(self, number: int, batch: deque[_Item]) -> None:
        """Do what is in the batch. The first work that waits, or leaves a reference to this task, keeps it."""
        if batch is self._batch:
            self._shared = None  # events that these publish are for the next turn
        self._begun = batch
        task: Any = asyncio.current_task()
        references = getrefcount(task)
        try:
            # If the last work has cancelled its task, that is not meant for the next.
            while batch and getrefcount(task) <= references and not task._must_cancel:  # noqa: SLF001
                context, function, arguments = batch.popleft()
                if context is None:
                    context = self._context.copy()
                work = function(number, *arguments)
                awaited = context.run(next, work.__await__(), _ENDED)  # faster than to catch StopIteration
                if awaited is _ENDED:
                    continue
                if batch:
                    self._split()
                await _go_on(context, work, awaited)
        finally:
            if batch:
                self._split()
            self.end(number)

    def _split(self) -> None:
        """Give each work that has not begun a task of its own, in the order in which it came."""
        self._shared = None
        for batch in (self._begun, self._batch):
            while batch:
                context, function, arguments = batch.popleft()
                if context is None:
                    context = self._context.copy()
                number = self.number()
                self._running[number] = context.run(self._loop.create_task, self._do(number, function, arguments))

    async def _do(self, number: int, function: Brief, arguments: tuple[Any, ...]) -> None:
        try:
            await function(number, *arguments)
        finally:
            self.end(number)

    def start_parked(self, work: Brief, *arguments: Any) -> Callable[[], None] | None:
        """As ``start_brief``, in a parked task. The caller must call the returned function, which starts the work.

        Returns None, and starts nothing, if no task is parked. See ``parking.py``.
        """
        parked = self._parking.take()
        if parked is None:
            return None
        task, begin = parked
        number = self.number()
        self._running[number] = task
        return partial(begin, self._do(number, work, arguments))

    def close(self) -> None:
        """End the parked tasks. Running ones go on."""
        self._parking.close()
        if not self.sentry.done():
            self.sentry.set_result(None)

    def end(self, number: int) -> None:
        """The task has ended. It may be reported more than once."""
        self._running.pop(number, None)
        self._ended()

    def spawn(self, work: Coroutine[Any, Any, Any], context: Context | None = None) -> asyncio.Task[Any]:
        """Run ``work`` as a task, in a copy of ``context`` if given. Tasks start in the order of these calls."""
        number = self.number()
        if context is None:
            task = self.start(number, work)
        else:
            task = self._running[number] = context.run(self._loop.create_task, work)
        task.add_done_callback(lambda _: self.end(number))
        return task

    @property
    def cut_off(self) -> bool:
        """Whether the runtime no longer waits for its handlers: one that is cancelled now has been interrupted."""
        return self._cut_off or self.sentry.cancelled() or not self._loop.is_running()

    def spare(self, number: int) -> None:
        """Exempt a task from ``cut_off_all``."""
        self._spared.add(number)

    def error_of(self, task: asyncio.Task[Any]) -> BaseException | None:
        """The exception of a finished task, or None. Never a CancelledError: the caller has cancelled nothing."""
        try:
            return task.exception()
        except asyncio.CancelledError as error:
            return self.error_for(error)

    def relay(self, done: asyncio.Task[Any], followed: asyncio.Future[Any]) -> None:
        """Copy the outcome of a finished task to ``followed``, unless that is done already."""
        error = self.error_of(done)
        if followed.done():
            return
        if error is not None:
            followed.set_exception(error)
        else:
            followed.set_result(done.result())

    async def follow(
        self, task: asyncio.Task[Any], token: CancellationToken | None, deadline_s: float | None, recipient: AgentId
    ) -> Any:
        """The outcome of a handler's task, unless the token is cancelled or the deadline passes first.

        As in AutoGen's own runtime, a cancelled token ends the caller's wait and not the handler, which has the
        same token.
        """
        followed: asyncio.Future[Any] = self._loop.create_future()
        task.add_done_callback(lambda done: self.relay(done, followed))
        timer = None
        if deadline_s is not None:
            late = timed_out(str(recipient), max(deadline_s - self._loop.time(), 0.0))
            timer = self._loop.call_at(deadline_s, _fail, followed, late)
        if token is not None:
            token.link_future(followed)
        try:
            return await followed
        except CallTimeoutError:
            if not task.done():
                task.cancel()
            raise
        except asyncio.CancelledError:
            if token is None or not token.is_cancelled():
                task.cancel()
            raise
        finally:
            if timer is not None:
                timer.cancel()

    def error_for(self, error: asyncio.CancelledError) -> Exception:
        """What to raise instead of a CancelledError for a caller who has cancelled nothing."""
        if self.cut_off:
            return RuntimeNotStartedError("the runtime was stopped while the call was in flight")
        return cancelled_itself(error)

    async def cut_off_all(self) -> None:
        """Cancel all running tasks that are not exempt, and wait for their end."""
        self._cut_off = True
        tasks = [task for number, task in self._running.items() if number not in self._spared]
        for task in tasks:
            task.cancel()
        for outcome in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(outcome, Exception):
                logger.warning("a task ended with an error while the runtime stopped: %r", outcome)
        self._running = {number: task for number, task in self._running.items() if not task.done()}


def _fail(future: asyncio.Future[Any], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)


@coroutine
def _go_on(context: Context, work: Coroutine[Any, Any, None], awaited: Any) -> Generator[Any, None, None]:
    """Do the rest of ``work``, which runs in ``context`` and waits for ``awaited``."""
    while True:
        thrown = None
        try:
            yield awaited
        except BaseException as error:  # noqa: BLE001 - whatever it is, it is for the work
            thrown = error
        try:
            awaited = context.run(work.send, None) if thrown is None else context.run(work.throw, thrown)
        except StopIteration:
            return
