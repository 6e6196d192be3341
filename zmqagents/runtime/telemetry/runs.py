"""Records single handlers, while somebody looks.

A process may handle tens of thousands of messages in a second, and nobody can see so many. So of short runs that end
well only some are kept; slow ones and those that fail have places of their own.
"""

from __future__ import annotations

import time
from collections import deque
from time import monotonic
from typing import Any, NamedTuple

from autogen_core import MessageContext

from zmqagents.protocol.wire.ids import AgentKey, ChainId
from zmqagents.runtime.serialization.exceptions import wire_text
from zmqagents.runtime.telemetry import stats as document

WATCHED_S = 10.0  # after the last look, recording ends
MAX_ENDED = 2_000  # some 400 KB as JSON, if a viewer has not looked for long
MAX_RUNNING = 500  # told at a time, the oldest first
SLOT_S = 0.1
MAX_IN_SLOT = 20  # of each sort that end within SLOT_S
SLOW_S = 0.05
MAX_ERROR_CHARS = 200


class Begun(NamedTuple):
    """A run that has not ended."""

    agent: AgentKey
    message: str
    context: MessageContext
    began_s: float


class Runs:
    """The runs of one process. Each is known by an object of its own, which is any."""

    def __init__(self) -> None:
        self.watched = False
        """Whether runs are to be recorded."""
        self._until_s = 0.0
        self._running: dict[object, Begun] = {}
        self._ended: deque[document.Run] = deque(maxlen=MAX_ENDED)
        self._last = 0
        self._left_out = 0
        self._slot = 0
        self._in_slot = [0, 0, 0]

    def begin(self, handler: object, agent: AgentKey, message: Any, context: MessageContext) -> None:
        """A handler begins, while ``watched``."""
        self._running[handler] = Begun(agent, type(message).__name__, context, monotonic())

    def end(self, handler: object, error: BaseException | None, chain: ChainId | None) -> None:
        """It has ended; ``chain`` is that of its calls."""
        now_s = monotonic()
        run = self._running.pop(handler, None)
        if run is None or now_s > self._until_s:
            self._stop_if_alone(now_s)
            return
        if not self._has_room(now_s, 2 if error is not None else int(now_s - run.began_s >= SLOW_S)):
            self._left_out += 1
            return
        self._last += 1
        told = self._told(run, now_s)
        told.number = self._last
        if error is not None:
            told.error = f"{type(error).__name__}: {wire_text(error)[:MAX_ERROR_CHARS]}"
        told.chain = "" if chain is None else f"{chain:016x}"
        self._ended.append(told)

    def _has_room(self, now_s: float, sort: int) -> bool:
        slot = int(now_s / SLOT_S)
        if slot != self._slot:
            self._slot, self._in_slot = slot, [0, 0, 0]
        self._in_slot[sort] += 1
        return self._in_slot[sort] <= MAX_IN_SLOT

    def _stop_if_alone(self, now_s: float) -> None:
        if self.watched and now_s > self._until_s:
            self.watched = False
            self._running.clear()
            self._ended.clear()

    def since(self, last: int) -> document.Runs:
        """The runs that ended after that of number ``last``, and those under way. Recording goes on for a while."""
        now_s = monotonic()
        self._stop_if_alone(now_s)
        self.watched, self._until_s = True, now_s + WATCHED_S
        ended = [run for run in self._ended if run.number > last]
        running = [self._told(run, now_s) for run, _ in zip(self._running.values(), range(MAX_RUNNING), strict=False)]
        return document.Runs(self._last, ended, running, self._left_out)

    @staticmethod
    def _told(run: Begun, now_s: float) -> document.Run:
        taken_s = now_s - run.began_s
        began_ms = round((time.time() - taken_s) * 1_000, 1)
        kind, sender = "call" if run.context.is_rpc else "event", run.context.sender
        told = document.Run(wire_text(run.agent), run.message, kind, began_ms, round(taken_s, 6))
        told.sender = "" if sender is None else wire_text(sender)
        return told
