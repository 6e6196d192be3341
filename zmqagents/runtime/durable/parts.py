"""Buffers the parts that jobs stream, in the process that runs them, so that readers can join late or reconnect.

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
from zmqagents.runtime.durable.beat import Beat
from zmqagents.runtime.durable.core.message import DAY_MS, DurableMessage, Payload
from zmqagents.runtime.durable.store.storage import take_fitting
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
    """A request for the job's parts whose numbers are greater than ``after``."""

    key: str
    after: int


class PartsBatch(Struct):
    """Consecutive streamed parts of one attempt of a job; the response to JOB_PARTS."""

    first: int
    """The number of the first part; the others follow without gaps."""
    parts: list[Payload]
    ended: bool
    """Whether the job's attempt has ended, and no parts follow this batch."""

    @property
    def is_worth_a_request(self) -> bool:
        """Whether the batch is so large that the next deserves its own request, instead of going through a feed."""
        return sum(map(size_of, self.parts)) >= LINGER_BYTES


JOB_PARTS = OperationSpec[PartsRequest, PartsBatch](Operation.JOB_PARTS, PartsRequest, PartsBatch, background=True)


class PartBuffer:
    """A bounded buffer of the parts that one attempt of a job has streamed. Implements ``PartSender``."""

    def __init__(self, start: int, encode: Callable[[Any], Payload], beat: Beat) -> None:
        self._encode = encode
        self._beat = beat
        self._text_kind: object = None
        self._first = (start - 1) * NUMBERS_PER_ATTEMPT + 1
        self._readers: dict[Callable[[], None], None] = {}
        """The callbacks of the readers that are waiting for their next batch, as an ordered set."""
        self._ended = False
        self._has_woken_reader = False
        self._pausing_senders = 0
        self._burst_parts = 0
        self._burst_until_s = -math.inf
        self._linger_until_s = -math.inf
        self._unread_bytes = 0
        """The total size of the parts added since a reader last took a batch."""
        self._linger_timer: asyncio.TimerHandle | None = None
        self.size_bytes = 0

    @cached_property
    def _parts(self) -> deque[Payload]:
        return deque()

    async def send(self, part: Any) -> None:
        """Buffer a part and yield to the event loop. Implements ``send_part`` for jobs."""
        self.add(self._encode(part))
        await asyncio.sleep(0)  # lets readers and cancellation in

    async def pace(self) -> None:
        """Yield to the event loop after adding a part, if a reader is waiting or a burst has been long.

        Call this only inside a step. It depends on timing, so elsewhere it could reorder tasks in a replay.
        """
        now_s = asyncio.get_running_loop().time()
        if self._beat.last_sender != id(self):  # another job has run meanwhile, so this one has yielded by itself
            self._begin_burst(now_s)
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
            self._begin_burst(now_s)

    def _begin_burst(self, now_s: float) -> None:
        self._beat.last_sender = id(self)
        self._burst_parts = 0
        self._burst_until_s = now_s + MAX_BURST_S

    def add(self, part: Payload, text_kind: object = None) -> None:
        """Buffer an encoded part, dropping the oldest parts if the buffer is full.

        Only tokens have a ``text_kind``. If it equals that of the previous part, the token may wait for the beat.
        """
        self._parts.append(part)
        self.size_bytes += size_of(part)
        while self.size_bytes > MAX_JOB_BYTES and len(self._parts) > 1:
            self.size_bytes -= size_of(self._parts.popleft())
            self._first += 1
        self._unread_bytes += size_of(part)
        if text_kind != self._text_kind:
            self._text_kind = text_kind
            self._beat.end_text(self._wake_readers)
        if not self._readers:
            return
        may_wait = text_kind is not None and self._unread_bytes < LINGER_BYTES
        if not (may_wait and self._beat.defer(self._wake_readers)):
            self._wake_after_linger()
            self._has_woken_reader |= not self._readers

    def end(self) -> None:
        """Mark the stream of parts as ended, and wake all waiting readers."""
        self._ended = True
        self._beat.end_text(self._wake_readers)
        self._wake_readers()

    def restart(self) -> None:
        """Reopen a dormant handler's buffer, and renumber the parts so that readers get them again, as in a replay."""
        self._first += NUMBERS_PER_ATTEMPT
        self._ended = False

    async def read(self, after: int, max_bytes: int) -> PartsBatch:
        """Wait for parts after number ``after`` or for the attempt's end, and ``take`` a batch."""
        due = asyncio.Event()
        self.call_when_due(after, due.set)
        try:
            await due.wait()
        finally:
            self.forget_reader(due.set)
        return self.take(after, max_bytes)

    def call_when_due(self, after: int, wake: Callable[[], None]) -> None:
        """Call ``wake`` once, possibly right now, when parts after number ``after`` are ready or the stream ends."""
        has_parts = self._index_after(after) < len(self._parts)
        must_catch_up = has_parts and after < self._first
        if self._ended or must_catch_up:
            wake()
            return
        self._readers[wake] = None
        if has_parts:
            self._wake_after_linger()

    def forget_reader(self, wake: Callable[[], None]) -> None:
        """Unregister a callback that was passed to ``call_when_due``."""
        self._readers.pop(wake, None)

    def take(self, after: int, max_bytes: int) -> PartsBatch:
        """Return the parts after number ``after``, without removing them. Only the first may exceed ``max_bytes``."""
        start = self._index_after(after)
        unread = list(islice(reversed(self._parts), len(self._parts) - start))  # most readers are near the end
        parts = take_fitting(reversed(unread), size_of, max_bytes)
        has_caught_up = len(parts) == len(unread)
        if parts:
            self._linger_until_s = asyncio.get_running_loop().time() + LINGER_S if has_caught_up else -math.inf
            self._unread_bytes = 0
        return PartsBatch(self._first + start, parts, self._ended and has_caught_up)

    def _index_after(self, after: int) -> int:
        return min(max(after + 1 - self._first, 0), len(self._parts))

    def _wake_after_linger(self) -> None:
        """Wake the readers once parts have collected for ``LINGER_S``, or ``LINGER_BYTES`` are unread."""
        loop = asyncio.get_running_loop()
        if self._unread_bytes >= LINGER_BYTES or loop.time() >= self._linger_until_s:
            self._wake_readers()
        elif self._linger_timer is None:  # not in the handler's context, since it is none of the job's own timers
            self._linger_timer = loop.call_at(self._linger_until_s, self._wake_readers, context=Context())

    def _wake_readers(self) -> None:
        if self._linger_timer is not None:
            self._linger_timer.cancel()
            self._linger_timer = None
        self._beat.cancel(self._wake_readers)
        readers, self._readers = self._readers, {}
        for wake in readers:
            wake()


