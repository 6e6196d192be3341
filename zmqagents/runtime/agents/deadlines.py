"""The deadline of a call. Calls that its handler makes inherit it.

It is kept in a context variable, because agents call through AutoGen's ``BaseAgent.send_message``, which has no
timeout. Times are those of the event loop's clock, in seconds.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_deadline_s: ContextVar[float | None] = ContextVar("zmqagents_deadline_s", default=None)


@contextmanager
def call_timeout(timeout_s: float) -> Iterator[None]:
    """Calls made inside this block have to end within ``timeout_s`` seconds from its start.

    If not, they raise CallTimeoutError. An earlier deadline from outside, such as that of the call being handled,
    stays in force. Raises ValueError if ``timeout_s`` is not above 0, TypeError if it is not a number.
    """
    check_timeout(timeout_s)
    if timeout_s <= 0:
        raise ValueError(f"timeout_s is {timeout_s}: it must be above 0")
    with until(earliest(_deadline_s.get(), asyncio.get_running_loop().time() + timeout_s)):
        yield


@contextmanager
def until(deadline_s: float | None) -> Iterator[None]:
    """Calls made inside this block have the deadline ``deadline_s``, or none; outer deadlines don't apply."""
    token = _deadline_s.set(deadline_s)
    try:
        yield
    finally:
        _deadline_s.reset(token)


def set_deadline(deadline_s: float | None) -> None:
    """As ``until``, for the rest of this task."""
    if _deadline_s.get() is not deadline_s:
        _deadline_s.set(deadline_s)


def current_deadline_s(timeout_s: float | None, default_timeout_s: float | None, now_s: float) -> float | None:
    """The deadline of a call made now, from its own or the default timeout; the enclosing deadline if earlier.

    Raises what ``check_timeout`` does.
    """
    own = timeout_s if timeout_s is not None else default_timeout_s
    if own is None:
        return _deadline_s.get()
    check_timeout(own)
    return earliest(_deadline_s.get(), now_s + own)


def check_timeout(timeout_s: float) -> None:
    """Raises TypeError if it is not a number, ValueError for NaN."""
    try:
        is_nan = math.isnan(0.0 + timeout_s)
    except TypeError:
        raise TypeError(f"timeout_s={timeout_s!r:.80}: write a number of seconds, such as 3 or 0.5") from None
    if is_nan:
        raise ValueError(f"timeout_s={timeout_s}: write a number of seconds, such as 3 or 0.5")


def earliest(one_s: float | None, other_s: float | None) -> float | None:
    """The earlier of two deadlines; None means none."""
    if one_s is None or other_s is None:
        return other_s if one_s is None else one_s
    return min(one_s, other_s)
