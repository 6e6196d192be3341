"""The parts that jobs send, buffered in the process that runs them, for readers who come late or reconnect.

A job never waits for its readers: when its buffer is full, the oldest parts are dropped.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from itertools import islice
from typing import Any

from msgspec import Struct

from zmqagents.protocol.wire.frames import Operation
from zmqagents.runtime.durable.store.message import Payload
from zmqagents.runtime.operations.requests import OperationSpec

NUMBERS_PER_ATTEMPT = 1_000_000_000  # so that one number gives a reader's position, also across attempts
MAX_JOB_BYTES = 8 << 20
MAX_FINISHED_BYTES = 32 << 20  # of all finished attempts together; the oldest are dropped
MAX_BATCH_BYTES = 256 << 10
PART_OVERHEAD_BYTES = 200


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


JOB_PARTS = OperationSpec[PartsRequest, PartsBatch](Operation.JOB_PARTS, PartsRequest, PartsBatch, background=True)


class PartBuffer:
    """The parts of one attempt; a ``PartSender``."""

    def __init__(self, start: int, encode: Callable[[Any], Payload]) -> None:
        self._encode = encode
        self._parts: deque[Payload] = deque()
        self._first = (start - 1) * NUMBERS_PER_ATTEMPT + 1
        self._changed = asyncio.Event()
        self._ended = False
        self.size_bytes = 0

    async def send(self, part: Any) -> None:
        """See ``send_part``."""
        self.add(self._encode(part))
        await asyncio.sleep(0)  # lets readers and cancellation in

    def add(self, part: Payload) -> None:
        """Buffer an encoded part."""
        self._parts.append(part)
        self.size_bytes += size_of(part)
        while self.size_bytes > MAX_JOB_BYTES and len(self._parts) > 1:
            self.size_bytes -= size_of(self._parts.popleft())
            self._first += 1
        self._changed.set()

    def end(self) -> None:
        """The attempt has ended."""
        self._ended = True
        self._changed.set()

    async def read(self, after: int, max_bytes: int) -> PartsBatch:
        """The next parts; waits if there are none yet."""
        if not self._ended and max(after + 1 - self._first, 0) >= len(self._parts):
            self._changed.clear()
            await self._changed.wait()
        skipped = min(max(after + 1 - self._first, 0), len(self._parts))
        parts: list[Payload] = []
        for part in islice(self._parts, skipped, None):
            max_bytes -= size_of(part)
            if parts and max_bytes < 0:
                break
            parts.append(part)
        return PartsBatch(self._first + skipped, parts, self._ended and skipped + len(parts) == len(self._parts))


class PartBuffers:
    """The buffers of one process, by the key of their job."""

    def __init__(self, encode: Callable[[Any], Payload], max_bytes: int) -> None:
        self._encode = encode
        self._batch_bytes = min(max_bytes, MAX_BATCH_BYTES)
        self._running: dict[str, PartBuffer] = {}
        self._finished: OrderedDict[str, PartBuffer] = OrderedDict()
        self._finished_bytes = 0
        self._queued: dict[str, asyncio.Event] = {}

    def expect(self, key: str) -> None:
        """An attempt waits for its turn. Its readers wait with it, until ``open`` or ``close``, instead of polling."""
        self._queued[key] = asyncio.Event()

    def _wake(self, key: str) -> None:
        if key in self._queued:
            self._queued.pop(key).set()

    def open(self, key: str, start: int) -> PartBuffer:
        """The buffer for the job's attempt with this number."""
        self.drop(key)
        self._wake(key)
        buffer = self._running[key] = PartBuffer(start, self._encode)
        return buffer

    def close(self, key: str) -> None:
        """The job's attempt has ended, if there was one."""
        self._wake(key)
        buffer = self._running.pop(key, None)
        if buffer is None:
            return
        buffer.end()
        if buffer.size_bytes:
            self._finished[key] = buffer
            self._finished_bytes += buffer.size_bytes
        while self._finished_bytes > MAX_FINISHED_BYTES:
            self.drop(next(iter(self._finished)))

    def drop(self, key: str) -> None:
        """Free the parts of a finished attempt."""
        if (buffer := self._finished.pop(key, None)) is not None:
            self._finished_bytes -= buffer.size_bytes

    async def read(self, request: PartsRequest) -> PartsBatch:
        """Serve JOB_PARTS."""
        if request.key in self._queued:
            await self._queued[request.key].wait()
        buffer = self._running.get(request.key) or self._finished.get(request.key)
        return PartsBatch(0, [], ended=True) if buffer is None else await buffer.read(request.after, self._batch_bytes)


def size_of(part: Payload) -> int:
    """What a part counts against the limits."""
    return PART_OVERHEAD_BYTES + len(part[2])
