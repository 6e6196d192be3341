"""Streamed responses: ``send_part`` in the handler, ``Stream`` at the caller.

Between two processes there is credit (SPEC.md section 8.8), and within one a queue of ``MAX_BUFFERED_PARTS``.
So a handler is never far ahead of its reader: ``send_part`` waits. Whoever leaves a stream cancels its call, which
stops the handler.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Self

from autogen_core import MessageHandlerContext

from zmqagents._tasks import catch_exit, create_task, result_or_exit
from zmqagents.driver import Driver
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import CallId, NodeId
from zmqagents.runtime.context import running_handler
from zmqagents.runtime.operations.flow_control import QueueKind, Sender, SendQueues, check_size
from zmqagents.runtime.serialization.registry import PayloadRegistry

MAX_BUFFERED_PARTS = 32  # parts that a handler may be ahead of a reader in its own process


async def send_part(part: Any) -> None:
    """Stream a part of the response before the handler returns. Waits while the reader is slow.

    Call it from a message handler, which is cancelled if its reader stops. A part can be any value that a response can.
    It is dropped if the caller is not streaming (``send_message``, an event). Raises SerializationError,
    MessageTooLargeError or BackpressureError, and RuntimeError outside of a running handler.
    """
    handler = running_handler()
    if handler is None:
        MessageHandlerContext.agent_id()  # raises RuntimeError, unless another runtime than ours runs the handler
    elif handler.has_ended:
        raise RuntimeError("send_part was called after its handler had returned: await it in the handler")
    elif handler.parts is not None:
        await handler.parts.send(part)
    else:
        await asyncio.sleep(0)  # so that a handler that does nothing else can be cancelled


# -- the caller's end --------------------------------------------------------------------------------------------------


class PartQueue:
    """Parts that wait for their reader."""

    def __init__(self) -> None:
        self.waiting: deque[Any] = deque()
        self.has_started = False
        """Whether any part has arrived: then the call can't be retried."""
        self.changed = asyncio.Event()
        """An event that is set when a part or the response has arrived."""
        self.taken: Callable[[Any], None] = lambda _: None
        """The callback for a part that leaves ``waiting``, and so frees capacity for another."""
        self.read: Callable[[Any], Any] = lambda part: part
        """The function that decodes a part."""
        self.left: Callable[[], None] = lambda: None
        """The callback for when the reader leaves."""
        self.watch: Callable[[Any], None] | None = None
        """A function that gets each part that the reader takes, as for a job's record of the call."""

    def add(self, part: Any) -> None:
        """Queue a part that has arrived."""
        self.has_started = True
        self.waiting.append(part)
        self.changed.set()

    def take(self) -> Any:
        """Remove the next part, and return it decoded."""
        part = self.read(self.drop())
        if self.watch is not None:
            self.watch(part)
        return part

    def drop(self) -> Any:
        """Remove the next part, and return it undecoded."""
        part = self.waiting.popleft()
        self.taken(part)
        return part


class StreamedResponse(asyncio.Future[Any]):
    """The outcome of a call to another process whose response is streamed; ``read`` decodes its parts."""

    def __init__(self, queue: PartQueue, driver: Driver, read: Callable[[f.AnswerPart], Any]) -> None:
        super().__init__(loop=asyncio.get_running_loop())
        self.parts = queue
        self._driver = driver
        queue.taken = self._taken
        queue.read = read

    def _taken(self, frame: f.AnswerPart) -> None:
        if self._driver.node.parts.read(frame):
            self._driver.schedule_flush()


class Stream:
    """A streaming response: its parts, and then the handler's return value.

    ::

        async with runtime.stream(Ask("hi"), AgentId("teller", "default")) as parts:
            async for part in parts:
                ...
            answer = await parts.answer()

    A slow reader slows the handler, and leaving the block cancels it. If the call fails, iteration or ``answer()``
    raises the error. Once a part has arrived the call is never retried, even if its handler is idempotent.
    """

    def __init__(self, call: Callable[[PartQueue], Coroutine[Any, Any, Any]]) -> None:
        self._call = call
        self._queue = PartQueue()
        self._task: asyncio.Task[Any] | None = None
        self._left = False

    async def __aenter__(self) -> Self:
        if self._task is not None:
            raise RuntimeError("a stream can be used once: call runtime.stream() again")
        self._task = create_task(self._run())
        self._task.add_done_callback(lambda _: self._queue.changed.set())
        return self

    async def _run(self) -> Any:
        return await catch_exit(self._call(self._queue))

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        task = self._started()
        self._left = True
        self._queue.left()
        task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            task.exception()  # else asyncio would report it as never retrieved

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        if not await self._has_next():
            raise StopAsyncIteration
        return self._queue.take()

    async def answer(self) -> Any:
        """Wait for the handler's return value, and discard any unread parts."""
        while await self._has_next():
            self._queue.drop()
        return self._outcome()

    async def _has_next(self) -> bool:
        """Wait for the next part; False if there is none. Raises what the call has ended with."""
        queue = self._queue
        while not queue.waiting:
            if self._started().done():
                self._outcome()
                return False
            queue.changed.clear()
            await queue.changed.wait()
        return True

    def _outcome(self) -> Any:
        if self._left and self._started().cancelled():
            raise RuntimeError("the stream was left before its response arrived: read it in the block")
        return result_or_exit(self._started().result())

    def _started(self) -> asyncio.Task[Any]:
        if self._task is None:
            raise RuntimeError("enter the stream first: async with runtime.stream(message, agent) as parts")
        return self._task


