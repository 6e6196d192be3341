"""Creates tasks that start in a later iteration of the event loop, whatever task factory the application has set."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


def create_task(work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop | None = None) -> asyncio.Task[T]:
    """As ``loop.create_task``, but ``work`` never starts before this returns.

    An eager task factory would run it in the middle of its creator, for example while the driver performs effects.
    The factory still creates the task, because tools such as Sentry use theirs to give each task a scope.
    """
    if loop is None:
        loop = asyncio.get_running_loop()
    if loop.get_task_factory() is None:
        return loop.create_task(work)
    returned = False

    async def deferred() -> T:
        if not returned:
            await asyncio.sleep(0)
        return await work

    task = loop.create_task(deferred())
    returned = True
    task.add_done_callback(lambda _: work.close())  # it was never awaited if the task was cancelled early
    return task