class _Finished(NamedTuple):
    buffer: PartBuffer
    size_bytes: int
    expiry: asyncio.TimerHandle


class PartBuffers:
    """Holds this process's buffers of streamed parts, for running and recently finished jobs, by job key."""

    def __init__(self, encode: Callable[[Any], Payload], max_bytes: int) -> None:
        self._encode = encode
        self._batch_bytes = min(max_bytes, MAX_BATCH_BYTES)
        self._beat = Beat()
        self._running: dict[str, PartBuffer] = {}
        self._finished: OrderedDict[str, _Finished] = OrderedDict()
        self._finished_bytes = 0
        self._queued: dict[str, asyncio.Event | None] = {}
        self._timer_context = Context()
        """An empty context for expiry timers. Inheriting an attempt's context would keep its handler in memory."""

    def expect(self, key: str) -> None:
        """Mark a job as about to start here, so that readers wait for its buffer instead of polling."""
        self._queued[key] = None

    def _wake(self, key: str) -> None:
        if (readers := self._queued.pop(key, None)) is not None:
            readers.set()

    def open(self, key: str, start: int, earlier: PartBuffer | None = None) -> PartBuffer:
        """Return a buffer for attempt number ``start`` (from 1), reusing a dormant handler's ``earlier`` one."""
        self.drop(key)
        self._wake(key)
        if earlier is not None:
            earlier.restart()
        buffer = self._running[key] = earlier or PartBuffer(start, self._encode, self._beat)
        return buffer

    def close(self, key: str, retention_s: float) -> None:
        """End the job's stream, and keep its parts for late readers while ``MAX_FINISHED_BYTES`` allows."""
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
        """Wait for a job's next batch, which is empty and ended if this process has no buffer for the job."""
        key = request.key
        if key in self._queued:
            opened = self._queued[key] = self._queued[key] or asyncio.Event()
            await opened.wait()
        buffer = self.for_reader(key)
        return PartsBatch(0, [], ended=True) if buffer is None else await buffer.read(request.after, self._batch_bytes)

    def for_reader(self, key: str) -> PartBuffer | None:
        """Return the job's latest buffer, if any, and postpone its expiry to at least ``READER_GRACE_S`` from now."""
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
    """Free a job's expired parts. ``owner`` is weak, so that the timer doesn't retain a stopped runtime's buffers."""
    if (buffers := owner()) is not None:
        buffers.drop(key)


def lifetime_s(job: DurableMessage | None, now_ms: int) -> float:
    """Return how long to keep an ended attempt's parts, unless a new attempt replaces them."""
    if job is None:
        return 0.0
    if not job.is_pending:
        return (job.due_ms - now_ms) / 1_000
    return (max(job.due_ms - now_ms, 0) + max(job.retention_ms, DAY_MS)) / 1_000  # it may queue for long


def size_of(part: Payload) -> int:
    """Return a part's size in bytes for the buffer and batch limits, including a fixed overhead."""
    return PART_OVERHEAD_BYTES + len(part[2])
