"""Messages that can't be sent at once: the runtime has not started yet, or intervention handlers see them first.

They pass one at a time, in the order in which they were sent, as in AutoGen's own runtime. Each is then sent by a task
of its own, in the context of its sender.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from typing import NamedTuple

from zmqagents._tasks import create_task
from zmqagents.runtime.serialization.exceptions import cancelled_itself
from zmqagents.runtime.tasks import is_cancelled

MAX_WAITING = 16_384  # beyond it, senders wait


class _Waiting(NamedTuple):
    admit: Callable[[Context], Awaitable[None]]
    refuse: Callable[[BaseException], None]
    context: Context


class StartupQueue:
    """A queue of messages, and the task that admits them after ``open``.

    ``changed`` is called whenever a message has left the queue.
    """

    def __init__(self, changed: Callable[[], None]) -> None:
        self._changed = changed
        self._waiting: deque[_Waiting] = deque()
        self._task: asyncio.Task[None] | None = None
        self._arrived = asyncio.Event()
        self._has_capacity = asyncio.Event()
        self._admitting = False
        self._reason: BaseException = RuntimeError("the runtime was stopped before the message was sent")
        """Why it was closed last."""

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def busy(self) -> bool:
        """Whether messages wait, or one is being admitted."""
        return bool(self._waiting) or self._admitting

    async def enter(self, admit: Callable[[Context], Awaitable[None]], refuse: Callable[[BaseException], None]) -> None:
        """Queue a message. Then either ``admit`` is called, with the sender's context, or ``refuse``."""
        while len(self._waiting) >= MAX_WAITING:
            has_capacity = self._has_capacity
            has_capacity.clear()
            await has_capacity.wait()
            if has_capacity is not self._has_capacity:  # closed meanwhile
                refuse(self._reason)
                return
        self._waiting.append(_Waiting(admit, refuse, copy_context()))
        self._arrived.set()

    def open(self) -> None:
        """Start to admit messages."""
        if self._task is None:
            self._task = create_task(self._admit_all())

    async def _admit_all(self) -> None:
        while True:
            while self._waiting:
                entry = self._waiting.popleft()
                self._has_capacity.set()
                self._admitting = True
                try:
                    await entry.admit(entry.context)
                except asyncio.CancelledError as error:
                    task = asyncio.current_task()
                    if self._task is not task:
                        entry.refuse(RuntimeError("the runtime was stopped before the message was sent"))
                        raise
                    entry.refuse(cancelled_itself(error))
                    if is_cancelled(task):  # perhaps by the intervention handler: later messages need a task
                        self._task = create_task(self._admit_all())
                        raise
                except GeneratorExit:
                    raise
                except BaseException as error:  # noqa: BLE001 - the sender gets it; ToolException is no Exception
                    entry.refuse(error)
                finally:
                    self._admitting = False
                    self._changed()
            self._arrived.clear()
            await self._arrived.wait()

    async def close(self, reason: BaseException) -> None:
        """Stop admitting, and refuse all that wait."""
        self._reason = reason
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        while self._waiting:
            self._waiting.popleft().refuse(reason)
        self._has_capacity.set()
        self.forget()

    def forget(self) -> None:
        """Drop all messages without notifying their senders, whose event loop has ended."""
        self._waiting.clear()
        self._task = None
        self._admitting = False
        self._arrived, self._has_capacity = asyncio.Event(), asyncio.Event()
