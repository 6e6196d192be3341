"""The workloads and their timing: every contender runs the same loops, in the calling process."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

from .wire import BenchError, Json

Call = Callable[[Any], Awaitable[Any]]

# A call that takes this long is hung: the slowest contender needs a millisecond.
CALL_TIMEOUT_S = 30.0


def payload(size: int) -> str:
    """Text of that many characters; letters and digits, so that no encoding has anything to escape."""
    return ("0123456789abcdefghijklmnopqrstuvwxyz" * (size // 36 + 1))[:size]


async def concurrent(call: Call, prepared: Any, in_flight: int, seconds: float) -> Json:
    """Keep ``in_flight`` calls in flight for that many seconds, making at least one; every started call is counted."""
    clock = time.perf_counter
    begun_s = clock()
    until_s = begun_s + seconds
    calls = 0

    async def caller() -> None:
        nonlocal calls
        while not calls or clock() < until_s:
            await call(prepared)
            calls += 1

    try:
        await asyncio.wait_for(asyncio.gather(*(caller() for _ in range(in_flight))), seconds + CALL_TIMEOUT_S)
    except TimeoutError:
        raise BenchError(f"calls hang: {calls} were answered, and then none for {CALL_TIMEOUT_S:g} s") from None
    return {"calls": calls, "seconds": clock() - begun_s}


async def sequential(call: Call, prepared: Any, seconds: float) -> Json:
    """Make sequential calls; return their latency quantiles in microseconds."""
    clock = time.perf_counter_ns
    until_ns = clock() + int(seconds * 1e9)
    took_ns: list[int] = []
    while True:
        begun_ns = clock()
        if begun_ns >= until_ns and took_ns:
            break
        await asyncio.wait_for(call(prepared), CALL_TIMEOUT_S) if not took_ns else await call(prepared)
        took_ns.append(clock() - begun_ns)
    took_ns.sort()
    return {
        "calls": len(took_ns),
        "p50_us": quantile(took_ns, 0.5) / 1e3,
        "p99_us": quantile(took_ns, 0.99) / 1e3,
    }


def quantile(ordered: list[int], share: float) -> int:
    """The smallest value that at least this fraction of the values doesn't exceed (nearest rank)."""
    return ordered[max(0, -(-int(share * 10_000) * len(ordered) // 10_000) - 1)]


class Inbox:
    """The events that one process has received, by their ids."""

    def __init__(self) -> None:
        self._ids: list[str] = []
        self._last_s = 0.0

    def add(self, message_id: str) -> None:
        """Record a received event."""
        self._ids.append(message_id)
        self._last_s = time.monotonic()

    async def received(self, first: int, count: int, within_s: float) -> Json:
        """Wait for the events ``first`` to ``first + count - 1``; report losses, duplicates and the last arrival time.

        The clock is the monotonic one, which all processes of a Linux machine share. It polls, because a wake-up for
        each message would be measured too.
        """
        until_s = time.monotonic() + within_s
        while len(self._ids) < count and time.monotonic() < until_s:  # noqa: ASYNC110 - see above
            await asyncio.sleep(0.02)
        ids, self._ids = self._ids, []
        expected = {str(number) for number in range(first, first + count)}
        distinct = set(ids) & expected
        return {
            "received": len(distinct),
            "lost": count - len(distinct),
            "repeated": len(ids) - len(set(ids)),
            "strange": len(set(ids) - expected),
            "last_s": self._last_s,
        }


async def publish(send: Callable[[str], Awaitable[None]], first: int, count: int, in_flight: int) -> Json:
    """Publish the events ``first`` to ``first + count - 1`` from several tasks; return the monotonic start time."""
    numbers = iter(range(first, first + count))
    begun_s = time.monotonic()

    async def publisher() -> None:
        for number in numbers:
            await send(str(number))

    await asyncio.gather(*(publisher() for _ in range(in_flight)))
    return {"begun_s": begun_s}
