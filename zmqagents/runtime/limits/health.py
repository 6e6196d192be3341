"""Decides when a host whose handlers keep failing takes no work from others, and when it passes on its own.

A broken host fails fast, so it always looks idle and attracts most of the work. But a healthy host fails too, on
invalid messages, and nothing tells the two apart except how long the failures last. So the response grows in stages:

1. After ``MAX_FAILURES`` in a row the host *rests*: it invites no queued work from others. The first rest is short.
2. The first message after a rest is a probe. If it fails, a longer rest begins. Any success ends the series.
3. In a series of ``BROKEN_AFTER``, a resting host also passes on the messages that are sent to it.

A success after some failures shows that these handlers raise as a matter of course, and raises the third threshold for
the life of the process. A long block of invalid messages still looks like a broken host, which only costs time.

*Rejected:* passing work on after three failures. If half of the messages are invalid, hosts then keep emptying their
queues into each other, and a small tenant waits for hundreds of calls instead of a dozen.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context

from zmqagents._logging import Log
from zmqagents._text import abridged
from zmqagents.runtime.serialization.exceptions import wire_text
from zmqagents.runtime.telemetry.counters import MAX_ERROR_CHARS

MAX_FAILURES = 3
RESTS_S = (0.1, 0.5, 2.0, 8.0, 30.0)  # the last one repeats, so a repaired host is back within that time
BROKEN_AFTER = 8
BROKEN_AFTER_PER_FAILURE = 4  # of a series that a success has ended
MAX_BROKEN_AFTER = 64


class Health:
    """The latest outcomes of one agent type's handlers in this process. It calls ``on_rested`` when a rest ends."""

    def __init__(self, agent_type: str, on_rested: Callable[[], None]) -> None:
        self._agent_type = agent_type
        self._on_rested = on_rested
        self._failures = 0
        """How many handlers have failed in a row."""
        self._strikes = 0
        """How many of those have failed outside a rest. Handlers that fail together thus begin only one rest."""
        self._broken_after = BROKEN_AFTER
        self._rest: asyncio.TimerHandle | None = None
        self._last_error = ""
        self._log = Log()

    @property
    def is_resting(self) -> bool:
        """Whether this host takes no work from others."""
        return self._rest is not None

    @property
    def seems_broken(self) -> bool:
        """Whether it rests after more failures than invalid messages would explain."""
        return self._rest is not None and self._failures >= self._broken_after

    def count(self, error: BaseException | None) -> None:
        """Count a handler that has returned, or has raised ``error``."""
        if error is not None:
            self._count_failure(error)
        elif self._failures:
            explained = min(BROKEN_AFTER + BROKEN_AFTER_PER_FAILURE * self._failures, MAX_BROKEN_AFTER)
            self._broken_after = max(self._broken_after, explained)
            self._failures = self._strikes = 0
            self._log.forget("handlers-failing")
            self._end_rest()

    def warn_of_passing_on(self) -> None:
        """Log that work is passed on, once for each series of failures."""
        self._log.warn_once(
            "handlers-failing",
            None,
            "the last %d handlers of %r have failed in this process, so it passes their work on to other hosts, and"
            " occasionally handles a message to test for recovery. The last error was %s",
            self._failures,
            self._agent_type,
            self._last_error,
        )

    def _count_failure(self, error: BaseException) -> None:
        self._failures += 1
        if self._failures >= self._broken_after:  # only the text, since a traceback would retain the handler's data
            self._last_error = f"{type(error).__name__}: {abridged(wire_text(error), MAX_ERROR_CHARS)}"
        if self._rest is None:
            self._strikes += 1
            if self._strikes >= MAX_FAILURES:
                rest_s = RESTS_S[min(self._strikes - MAX_FAILURES, len(RESTS_S) - 1)]
                self._rest = asyncio.get_running_loop().call_later(rest_s, self._end_rest, context=Context())

    def _end_rest(self) -> None:
        if self._rest is not None:
            self._rest.cancel()
            self._rest = None
            self._on_rested()
