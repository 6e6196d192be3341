"""The shared retry loop for requests that fail while the store is unavailable."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from zmqagents._logging import Log
from zmqagents.errors import StoreError

logger = Log()

RETRY_S = 0.5
REPAIR_S = 10.0  # between the tries of a rejected request that can't be given up


def pause_after(error: Exception, usual_s: float) -> float:
    """Return the pause before a retry: ``usual_s``, or ``REPAIR_S`` if an operator must repair the store first."""
    return REPAIR_S if isinstance(error, StoreError) and error.is_permanent else usual_s


async def retrying[T](
    request: Callable[[], Awaitable[T]],
    should_retry: Callable[[Exception], bool] = lambda _: True,
    *,
    is_still_needed: Callable[[], bool] = lambda: True,
    errors: tuple[type[Exception], ...] = (StoreError,),
    pause_s: float | None = None,
    max_pause_s: float = 0.0,
    essential_for: str = "",
) -> T:
    """Call ``request`` until it succeeds, and return its result.

    A permanent store error is raised at once, unless ``essential_for`` is set.

    Args:
        request: The operation to run. It must be idempotent, since a failed request may have taken effect.
        should_retry: Called with each retryable error, before the pause. If it returns False, the error is raised.
        is_still_needed: Called after each pause. If it returns False, the last error is raised.
        errors: The exception types to retry. Add network errors for a request that goes through another process.
        pause_s: The pause before the first retry; ``RETRY_S`` by default.
        max_pause_s: If greater than ``pause_s``, the pause doubles after each retry up to this limit.
        essential_for: The name of a job or other work that depends on this request. If set, permanent errors
            are logged with this name and retried until an operator repairs the store.
    """
    pause_s = pause_s or RETRY_S
    while True:
        try:
            return await request()
        except errors as error:
            is_permanent = isinstance(error, StoreError) and error.is_permanent
            if (is_permanent and not essential_for) or not should_retry(error):
                raise
            # Giving up would lose or repeat accepted work, so tell the operator and keep trying.
            if is_permanent:
                logger.error("store-needs-repair", "%s waits for a repair of the store: %s", essential_for, error)  # noqa: TRY400
            await _pause(pause_after(error, pause_s))
            if not is_still_needed():
                raise
        pause_s = max(min(2 * pause_s, max_pause_s), pause_s)


async def _pause(duration_s: float) -> None:
    """Sleep without ``asyncio.sleep``, which the runtime would report as a job handler's non-durable timer."""
    is_over = asyncio.Event()
    timer = asyncio.get_running_loop().call_later(duration_s, lambda: is_over.set())  # noqa: PLW0108 - not asyncio's
    try:
        await is_over.wait()
    finally:
        timer.cancel()