# -- the handler's end -------------------------------------------------------------------------------------------------


class LocalPartSender:
    """Sends parts to a reader in the same process, which gets the objects themselves."""

    def __init__(self, queue: PartQueue) -> None:
        self._queue = queue
        self._sending = asyncio.Lock()
        self._has_capacity = asyncio.Event()
        self._left = False
        queue.taken = lambda _: self._has_capacity.set()
        queue.read = lambda part: part  # an earlier attempt in another process has set a decoder
        queue.left = self.leave

    def leave(self) -> None:
        """Drop all further parts, because the reader has left."""
        self._left = True
        self._has_capacity.set()

    async def send(self, part: Any) -> None:
        """Queue a part, waiting while the reader's buffer is full."""
        if self._left:
            await asyncio.sleep(0)  # so that a handler that does nothing else can be cancelled
            return
        if self._sending.locked() or len(self._queue.waiting) >= MAX_BUFFERED_PARTS:
            async with self._sending:
                while len(self._queue.waiting) >= MAX_BUFFERED_PARTS and not self._left:
                    self._has_capacity.clear()
                    await self._has_capacity.wait()
                self._queue.add(part)
        else:
            self._queue.add(part)


class PartTransmitter:
    """Sends parts to other processes. Streams that wait for the same link take turns."""

    def __init__(self, driver: Driver, payloads: PayloadRegistry, queues: SendQueues, max_message_bytes: int) -> None:
        self.driver = driver
        self.node = driver.node
        self.queues = queues
        self.kind = QueueKind(driver.node.parts.has_capacity, self._send_next)
        self._payloads = payloads
        self._max_message_bytes = max_message_bytes

    def frame(self, peer: NodeId, call_id: CallId, part: Any) -> f.AnswerPart:
        """Serialize a part. Raises SerializationError or MessageTooLargeError."""
        record = self.node.membership.get(peer)
        type_name, content_type, payload = self._payloads.encode(part, record.readable if record else {}, direct=True)
        check_size(payload, self._max_message_bytes, record)
        return f.AnswerPart(call_id, type_name, content_type, payload)

    def put(self, peer: NodeId, frame: f.AnswerPart) -> None:
        """Send a part now."""
        self.node.parts.send(peer, frame)
        self.driver.message_queued(urgent=False)

    def _send_next(self, peer: NodeId, frame: f.AnswerPart, sender: Sender) -> None:
        self.put(peer, frame)
        sender.set_result(None)


class RemotePartSender:
    """Sends parts to a caller in another process."""

    def __init__(self, out: PartTransmitter, peer: NodeId, call_id: CallId) -> None:
        self._out = out
        self._peer = peer
        self._call_id = call_id
        self._sending = asyncio.Lock()
        self.changed = asyncio.Event()
        """An event that is set when there is new credit, or the reader has left."""
        self._has_left = False

    def leave(self) -> None:
        """Drop all further parts, because the reader has left."""
        self._has_left = True
        self.changed.set()

    def _is_read(self) -> bool:
        return not self._has_left and self._out.node.parts.are_wanted(self._peer, self._call_id)

    async def send(self, part: Any) -> None:
        """Send a part, waiting for the reader's credit and the link's capacity."""
        if not self._is_read():
            await asyncio.sleep(0)  # so that a handler that does nothing else can be cancelled
            return
        out = self._out
        peer = self._peer
        frame = out.frame(peer, self._call_id, part)
        parts = out.node.parts
        queues = out.queues
        if (
            not self._sending.locked()
            and parts.has_credit(peer, self._call_id)
            and not queues.must_wait(peer, out.kind)
        ):
            out.put(peer, frame)
            return
        async with self._sending:
            while self._is_read() and not parts.has_credit(peer, self._call_id):
                self.changed.clear()
                await self.changed.wait()
            if not self._is_read():
                return
            if queues.must_wait(peer, out.kind):
                sent: Sender = asyncio.get_running_loop().create_future()
                queues.wait(peer, out.kind, frame, sent)
                await sent
            else:
                out.put(peer, frame)
