"""Names the handler that blocks the event loop, and the line where it is.

A handler that computes, or makes a blocking call, stalls everything else in its process. The loop can't report that
itself, so a thread checks whether it ticks, and reads the stack of the loop's thread if it doesn't. The thread
sleeps while no handler runs, so an idle process doesn't wake for it.
"""

from __future__ import annotations

import asyncio
import os
import sys
import sysconfig
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Event, Lock, Thread, get_ident
from time import monotonic
from types import FrameType

import autogen_core

from zmqagents._logging import Log
from zmqagents._text import without_uuids
from zmqagents.runtime.telemetry.stats import Held

logger = Log()

BLOCKED_S = 1.0
REPORT_S = 10.0  # a handler that still blocks is reported then, and others when they return
POLL_S = 0.25
IDLE_S = 5.0  # without a handler; then the thread ends, also if the runtime was never stopped
JOIN_S = 1.0  # it takes a fraction of a millisecond
MAX_SITES = 100

_INSTALLED = tuple({sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")})
_OURS = f"{Path(__file__).parents[2]}{os.sep}"
_AUTOGEN = str(Path(autogen_core.__file__).parent)
_FACTORIES = "zmqagents.runtime.activations.factories"
_LOOP_RUNNERS = {("asyncio.base_events", "run_forever"), ("asyncio.runners", "run"), ("uvloop", "run")}


class Watchdog:
    """Watches the event loop of the thread that calls ``tick``."""

    def __init__(self, is_idle: Callable[[], bool]) -> None:
        """Create a watchdog whose thread calls ``is_idle`` to learn whether no handler runs."""
        self.wants_wake = True
        """Whether ``wake`` has to be called when a handler starts."""
        self._is_idle = is_idle
        self._found: dict[tuple[str, str], Held] = {}
        self._loop: Callable[[], asyncio.AbstractEventLoop | None] = lambda: None
        """A weak reference to the loop, so that one that has ended is collected while the thread still polls."""
        self._loop_thread = 0
        self._ticked_s = monotonic()
        self._awake = Event()
        self._thread: Thread | None = None
        self._lock = Lock()
        """The lock that is held while the thread is started, or decides to end."""
        self._closing = Event()

    def tick(self) -> None:
        """Record a tick. The event loop must call this several times a second."""
        self._ticked_s = monotonic()

    def wake(self) -> None:
        """Start or wake the thread, because a handler starts."""
        self.wants_wake = False
        with self._lock:
            if not self._awake.is_set():
                self._ticked_s = monotonic()
                self._awake.set()
            if self._thread is None or not self._thread.is_alive():
                self._loop = weakref.ref(asyncio.get_running_loop())
                self._loop_thread = get_ident()
                self._closing = Event()
                self._ticked_s = monotonic()
                self._thread = Thread(target=self._watch, name="zmqagents-held-loop", daemon=True)
                self._thread.start()

    def close(self) -> None:
        """End the thread. The next ``wake`` starts another."""
        self._closing.set()
        self._awake.set()
        if self._thread is not None and self._thread.is_alive():
            self._thread.join(JOIN_S)
        self.wants_wake = True

    def found(self) -> list[Held]:
        """Return the handlers that have blocked the loop so far."""
        return list(self._found.values())

    def _watch(self) -> None:
        closing = self._closing
        while not closing.wait(POLL_S) and self._is_running():
            if monotonic() - self._ticked_s >= BLOCKED_S:
                self._on_blocked()
            elif self.wants_wake and self._is_idle():  # no handler has started since the last check
                self._awake.clear()
                if self._may_sleep() and not self._awake.wait(IDLE_S) and self._ends():
                    return
            self.wants_wake = True

    def _is_running(self) -> bool:
        """Return whether the event loop has not ended, which its runtime may not have noticed."""
        loop = self._loop()
        return loop is not None and loop.is_running()

    def _ends(self) -> bool:
        """Retire the thread unless a handler has started, and return whether it ends. ``wake`` then starts another."""
        with self._lock:
            if not self._awake.is_set():
                self._thread = None
            return self._thread is None

    def _may_sleep(self) -> bool:
        return self.wants_wake and not self._closing.is_set()

    def _on_blocked(self) -> None:
        """Find out which handler blocks the loop, and for how long."""
        since_s = self._ticked_s
        frame = sys._current_frames().get(self._loop_thread)  # noqa: SLF001 - there is no other way
        held = None if frame is None else _blocker(frame)
        if held is None:  # the runtime itself is busy, or the loop is just resuming
            return
        # Wait for the next tick, to report the whole duration. A handler may never return, so also report at REPORT_S.
        reported = False
        while self._ticked_s == since_s and self._is_running() and not self._closing.wait(POLL_S / 5):
            if not reported and monotonic() - since_s >= REPORT_S:
                reported = True
                held = self._record(held, monotonic() - since_s)
        blocked_s = (monotonic() if self._ticked_s == since_s else self._ticked_s) - since_s
        if reported:  # it is counted already, and only its duration has grown
            held.longest_s = max(held.longest_s, round(blocked_s, 1))
        else:
            self._record(held, blocked_s)

    def _record(self, held: Held, blocked_s: float) -> Held:
        """Count a blocking handler, and log it the first time. Returns the entry for its source line."""
        known = self._found.get((held.handler, held.place))
        if known is None:
            if len(self._found) >= MAX_SITES:
                return held
            known = self._found[held.handler, held.place] = held
            logger.warning(
                "event-loop-blocked",
                "%s (%s, %s) blocked the event loop for %.1f s at %s, which stalled every agent in this process: use an"
                " async API there, or a thread (asyncio.to_thread)",
                held.handler,
                held.to or "no agent",
                held.message or "no message",
                blocked_s,
                held.place,
            )
        known.count += 1
        known.longest_s = max(known.longest_s, round(blocked_s, 1))
        known.last_ms = int(time.time() * 1_000)
        return known


def is_runtime_file(file: str) -> bool:
    """Return whether it is a source file of this package or of AutoGen Core."""
    return file.startswith((_OURS, _AUTOGEN))


def is_library_file(file: str) -> bool:
    """Return whether it is a source file of the runtime, the standard library or an installed package."""
    return is_runtime_file(file) or file.startswith((*_INSTALLED, "<frozen "))


def _blocker(innermost: FrameType) -> Held | None:
    """Describe the handler on this stack. None if it is in the runtime itself, or in a loop that is just waking up."""
    user_frames: list[FrameType] = []
    for frame in _outwards(innermost):
        file = frame.f_code.co_filename
        if file.startswith(_OURS):
            if not user_frames:
                return None
            # The frame that has called the handler is recognised by its local variables, which costs messages nothing.
            known = frame.f_locals
            identity = known.get("identity")
            message = known.get("message")
            if isinstance(identity, autogen_core.AgentId) and frame.f_globals.get("__name__") == _FACTORIES:
                return Held(without_uuids(identity.type), "", "the factory", _site_of(user_frames))
            if isinstance(identity, autogen_core.AgentId) and message is not None:
                agent_type = without_uuids(identity.type)
                agent = known.get("agent")
                class_name = "" if agent is None else type(agent).__name__  # None during its activation
                return _blocked_by(user_frames, agent_type, type(message).__name__, class_name)
        elif not file.startswith(_AUTOGEN):
            user_frames.append(frame)
    # No handler is on the stack: report the application's own task or callback, if one is.
    user_frames = [frame for frame in user_frames if not is_library_file(frame.f_code.co_filename)]
    return _blocked_by(user_frames, "", "", "") if user_frames else None


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield the frames inside the event loop. The script that has started the loop is on every stack, and blameless."""
    while frame is not None and (frame.f_globals.get("__name__"), frame.f_code.co_name) not in _LOOP_RUNNERS:
        yield frame
        frame = frame.f_back


def _blocked_by(frames: list[FrameType], agent_type: str, message: str, class_name: str) -> Held:
    """Describe a blocking handler from its frames and those of its callees, the innermost first."""
    handler = _own(frames)[-1].f_code.co_name
    return Held(agent_type, message, f"{class_name}.{handler}" if class_name else handler, _site_of(frames))


def _site_of(frames: list[FrameType]) -> str:
    """Return the file and line of the application's innermost frame."""
    where = _own(frames)[0]
    return f"{Path(where.f_code.co_filename).name}:{where.f_lineno}"


def _own(frames: list[FrameType]) -> list[FrameType]:
    """Return the application's frames, or all frames if it has none."""
    return [frame for frame in frames if not is_library_file(frame.f_code.co_filename)] or frames
