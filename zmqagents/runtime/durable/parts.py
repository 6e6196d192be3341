"""The parts that jobs send, buffered in the process that runs them, for readers who come late or reconnect.

A job never waits for its readers: when its buffer is full, the oldest parts are dropped.
"""

from __future__ import annotations

import asyncio
import math
import sys
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable
from contextvars import Context
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

from msgspec import Struct

from zmqagents.protocol.wire.frames import Operation
from zmqagents.runtime.durable.core.message import DAY_MS, DurableMessage, Payload
from zmqagents.runtime.operations.requests import OperationSpec

NUMBERS_PER_ATTEMPT = 1_000_000_000  # so that one number gives a reader's position, also across attempts
MAX_JOB_BYTES = 8 << 20
MAX_FINISHED_BYTES = 32 << 20  # of all finished attempts together; the oldest are dropped
MAX_BATCH_BYTES = 256 << 10
LINGER_S = 0.02  # between batches, so that fast tokens share one; a part after a pause leaves at once
LINGER_BYTES = 64 << 10  # this much is worth a batch of its own
MAX_BURST_PARTS = 16  # without an iteration of the event loop, which costs about as much as a part
MAX_BURST_S = 0.002
PART_OVERHEAD_BYTES = 200
BUFFER_OVERHEAD_BYTES = 3_000  # a deque, a timer and their entries in dictionaries
READER_GRACE_S = 5.0  # an expired job's parts outlast its end and each read by this long, for readers under way


class PartsRequest(Struct):
    """The argument of JOB_PARTS."""

    key: str
    after: int


class PartsBatch(Struct):
    """The response to JOB_PARTS."""

    first: int
    """The number of the first part; the others follow without gaps."""
    parts: list[Payload]
    ended: bool
    """Whether this attempt has no further parts."""

    @property
    def is_worth_a_request(self) -> bool:
        """Whether it is so large that its reader is catching up, or its job is sending in bulk."""
        return sum(map(size_of, self.parts)) >= LINGER_BYTES


JOB_PARTS = OperationSpec[PartsRequest, PartsBatch](Operation.JOB_PARTS, PartsRequest, PartsBatch, background=True)


class PartBuffer:
    """The parts of one attempt; a ``PartSender``."""

    def __init__(self, start: int, encode: Callable[[Any], Payload]) -> None:
        self._encode = encode
        self._first = (start - 1) * NUMBERS_PER_ATTEMPT + 1
        self._readers: dict[Callable[[], None], None] = {}
        """What wakes those that wait for their next batch."""
        self._ended = False
        self._has_woken_reader = False
        self._pausing_senders = 0
        self._burst_parts = 0
        self._burst_until_s = -math.inf
        self._linger_until_s = -math.inf
        self._unread_bytes = 0
        """Of the parts that were added since the last batch."""
        self._linger_timer: asyncio.TimerHandle | None = None
        self.size_bytes = 0

    @cached_property
    def _parts(self) -> deque[Payload]:
        return deque()

    async def send(self, part: Any) -> None:
        """See ``send_part``."""
        self.add(self._encode(part))
        await asyncio.sleep(0)  # lets readers and cancellation in

    async def pace(self) -> None:
        """As the pause of ``send``, but a burst that no reader is waiting for shares one.

        That depends on timing, so it is only for code inside a step. Elsewhere a replay could reorder tasks.
        """
        now_s = asyncio.get_running_loop().time()
        self._burst_parts += 1
        is_awaited = self._has_woken_reader or self._unread_bytes >= LINGER_BYTES
        is_burst_over = self._burst_parts >= MAX_BURST_PARTS or now_s >= self._burst_until_s
        # Nobody overtakes a sender that pauses: concurrent tools must end in the order in which they had their effects.
        if is_awaited or is_burst_over or self._pausing_senders:
            self._has_woken_reader = False
            self._pausing_senders += 1
            try:
                await asyncio.sleep(0)
            finally:
                self._pausing_senders -= 1
            self._burst_parts = 0
            self._burst_until_s = now_s + MAX_BURST_S

    def add(self, part: Payload) -> None:
        """Buffer an encoded part."""
        self._parts.append(part)
        self.size_bytes += size_of(part)
        while self.size_bytes > MAX_JOB_BYTES and len(self._parts) > 1:
            self.size_bytes -= size_of(self._parts.popleft())
            self._first += 1
        self._unread_bytes += size_of(part)
        if self._readers:
            self._wake_after_linger()

    def end(self) -> None:
        """The attempt has ended."""
        self._ended = True
        self._wake_readers()

    def restart(self) -> None:
        """The next attempt continues the same handler. Readers get the parts again, as a replay would send them."""
        self._first += NUMBERS_PER_ATTEMPT
        self._ended = False

    async def read(self, after: int, max_bytes: int) -> PartsBatch:
        """As ``take``, once a batch is due."""
        due = asyncio.Event()
        self.call_when_due(after, due.set)
        try:
            await due.wait()
        finally:
            self.forget_reader(due.set)
        return self.take(after, max_bytes)

    def call_when_due(self, after: int, wake: Callable[[], None]) -> None:
        """Call ``wake`` once, when a reader with this last part should take its next batch; that may be now."""
        has_parts = self._index_after(after) < len(self._parts)
        is_new_or_behind = after < self._first
        if self._ended or (has_parts and is_new_or_behind):
            wake()
            return
        self._readers[wake] = None
        if has_parts:
            self._wake_after_linger()

    def forget_reader(self, wake: Callable[[], None]) -> None:
        """Undo ``call_when_due``."""
        self._readers.pop(wake, None)

    def take(self, after: int, max_bytes: int) -> PartsBatch:
        """The next parts, of which the first may exceed ``max_bytes``. There may be none."""
        start = self._index_after(after)
        unread = list(islice(reversed(self._parts), len(self._parts) - start))  # most readers are near the end
        parts: list[Payload] = []
        for part in reversed(unread):
            max_bytes -= size_of(part)
            if parts and max_bytes < 0:
                break
            parts.append(part)
        has_caught_up = len(parts) == len(unread)
        if parts:
            self._linger_until_s = asyncio.get_running_loop().time() + LINGER_S if has_caught_up else -math.inf
            self._unread_bytes = 0
        return PartsBatch(self._first + start, parts, self._ended and has_caught_up)

    def _index_after(self, after: int) -> int:
        return min(max(after + 1 - self._first, 0), len(self._parts))

    def _wake_after_linger(self) -> None:
        loop = asyncio.get_running_loop()
        if self._unread_bytes >= LINGER_BYTES or loop.time() >= self._linger_until_s:
            self._wake_readers()
        elif self._linger_timer is None:  # not in the handler's context, since it is none of the job's own timers
            self._linger_timer = loop.call_at(self._linger_until_s, self._wake_readers, context=Context())

    def _wake_readers(self) -> None:
        if self._linger_timer is not None:
            self._linger_timer.cancel()
            self._linger_timer = None
        readers, self._readers = self._readers, {}
        for wake in readers:
            self._has_woken_reader = True
            wake()


