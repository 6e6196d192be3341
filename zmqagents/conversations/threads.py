"""Looks after synchronous tools, which run in threads.

``ThreadedCalls`` holds back a tool's failure until the synchronous tools beside it have ended, also those of
delegates. The failure cancels the other calls of its run. One in a thread would finish unrecorded, and run again in a
retry.
"""

from __future__ import annotations

import asyncio
import copy
import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

from zmqagents.conversations.context import MAX_SETTLE_S
from zmqagents.runtime.api.current_job import warn_of_tool_change

_enclosing: ContextVar[tuple[ThreadedCalls, ...]] = ContextVar("zmqagents_enclosing_runs", default=())


def with_context(tool: Any) -> Any:
    """Return a substitute for AutoGen's ``FunctionTool`` whose function has the caller's context, also in a thread."""
    if inspect.iscoroutinefunction(tool._func):  # noqa: SLF001
        return tool
    tool = copy.copy(tool)
    tool._func = partial(copy_context().run, tool._func)  # noqa: SLF001
    return tool


class ThreadedCalls:
    """The running calls of synchronous tools in one run, and in the runs that its tools have started."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._endings: set[asyncio.Future[None]] = set()

    @property
    def are_running(self) -> bool:
        """Whether any call is in a thread."""
        return bool(self._endings)

    @contextmanager
    def around(self, *, is_synchronous: bool) -> Iterator[None]:
        """Track a tool call of any kind. The block must include the storing of its step."""
        loop = self._loop = asyncio.get_running_loop()
        # A delegate that ``run_sync`` has started has another event loop. Its thread is that of an enclosing call.
        runs = [run for run in (*_enclosing.get(), self) if run._loop is loop]  # noqa: SLF001
        ending = loop.create_future()
        waiting = [run._endings for run in runs] if is_synchronous else []  # noqa: SLF001
        for endings in waiting:
            endings.add(ending)
        previous = _enclosing.set(tuple(runs))
        try:
            yield
        finally:
            _enclosing.reset(previous)
            for endings in waiting:
                endings.discard(ending)
            ending.cancel()

    async def settle(self, failed: str) -> None:
        """Wait until no call is left, including those that delegates begin meanwhile. ``failed`` names a step."""
        now_s = asyncio.get_running_loop().time
        deadline_s = now_s() + MAX_SETTLE_S
        while self._endings and now_s() < deadline_s:
            await asyncio.wait(self._endings, timeout=deadline_s - now_s())
        if self._endings:
            warn_of_tool_change(
                "tool-cut-off",
                f"a tool was still running {MAX_SETTLE_S:g} s after {failed} had failed, so a retry repeats it:"
                " give it an idempotency key, or run it alone (in Pydantic AI, with sequential=True)",
            )
