"""Protects the runtime's own work from the cancel scopes of anyio that a handler has left open.

An MCP client that stays connected leaves such a scope on the task that has opened it. When the connection fails, the
scope cancels every later ``await`` in that task, including the one that stores the handler's outcome.

anyio is no dependency: a scope can exist only if the application has already loaded it.

*Rejected:* a further task for each handler, which changes the order of their starts. Counting a task's cancellations,
which misses a connection that fails during the commit.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Awaitable

_BACKEND = "anyio._backends._asyncio"  # loaded with the first scope, whereas many libraries merely import anyio


def is_scope_cancelled() -> bool:
    """Return whether the current task is inside a scope that has been cancelled."""
    return _BACKEND in sys.modules and sys.modules["anyio"].current_effective_deadline() == -math.inf


def shielded_from_scopes[T](work: Awaitable[T]) -> Awaitable[T]:
    """Wrap work for the current task, so that its open scopes can't cancel it. ``Task.cancel`` still does."""
    return _shielded(work) if _BACKEND in sys.modules else work


async def _shielded[T](work: Awaitable[T]) -> T:
    shield = sys.modules["anyio"].CancelScope(shield=True).__enter__()
    try:
        return await work
    except GeneratorExit:  # the task is collected with its event loop, and anyio would refuse the exit
        shield = None
        raise
    finally:
        if shield is not None:
            shield.__exit__(None, None, None)
