"""Sets a context variable for a block, or for an iteration."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, contextmanager, nullcontext
from contextvars import ContextVar, Token
from typing import Any


@contextmanager
def setting(variable: ContextVar[Any], value: Any) -> Iterator[None]:
    """The variable has this value during the block."""
    previous = variable.set(value)
    try:
        yield
    finally:
        _reset(variable, previous)


async def iterate_with(variable: ContextVar[Any], value: Any, items: Any) -> AsyncGenerator[Any, None]:
    """The variable has this value only while ``items`` produces one, since its reader has the same context."""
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
