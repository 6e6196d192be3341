"""The one loop in which durable work waits out an outage of the store."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

from zmqagents.errors import StoreError

logger = logging.getLogger("zmqagents")
T = TypeVar("T")

RETRY_S = 0.5
REPAIR_S = 10.0  # after a permanent error, until work that can't be given up looks whether an operator has mended it


def _is_permanent(error: BaseException) -> bool:
    """Whether the store works, and would reject the same request again."""
    return isinstance(error, StoreError) and error.is_permanent


async def retrying(
    request: Callable[[], Awaitable[T]],
    should_retry: Callable[[Exception], bool] = lambda _: True,
    *,
    is_still_needed: Callable[[], bool] = lambda: True,
    errors: tuple[type[Exception], ...] = (StoreError,),
    pause_s: float | None = None,
    max_pause_s: float = 0.0,
) -> T:
    """Repeat a request until it succeeds. Raises its error if that is permanent, or if a callback says no.

    Args:
        request: It must be safe to repeat, since a failed one may have been applied.
        should_retry: Gets each error that may pass.
        is_still_needed: Is asked after the pause.
        errors: Those that may pass. A request that goes through another process has more of them.
        pause_s: Before the first retry, if it is not ``RETRY_S``.
        max_pause_s: If this is longer, the pause doubles up to it.
    """
    pause_s = pause_s or RETRY_S
    while True:
        try:
            return await request()
        except errors as error:
            if _is_permanent(error) or not should_retry(error):
                raise
            await asyncio.sleep(pause_s)
            if not is_still_needed():
                raise
        pause_s = max(min(2 * pause_s, max_pause_s), pause_s)


async def repeating(request: Callable[[], Awaitable[bool]], subject: str, *, pause_s: float | None = None) -> None:
    """Make a request until it returns False, for a scheduler's work, which can't be given up."""
    has_more = True
    while has_more:
        try:
            has_more = await retrying(request, pause_s=pause_s)
        except StoreError as rejection:
            logger.error("the store rejects a request for %s, whose work waits: %s", subject, rejection)  # noqa: TRY400
            await asyncio.sleep(REPAIR_S)
