"""Postpones full garbage collections in a busy process that a command of ours owns.

A full collection stops the process while it visits every object, and each open turn or stream holds hundreds. CPython
starts one whenever a quarter as many objects have reached the oldest generation as it had before. That also counts
the objects of added load, and those that reference counting has freed since, so most of these pauses find nothing.

When one is due, the objects are counted instead, which is several times faster. The collection runs only if their
number per task has grown by that quarter, or if the memory is large for the load: a few objects may hold many bytes.
Otherwise the threshold of the oldest generation is raised until the next count. Nothing here starts a collection.

*Rejected:* a higher constant threshold, or collecting when the memory has doubled. Both make the pauses rarer but
longer, since freeing garbage costs more than visiting it. And freezing the application's objects, which leaks those
that it replaces later.
"""

from __future__ import annotations

import asyncio
import gc

from zmqagents._platform.memory import memory_bytes

BUSY_TASKS = 1_000  # with fewer, a full collection is short
GROWTH = 0.25  # as in CPython's own rule
MAX_TASK_BYTES = 96 << 10  # an open turn holds about 35 KiB per task, and then its streamed text
_DEFAULT_THRESHOLDS = {(700, 10, 10), (2_000, 10, 10), (2_000, 10, 0)}  # until 3.12, since 3.13, and incremental


def has_default_collector() -> bool:
    """False if the application has configured the collector itself."""
    return gc.isenabled() and gc.get_threshold() in _DEFAULT_THRESHOLDS


def postpone_full_collections() -> None:
    """Call it in the process's event loop, once the application is set up."""
    is_incremental = gc.get_threshold()[2] == 0  # the first releases of Python 3.14 divide the work by themselves
    if not is_incremental:
        gc.callbacks.append(_Postponement(asyncio.get_running_loop()).on_collection)


class _Postponement:
    """It runs within collections, and so in any thread, but never in two at once."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._thresholds = gc.get_threshold()
        """As last set here."""
        self._usual_threshold = self._thresholds[2]
        self._idle_objects = _count_objects()
        self._idle_bytes = memory_bytes()
        self._peak_tasks = 0
        self._objects_per_task: float | None = None
        """As first counted after a full collection; None until then, and while the process isn't busy."""
        self._is_due = False
        """Whether the next full collection is left to CPython."""
        self._has_given_way = False

    def on_collection(self, phase: str, details: dict[str, int]) -> None:
        if phase == "start" or details["generation"] == 0 or self._has_given_way:
            return
        if gc.get_threshold() != self._thresholds:
            self._give_way()
        elif details["generation"] == 2:
            self._objects_per_task = None
            self._is_due = False
            self._set_threshold(self._usual_threshold)
        elif not self._is_due and gc.get_count()[2] > self._thresholds[2]:
            self._set_threshold(self._next_threshold())

    def _next_threshold(self) -> int:
        """A full collection is due. The threshold counts the collections of the middle generation since the last."""
        tasks = len(asyncio.all_tasks(self._loop))
        if tasks < BUSY_TASKS:
            self._objects_per_task = None
            return self._usual_threshold
        objects = _count_objects()
        if self._objects_per_task is None:
            self._objects_per_task = max(objects - self._idle_objects, 0) / tasks
        self._peak_tasks = max(self._peak_tasks, tasks)  # a process rarely returns the memory that it has freed
        has_grown = objects > (1 + GROWTH) * (self._idle_objects + self._objects_per_task * tasks)
        is_large = not 0 < memory_bytes() <= self._idle_bytes + MAX_TASK_BYTES * self._peak_tasks  # 0 is unknown
        self._is_due = has_grown or is_large
        if self._is_due:
            return self._usual_threshold
        young, middle, _ = self._thresholds
        return gc.get_count()[2] + int(GROWTH * objects / (young * (middle + 2)))

    def _set_threshold(self, oldest: int) -> None:
        self._thresholds = (*self._thresholds[:2], oldest)
        gc.set_threshold(*self._thresholds)

    def _give_way(self) -> None:
        """The application has set thresholds meanwhile. If it has left out the last, that gets its usual value."""
        young, middle, oldest = gc.get_threshold()
        if oldest == self._thresholds[2]:
            gc.set_threshold(young, middle, self._usual_threshold)
        self._has_given_way = True  # removing the callback now would make CPython skip the next one


def _count_objects() -> int:
    """No bytecode runs while the list exists, or another thread could fail to resize a tuple that it refers to."""
    return sum(map(len, map(gc.get_objects, [None])))
