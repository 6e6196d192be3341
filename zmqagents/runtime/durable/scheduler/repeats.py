"""Keeps a leader from sending the same waiting jobs to their homes with every pass over a long queue.

A batch promises all of a host's messages in a range of due times. The leader narrows that range to leave out the jobs
that it has already sent. A host that lacks them sees the gap and reads the queue itself. Batches are not acknowledged,
so each job is sent twice, and again with every tenth pass.
"""

from __future__ import annotations

from msgspec.structs import replace

from zmqagents.protocol.wire.ids import NodeId
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.scheduler.reader import DueBatch

SENDS = 2
WHOLE_EVERY_PASSES = 10
MAX_REMEMBERED = 50_000  # messages of one pass; further ones are sent every time


class Repeats:
    """The messages of one type that its leader has sent. A pass with up to ``few`` of them is always sent whole."""

    def __init__(self, few: int) -> None:
        self._few = few
        self._passes = 0
        self._counts: dict[int, int] = {}
        """How many passes in a row have had each message, by a hash of its host, key and version."""
        self._earlier_counts: dict[int, int] = {}

    def begin_pass(self) -> None:
        """Forget the messages that the last pass has not found."""
        self._passes += 1
        self._earlier_counts = self._counts
        self._counts = {}

    def trim(self, host: NodeId, batch: DueBatch, now_ms: int) -> DueBatch:
        """Return a host's batch without the due jobs and reminders at its start that the host was sent before."""
        counts = [self._count(host, message) for message in batch.messages]
        if len(self._earlier_counts) <= self._few or self._passes % WHOLE_EVERY_PASSES == 0:
            return batch
        after_ms = min(batch.until_ms, now_ms)
        for message, count in zip(batch.messages, counts, strict=True):
            # An event's record stays the same when its owner dies or forgets it, so its home checks it each time.
            if count <= SENDS or message.kind is Kind.EVENT:
                after_ms = min(after_ms, message.due_ms - 1)
        remaining = [message for message in batch.messages if message.due_ms > after_ms]
        if len(remaining) == len(batch.messages):
            return batch
        return replace(batch, after_ms=after_ms, messages=remaining)

    def _count(self, host: NodeId, message: DurableMessage) -> int:
        mark = hash((host, message.key, message.version))
        count = self._earlier_counts.get(mark, 0) + 1
        if len(self._counts) < MAX_REMEMBERED:
            self._counts[mark] = count
        return count
