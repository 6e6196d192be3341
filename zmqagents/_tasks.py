"""Helpers for asyncio tasks: their creation, futures and context variables, and user code's exceptions in them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Coroutine, Iterable, Iterator
from contextlib import aclosing, contextmanager, nullcontext
from contextvars import Context, ContextVar, Token, copy_context
from typing import Any, NamedTuple, cast

timer_owner: ContextVar[object] = ContextVar("zmqagents_timer_owner", default=None)
"""The attempt whose handler sets the timers of this context. The library's tasks, such as a store's, have none."""


def create_task[T](
    work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop | None = None, context: Context | None = None
) -> asyncio.Task[T]:
    """Create a task that never starts before this returns. It runs in a copy of ``context``, if given.

    An eager task factory would run it in the middle of its creator, for example while the driver performs effects.
    The factory still creates the task, because tools such as Sentry use theirs to give each task a scope.
    """
    if loop is None:
        loop = asyncio.get_running_loop()
    if context is None and timer_owner.get() is not None:
        context = copy_context()
        context.run(timer_owner.set, None)
    has_factory = loop.get_task_factory() is not None
    if context is not None:
        if not has_factory:  # much cheaper than entering the context
            return loop.create_task(work, context=context.copy())
        return context.run(create_task, work, loop)
    if not has_factory:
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


async def cancel_and_wait(*tasks: asyncio.Task[Any]) -> list[Any]:
    """Cancel the tasks, and return their results and exceptions once all have ended."""
    for task in tasks:
        task.cancel()
    return await asyncio.gather(*tasks, return_exceptions=True)


def try_set_result[T](future: asyncio.Future[T] | None, result: T) -> None:
    """Complete the future, unless its waiter was cancelled or another outcome came first."""
    if future is not None and not future.done():
        future.set_result(result)


def try_set_exception(future: asyncio.Future[Any], error: BaseException) -> None:
    """Fail the future, unless its waiter was cancelled or another outcome came first."""
    if not future.done():
        future.set_exception(error)


@contextmanager
def setting(variable: ContextVar[Any], value: Any) -> Iterator[None]:
    """Set a context variable for the duration of a block."""
    previous = variable.set(value)
    try:
        yield
    finally:
        _reset(variable, previous)


async def iterate_with(variable: ContextVar[Any], value: Any, items: Any) -> AsyncGenerator[Any]:
    """Iterate over ``items``, with the variable set only while each is produced: the reader shares the context."""
    iterator = aiter(items)
    async with aclosing(items) if hasattr(items, "aclose") else nullcontext():
        while True:
            previous = variable.set(value)  # as ``setting`` does, whose generator would cost each token as much again
            try:
                item = await anext(iterator)
            except StopAsyncIteration:
                return
            finally:
                _reset(variable, previous)
            yield item


def _reset(variable: ContextVar[Any], previous: Token[Any]) -> None:
    try:  # noqa: SIM105 - it runs for each token
        variable.reset(previous)
    except ValueError:  # the garbage collector is closing the coroutine, in another context
        pass


def raise_if_interrupted(error: BaseException) -> None:
    """Re-raise Ctrl-C, or the cancellation of the current task. Call it first in ``except BaseException``.

    Around user code, ``except Exception`` is not enough. AutoGen's ToolException is a BaseException, libraries call
    ``sys.exit``, and awaiting what somebody else has cancelled raises CancelledError.
    """
    if isinstance(error, (KeyboardInterrupt, GeneratorExit)):
        raise error
    if isinstance(error, asyncio.CancelledError):
        try:
            task = asyncio.current_task()
        except RuntimeError:  # a thread without an event loop
            return
        if task is not None and task.cancelling():
            raise error


class Exit(NamedTuple):
    """KeyboardInterrupt or SystemExit as the result of a task. Raised by the task, it would end the event loop."""

    error: BaseException


async def catch_exit[T](work: Awaitable[T]) -> T | Exit:
    """Await user code in a task, and return an exit as ``Exit``. Pass the task's result to ``result_or_exit``."""
    try:
        return await work
    except (KeyboardInterrupt, SystemExit) as error:
        return Exit(error)


def result_or_exit[T](result: T | Exit) -> T:
    """Return the result, or raise what ``catch_exit`` has caught."""
    if isinstance(result, Exit):
        raise result.error
    return result


async def gather_all[T](requests: Iterable[Awaitable[T]]) -> list[T]:
    """Gather the results, but wait for all requests to end before raising the first error."""
    results = await asyncio.gather(*requests, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return cast("list[T]", results)
