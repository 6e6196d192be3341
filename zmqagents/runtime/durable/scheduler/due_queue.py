"""Starts the due messages of one agent type, a page at a time, in bounded memory.

A cursor moves through the type's queue in the store. It stops at the first message that is not due, or when too many
are in flight. An agent that has its share in flight doesn't stop it: the keys of its further messages are set aside, so
that one agent's backlog doesn't delay the others.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable

from zmqagents.errors import StoreError
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.durable.message import DurableMessage
from zmqagents.runtime.durable.storage import START, Page, Position, Storage
from zmqagents.runtime.tasks import Tasks

logger = logging.getLogger("zmqagents")

MAX_IN_FLIGHT = 2_048
MAX_IN_FLIGHT_PER_AGENT = 256
WEIGHT_BYTES = 32 << 10  # a message counts once more for each of these, which bounds payloads in flight to about 64 MiB
MAX_SET_ASIDE = 100_000  # keys, about 20 MiB; beyond that the cursor waits
BURST = 64  # messages started together, so that calls are served between them
BURST_S = 0.1  # the next burst begins when this one has ended, or after this time if its handlers are slow
MAX_PAUSES = 10  # after one burst: it may be other types that keep the store busy
RETRY_S = 1.0
MAX_SLEEP_S = 60.0  # the wall clock may be set meanwhile

Deliver = Callable[[str, DurableMessage | None], Awaitable[DurableMessage | None]]
"""Runs the message with a key, which it reads unless it is given, until it is no longer due. Returns what is left."""


class DueQueue:
    """The pending messages of one agent type whose agents have their home in this process."""

    def __init__(
        self,
        agent_type: str,
        storage: Storage,
        tasks: Tasks,
        is_ours: Callable[[DurableMessage], bool],
        deliver: Deliver,
        *,
        awaiting_store: Callable[[], int],
    ) -> None:
        self._agent_type = agent_type
        self._storage = storage
        self._clock = storage.clock
        self._tasks = tasks
        self._is_ours = is_ours
        self._deliver = deliver
        self._awaiting_store = awaiting_store
        self._cursor = START
        self._rewind: Position | None = None
        """The earliest position at which something was written since the last read."""
        self._scanning = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = 0
        self._in_flight: dict[str, bool] = {}
        """By key: whether the message was written by someone else since it was started."""
        self._weight = 0
        self._weights: Counter[AgentKey] = Counter()
        self._set_aside: dict[AgentKey, OrderedDict[str, int]] = {}
        self._set_aside_count = 0
        self._ended = asyncio.Event()
        self._closed = False
        self.rescanned_ms = 0

    def rescan(self) -> None:
        """Read the queue from its beginning."""
        self.rescanned_ms = self._clock.now_ms()
        self._rewind = START
        self._scan_soon()

    def changed(self, key: str, message: DurableMessage | None) -> None:
        """A message has been written, or deleted."""
        if key in self._in_flight:
            self._in_flight[key] = True
        elif message is not None and message.is_pending and self._is_ours(message):
            if message.due_ms <= self._clock.now_ms() and not self._scanning and self._has_capacity():
                self._admit(key, message)
            else:
                position = message.due_ms, ""
                self._rewind = min(self._rewind or position, position)
                self._scan_at(message.due_ms)

    def expedite(self, message: DurableMessage) -> None:
        """Start a due message beyond the limits: a handler waits for it, and may be what fills them."""
        if message.key not in self._in_flight and message.is_pending and message.due_ms <= self._clock.now_ms():
            self._start(message.agent, message.key, 0, message)

    def is_delivering(self, key: str) -> bool:
        """Whether the message is in flight, and nobody else is known to have written it."""
        return self._in_flight.get(key) is False

    def close(self) -> None:
        """Start nothing more."""
        self._closed = True
        self._set_aside.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _scan_at(self, due_ms: int) -> None:
        wait_s = min((due_ms - self._clock.now_ms()) / 1_000, MAX_SLEEP_S)
        if wait_s <= 0:
            self._scan_soon()
        elif not self._closed and (self._timer is None or due_ms < self._timer_ms):
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._timer_ms = asyncio.get_running_loop().call_later(wait_s, self._on_timer), due_ms

    def _on_timer(self) -> None:
        self._timer = None
        self._rewind = self._rewind or self._cursor  # so that a scan under way reads once more
        self._scan_soon()

    def _scan_soon(self) -> None:
        if not self._scanning and not self._closed:
            self._scanning = True
            self._tasks.spawn(self._scan(), self._tasks.context)

    async def _scan(self) -> None:
        try:
            has_more = True
            while not self._closed and (
                has_more or (self._rewind is not None and self._rewind[0] <= self._clock.now_ms())
            ):
                self._cursor, self._rewind = min(self._cursor, self._rewind or self._cursor), None
                try:
                    has_more = await self._start_due(await self._storage.pending(self._agent_type, self._cursor))
                except StoreError as error:
                    logger.debug("the queue of %r can't be read: %s", self._agent_type, error)
                    has_more = True
                    await asyncio.sleep(RETRY_S)
        finally:
            self._scanning = False

    async def _start_due(self, page: Page) -> bool:
        """Start what is due on a page, and move the cursor. Returns whether the next page may have more."""
        until_ms = self._clock.now_ms()
        burst: list[asyncio.Task[None]] = []
        for message in sorted(page.messages, key=lambda one: (one.due_ms, one.created_us)):
            key = message.key
            if message.due_ms <= until_ms:
                self._cursor = max(self._cursor, (message.due_ms, key))
            if not self._is_ours(message):
                continue
            if message.due_ms > until_ms:
                self._rewind = min(self._rewind or (message.due_ms, ""), (message.due_ms, ""))
                self._scan_at(message.due_ms)
                return False
            while not self._has_capacity():
                self._ended.clear()
                await self._ended.wait()
            if key not in self._in_flight and (task := self._admit(key, message)) is not None:
                burst.append(task)
            if len(burst) == BURST:
                await self._pause(burst)
                burst.clear()
        if page.end is None:
            return False
        if burst:
            await self._pause(burst)
        if page.end[0] <= until_ms:
            self._cursor = page.end
        self._scan_at(page.end[0])
        return page.end[0] <= self._clock.now_ms()

    async def _pause(self, burst: list[asyncio.Task[None]]) -> None:
        """Slow handlers don't delay the next burst for long. A slow store does, since calls share it."""
        for _ in range(MAX_PAUSES):
            _, running = await asyncio.wait(burst, timeout=BURST_S)
            if not running or self._awaiting_store() < BURST // 2:
                return

    def _has_capacity(self) -> bool:
        return self._weight < MAX_IN_FLIGHT and self._set_aside_count < MAX_SET_ASIDE

    def _is_below_share(self, agent: AgentKey) -> bool:
        """Half of the capacity is reserved for agents that have nothing in flight."""
        weight = self._weights.get(agent, 0)
        return not weight or (weight < MAX_IN_FLIGHT_PER_AGENT and self._weight < MAX_IN_FLIGHT // 2)

    def _admit(self, key: str, message: DurableMessage) -> asyncio.Task[None] | None:
        agent, weight = message.agent, min(1 + message.size_bytes // WEIGHT_BYTES, MAX_IN_FLIGHT_PER_AGENT)
        if agent not in self._set_aside and self._is_below_share(agent):
            return self._start(agent, key, weight, message)
        waiting = self._set_aside.setdefault(agent, OrderedDict())
        self._set_aside_count += key not in waiting
        waiting[key] = weight
        return None

    def _start(self, agent: AgentKey, key: str, weight: int, message: DurableMessage | None) -> asyncio.Task[None]:
        self._in_flight[key] = False
        self._weight += weight
        self._weights[agent] += weight
        return self._tasks.spawn(self._run(agent, key, weight, message), self._tasks.context)

    async def _run(self, agent: AgentKey, key: str, weight: int, message: DurableMessage | None) -> None:
        try:
            message = await self._deliver(key, message)
            while self._in_flight[key]:
                self._in_flight[key] = False
                message = await self._deliver(key, None)
        finally:
            del self._in_flight[key]
            self._weight -= weight
            self._weights[agent] -= weight
            if not self._weights[agent]:
                self._weights.pop(agent)
            self._ended.set()
        self._start_set_aside(agent)
        self.changed(key, message)

    def _start_set_aside(self, agent: AgentKey) -> None:
        waiting = self._set_aside.get(agent)
        while waiting and self._is_below_share(agent):
            key, weight = waiting.popitem(last=False)
            self._set_aside_count -= 1
            if key not in self._in_flight:
                self._start(agent, key, weight, None)
        if not waiting:
            self._set_aside.pop(agent, None)
