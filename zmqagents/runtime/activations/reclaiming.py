"""Reclaims the memory of large states after their agents were evicted.

Eviction alone doesn't free a conversation's files. The runs of Pydantic AI and LangGraph are reference cycles that hold
their messages, and Python schedules full collections by the number of objects, whatever their size. And what is freed
leaves holes in the heap, which stay resident.
"""

from __future__ import annotations

import gc

from zmqagents._platform import environment
from zmqagents._platform.memory import release_free_memory

COLLECTION_BYTES = 16 << 20  # of evicted states; it takes thousands of conversations with short texts to reach that
COLLECTION_SHARE = 0.05  # of the time, at most
RELEASE_BYTES = 2 << 20  # of evicted states; releasing takes far less time than collecting
EXPIRED_BYTES = 16 << 10  # assumed for an expired agent, which may have no state to measure


class Reclaimer:
    """Collects garbage, unless the application has disabled that, and returns free memory to the system."""

    def __init__(self) -> None:
        self._uncollected_bytes = 0
        self._unreleased_bytes = 0
        self._allowed_us = 0.0
        """The uptime from which the next collection is within ``COLLECTION_SHARE``."""

    def note_eviction(self, size_bytes: int) -> None:
        """Count the stored state of an evicted agent."""
        self._uncollected_bytes += size_bytes
        self._unreleased_bytes += size_bytes

    def note_expiry(self) -> None:
        """Count an expired agent. Its size is only assumed, so it never causes a collection."""
        self._unreleased_bytes += EXPIRED_BYTES

    def reclaim(self) -> None:
        """Collect garbage and release memory if due. Call it regularly: a collection may await its share of time."""
        has_collected = self._collect_if_due()
        if has_collected or self._unreleased_bytes >= RELEASE_BYTES:
            self._unreleased_bytes = 0
            release_free_memory()

    def _collect_if_due(self) -> bool:
        is_enabled = gc.isenabled() and gc.get_threshold()[0] > 0
        begun_us = environment.current.uptime_us()
        if self._uncollected_bytes < COLLECTION_BYTES or begun_us < self._allowed_us or not is_enabled:
            return False
        self._uncollected_bytes = 0
        gc.collect()
        self._allowed_us = begun_us + (environment.current.uptime_us() - begun_us) / COLLECTION_SHARE
        return True


reclaimer = Reclaimer()
"""The reclaimer of this process. A collection pauses all its runtimes, so they share the time."""
