"""Times the garbage collections of a process."""

from __future__ import annotations

import gc
import time
from typing import Any

import psutil


class PauseTimer:
    """Records the collections between ``time_pauses`` and ``pauses``, in CPU time."""

    def __init__(self) -> None:
        self._begun_s = 0.0
        self._pauses_ms: list[float] = []

    def commands(self) -> dict[str, Any]:
        """The commands that the conductor can send."""
        return {"time_pauses": self.time_pauses, "pauses": self.pauses, "collect": self.collect}

    async def collect(self) -> float:
        """Run a full collection, and return its milliseconds."""
        begun_s = time.thread_time()
        gc.collect()
        return (time.thread_time() - begun_s) * 1e3

    async def time_pauses(self) -> None:
        """Start recording."""
        self._pauses_ms.clear()
        gc.callbacks.append(self._on_collection)

    async def pauses(self) -> dict[str, float]:
        """Stop recording. Returns the longest pause, their sum, and the memory of the process."""
        gc.callbacks.remove(self._on_collection)
        memory_mb = psutil.Process().memory_info().rss / 1e6
        return {"longest ms": max(self._pauses_ms, default=0), "total ms": sum(self._pauses_ms), "MB": memory_mb}

    def _on_collection(self, phase: str, _details: dict[str, int]) -> None:
        if phase == "start":
            self._begun_s = time.thread_time()
        else:
            self._pauses_ms.append((time.thread_time() - self._begun_s) * 1e3)