class _Finished(NamedTuple):
    buffer: PartBuffer
    size_bytes: int
    expiry: asyncio.TimerHandle


class PartBuffers:
    """The buffers of one process, by the key of their job."""

    def __init__(self, encode: Callable[[Any], Payload], max_bytes: int) -> None:
        self._encode = encode
        self._batch_bytes = min(max_bytes, MAX_BATCH_BYTES)
        self._running: dict[str, PartBuffer] = {}
        self._finished: OrderedDict[str, _Finished] = OrderedDict()
        self._finished_bytes = 0
        self._queued: dict[str, asyncio.Event | None] = {}
        self._timer_context = Context()
        """A copy of an attempt's context would retain its handler."""

    def expect(self, key: str) -> None:
        """An attempt waits to start. Its readers wait with it, until ``open`` or ``close``, instead of polling."""
        self._queued[key] = None

    def _wake(self, key: str) -> None:
        if (readers := self._queued.pop(key, None)) is not None:
            readers.set()

    def open(self, key: str, start: int, earlier: PartBuffer | None = None) -> PartBuffer:
        """The buffer for the job's attempt with this number. ``earlier`` is that of the handler which it continues."""
        self.drop(key)
        self._wake(key)
        if earlier is not None:
            earlier.restart()
        buffer = self._running[key] = earlier or PartBuffer(start, self._encode)
        return buffer

    def close(self, key: str, retention_s: float) -> None:
        """The job's attempt has ended, if there was one. Its job exists for ``retention_s`` at most."""
        self._wake(key)
        buffer = self._running.pop(key, None)
        if buffer is None:
            return
        buffer.end()
        if buffer.size_bytes:
            size_bytes = buffer.size_bytes + BUFFER_OVERHEAD_BYTES + sys.getsizeof(key)
            self._finished[key] = _Finished(buffer, size_bytes, self._drop_in(max(retention_s, READER_GRACE_S), key))
            self._finished_bytes += size_bytes
        while self._finished_bytes > MAX_FINISHED_BYTES:
            self.drop(next(iter(self._finished)))

    def _drop_in(self, delay_s: float, key: str) -> asyncio.TimerHandle:
        loop = asyncio.get_running_loop()
        return loop.call_later(delay_s, _drop, weakref.ref(self), key, context=self._timer_context)

    def drop(self, key: str) -> None:
        """Free the parts of a finished attempt."""
        if (finished := self._finished.pop(key, None)) is not None:
            self._finished_bytes -= finished.size_bytes
            finished.expiry.cancel()

    async def read(self, request: PartsRequest) -> PartsBatch:
        """Serve JOB_PARTS."""
        key = request.key
        if key in self._queued:
            opened = self._queued[key] = self._queued[key] or asyncio.Event()
            await opened.wait()
        buffer = self.for_reader(key)
        return PartsBatch(0, [], ended=True) if buffer is None else await buffer.read(request.after, self._batch_bytes)

    def for_reader(self, key: str) -> PartBuffer | None:
        """The buffer of the job's latest attempt here. A finished one is then retained for a while longer."""
        if key in self._running:
            return self._running[key]
        finished = self._finished.get(key)
        if finished is None:
            return None
        if finished.expiry.when() < asyncio.get_running_loop().time() + READER_GRACE_S:
            finished.expiry.cancel()
            self._finished[key] = finished._replace(expiry=self._drop_in(READER_GRACE_S, key))
        return finished.buffer


def _drop(owner: weakref.ref[PartBuffers], key: str) -> None:
    """The reference is weak, so that a timer doesn't retain the parts of a runtime that has stopped."""
    if (buffers := owner()) is not None:
        buffers.drop(key)


def lifetime_s(job: DurableMessage | None, now_ms: int) -> float:
    """How long the parts of the job's last attempt may be asked for. A later attempt replaces them."""
    if job is None:
        return 0.0
    if not job.is_pending:
        return (job.due_ms - now_ms) / 1_000
    return (max(job.due_ms - now_ms, 0) + max(job.retention_ms, DAY_MS)) / 1_000  # it may queue for long


def size_of(part: Payload) -> int:
    """What a part counts against the limits."""
    return PART_OVERHEAD_BYTES + len(part[2])
