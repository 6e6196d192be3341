"""Resumes a task within the callback that has read its message, instead of one turn of the event loop later.

That turn (``call_soon``, ``select`` and the way back into the task) takes 8 to 10 µs with cold caches, at each end of a
lone call. ``Prompt`` is a future whose ``resume`` continues the awaiting task at once. ``Parking`` keeps tasks that
were created in advance and wait on a Prompt for their work.

The code that runs in such a task notices no difference. The task is the current one, so timeouts and task groups work;
it can be cancelled; it has a context of its own, and does one job. ``resume`` calls what the task itself has registered
with ``add_done_callback``, as the event loop would. Otherwise a Prompt is a normal asyncio.Future.

Never call ``resume`` from within a task: steps of tasks can't nest. The resumed code may call anything, so ``resume``
should be the last thing its caller does.

Parked tasks are listed by ``asyncio.all_tasks()``. If they are cancelled, as ``asyncio.run`` does at its end, they end,
and new ones are parked when needed. They exist only after the first lone call.

Rejected: eager tasks, which need Python 3.12 and are created while the call waits; running the first step of a
coroutine outside of any task, where ``asyncio.timeout`` does not work; taking the step out of the loop's queue, which
is private and differs between loops; one parked task for all handlers, whose contexts would mix; parking a new task
after each call, which takes processor time from the threads that send the answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from typing import Any, TypeAlias, TypeVar

T = TypeVar("T")
Work: TypeAlias = Coroutine[Any, Any, None]

PARKED = 4  # created together: their first turn of the event loop costs more than creating them


class Prompt(asyncio.Future[T]):
    """A future whose awaiting task can be resumed at once. With more than one callback it acts as any other future."""

    _wake_up: tuple[Callable[[Any], object], Context] | None = None
    """The only callback so far. asyncio.Future doesn't have it yet."""
    _plain = False
    """Whether asyncio.Future has all callbacks."""

    @property
    def is_awaited(self) -> bool:
        """Whether a task waits that ``resume`` would continue at once."""
        return self._wake_up is not None

    def resume(self, result: T) -> None:
        """As ``set_result``, but the awaiting task continues before this returns. Does nothing if done already."""
        if self.done():
            return
        waiting, self._wake_up = self._wake_up, None
        super().set_result(result)
        if waiting is not None:
            wake_up, context = waiting
            context.run(wake_up, self)

    def add_done_callback(self, callback: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        """See asyncio.Future."""
        if self._wake_up is None and not self._plain and not self.done():
            self._wake_up = callback, copy_context() if context is None else context  # an empty context is falsy
        else:
            self._give_back()
            super().add_done_callback(callback, context=context)

    def remove_done_callback(self, callback: Callable[[Any], object], /) -> int:
        """See asyncio.Future."""
        self._give_back()
        return super().remove_done_callback(callback)

    def set_result(self, result: T, /) -> None:
        """See asyncio.Future."""
        self._give_back()
        super().set_result(result)

    def set_exception(self, exception: type | BaseException, /) -> None:
        """See asyncio.Future."""
        self._give_back()
        super().set_exception(exception)

    def cancel(self, msg: Any | None = None) -> bool:
        """See asyncio.Future."""
        self._give_back()
        return super().cancel(msg)

    def _give_back(self) -> None:
        """Hand the callback over to asyncio.Future."""
        self._plain = True
        if self._wake_up is not None:
            wake_up, context = self._wake_up
            self._wake_up = None
            super().add_done_callback(wake_up, context=context)


class Parking:
    """Keeps tasks that wait for work. Each runs in a copy of the context in which this was created."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()
        self._parked: list[tuple[asyncio.Task[None], Prompt[Work]]] = []
        self._closed = False

    def take(self) -> tuple[asyncio.Task[None], Callable[[Work], None]] | None:
        """A task, and a function that starts its work and must be called. None if no task is parked yet."""
        taken = None
        while self._parked and taken is None:
            task, place = self._parked[-1]
            if place.is_awaited:
                taken = task, place.resume
            elif not task.done():  # it has not begun to wait yet, or was just cancelled
                return None
            self._parked.pop()
        if not self._parked:
            self._loop.call_soon(self._park, context=self._context)
        return taken

    def close(self) -> None:
        """End the parked tasks with the next turn of the event loop, and park no more."""
        self._closed = True
        for task, _ in self._parked:
            task.cancel()
        self._parked.clear()

    def _park(self) -> None:
        if self._closed or self._parked:
            return
        for _ in range(PARKED):
            place: Prompt[Work] = Prompt(loop=self._loop)
            self._parked.append((self._loop.create_task(_work(place)), place))


async def _work(place: Prompt[Work]) -> None:
    await (await place)
