"""Records individual handlers for viewers.

Running handlers are always tracked, because a viewer may arrive in the middle of a minute-long one. Ended handlers are
recorded only while a viewer polls, and sampled: fast, slow, long and failed ones each have a quota.
"""

from __future__ import annotations

import time
from asyncio import CancelledError
from collections import Counter, deque
from time import monotonic
from typing import Any, TypeAlias

from autogen_core import MessageContext

from zmqagents._text import abridged
from zmqagents.protocol.wire.ids import AgentKey, ChainId
from zmqagents.runtime.serialization.exceptions import wire_text
from zmqagents.runtime.telemetry import stats as document

WATCHED_S = 10.0  # after the last poll, recording ends
MAX_ENDED = 2_000  # some 400 KB as JSON, if a viewer has not polled for long
MAX_RUNNING = 500  # reported at a time, the oldest first
SLOT_S = 0.1
MAX_IN_SLOT = 20  # of each category that end within SLOT_S
SLOW_S = 0.05
LONG_S = 1.0  # viewers have seen such a handler running, so they get its end too, up to MAX_RUNNING a slot
MAX_ERROR_CHARS = 200


Started: TypeAlias = tuple[AgentKey, type, MessageContext, float]
"""Agent, message class, context and start time of a running handler. A plain tuple, as every message needs one."""


class RunRecorder:
    """The runs of one process. Each is identified by its handler object."""

    def __init__(self) -> None:
        self.watched = False
        """Whether ended runs are to be recorded."""
        self._until_s = 0.0
        self._running: dict[object, Started] = {}
        self._ended: deque[document.Run] = deque(maxlen=MAX_ENDED)
        self._last = 0
        self._left_out = 0
        self._slot = 0
        self._in_slot: Counter[str] = Counter()

    def start(self, handler: object, agent: AgentKey, message: Any, context: MessageContext) -> float:
        """Record the start of a handler. Returns the time."""
        started_s = monotonic()
        self._running[handler] = agent, type(message), context, started_s
        return started_s

    def end(self, handler: object, error: BaseException | None, chain: ChainId | None) -> None:
        """Record its end; ``chain`` is that of its calls."""
        run = self._running.pop(handler, None)
        if run is None or not self.watched:
            return
        now_s = monotonic()
        if now_s > self._until_s:
            self._stop_if_unwatched(now_s)
            return
        if not self._is_sampled(now_s, now_s - run[-1], error):
            self._left_out += 1
            return
        self._last += 1
        report = self._report(run, now_s)
        report.number = self._last
        if error is not None:
            report.error = f"{type(error).__name__}: {abridged(wire_text(error), MAX_ERROR_CHARS)}"
        report.chain = "" if chain is None else f"{chain:016x}"
        self._ended.append(report)

    def _is_sampled(self, now_s: float, taken_s: float, error: BaseException | None) -> bool:
        slot = int(now_s / SLOT_S)
        if slot != self._slot:
            self._slot, self._in_slot = slot, Counter()
        speed = "long" if taken_s >= LONG_S else "slow" if taken_s >= SLOW_S else "fast"
        category = speed if error is None or isinstance(error, CancelledError) else "failed"
        self._in_slot[category] += 1
        return self._in_slot[category] <= (MAX_RUNNING if speed == "long" else MAX_IN_SLOT)

    def _stop_if_unwatched(self, now_s: float) -> None:
        if self.watched and now_s > self._until_s:
            self.watched = False
            self._ended.clear()

    def since(self, last: int) -> document.Runs:
        """The runs that ended after number ``last``, and those still running. Recording continues for a while."""
        now_s = monotonic()
        self._stop_if_unwatched(now_s)
        self.watched, self._until_s = True, now_s + WATCHED_S
        ended = [run for run in self._ended if run.number > last]
        running = [self._report(run, now_s) for run, _ in zip(self._running.values(), range(MAX_RUNNING), strict=False)]
        return document.Runs(self._last, ended, running, self._left_out)

    def running(self, agent: AgentKey) -> list[tuple[Any, Started]]:
        """The handlers of one agent that are running, the oldest first."""
        return [(handler, run) for handler, run in self._running.items() if run[0] == agent]

    @staticmethod
    def _report(run: Started, now_s: float) -> document.Run:
        agent, message_class, context, started_s = run
        taken_s = now_s - started_s
        began_ms = round((time.time() - taken_s) * 1_000, 1)
        kind, sender = "call" if context.is_rpc else "event", context.sender
        report = document.Run(wire_text(agent), message_class.__name__, kind, began_ms, round(taken_s, 6))
        report.sender = "" if sender is None else wire_text(sender)
        return report
