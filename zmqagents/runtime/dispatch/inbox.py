"""Events for persisted agents: each changes the state once, and they start in order, also when the store fails.

An event that can't start at once waits in its agent's *line*. One task for each line loads the agent, looks up the
receipts of all that wait, and starts them in order. While the store is down it retries without limit; the events stay
unacknowledged, which slows their publishers. An event whose commit fails returns to its place in the line.
"""

from __future__ import annotations

import asyncio
import time
from bisect import insort
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from itertools import count, takewhile
from typing import NamedTuple, TypeVar
from zlib import crc32

from autogen_core import Agent

from zmqagents._tasks import create_task, raise_if_interrupted
from zmqagents.errors import StateError, StoreError
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.state_manager import Activation, StateManager
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import StoredRecord, Write

T = TypeVar("T")

FIRST_PAUSE_S, MAX_PAUSE_S = 0.05, 1.0
BATCH = 512  # receipts in one lookup
ALONE_AFTER = 3  # lost commits; then an event runs alone, since its neighbour may be what spoils the state
MAX_LOST_COMMITS = 8  # an outage costs one; more mean that the state can't be saved at all
MAX_BACKOFF = 16  # times the duration of the handler
PATIENCE_S = 90.0  # for the handlers that a line waits for, which may in turn wait for a later event


@dataclass(slots=True, eq=False)
class _Entry:
    rank: int
    event: EventIdentity
    lost_commits: int = 0
    takeovers: int = 0
    activation: Activation | None = None
    copies: asyncio.Event | None = None
    """Set at its end, for copies that came meanwhile."""


@dataclass(slots=True, eq=False)
class _Line:
    """The unfinished events of one agent."""

    entries: dict[str, _Entry] = field(default_factory=dict)
    waiting: list[tuple[_Entry, asyncio.Future[Agent | None]]] = field(default_factory=list)
    running: OrderedDict[_Entry, None] = field(default_factory=OrderedDict)
    calls: list[tuple[int, asyncio.Future[None]]] = field(default_factory=list)
    """Calls that came after waiting events, each with its rank."""
    task: asyncio.Task[None] | None = None
    stalled: bool = False

    @property
    def is_blocked(self) -> bool:
        """Whether the running events must end before others start: they will run again, or one has to run alone."""
        oldest = next(iter(self.running), None)
        if oldest is None:
            return False
        lost_commits = max(oldest.lost_commits, self.waiting[0][0].lost_commits if self.waiting else 0)
        return lost_commits >= ALONE_AFTER or (oldest.activation is not None and bool(oldest.activation.ended))


class Inbox:
    """The lines of one process."""

    def __init__(self, catalog: Catalog, receipts: Receipts) -> None:
        self._catalog = catalog
        self._receipts = receipts
        self._ranks = count()
        self.lines: dict[AgentKey, _Line] = {}

    async def handle(self, key: AgentKey, event: EventIdentity, run: Callable[[Agent], Awaitable[T]]) -> T | None:
        """The result of ``run`` once the state is committed; None if the agent has handled the event before.

        Raises what creating the agent raises, or StateError if its state can't be saved although the store works.
        """
        while key in self.lines and (first := self.lines[key].entries.get(event.name)) is not None:
            if event.is_first and not event.is_unique:
                event = event._replace(name=f"{event.name} {next(self._ranks)}")
            else:
                event = event._replace(is_first=False)
                first.copies = first.copies or asyncio.Event()
                await first.copies.wait()
        line = self.lines.get(key) or self.lines.setdefault(key, _Line())
        entry = line.entries[event.name] = _Entry(next(self._ranks), event)
        try:
            return await self._handle(key, line, entry, run)
        finally:
            del line.entries[event.name]
            line.running.pop(entry, None)
            if entry.copies is not None:
                entry.copies.set()
            if not line.entries:
                del self.lines[key]
                _release_calls(line)
                if line.task is not None:
                    line.task.cancel()

    async def _handle(
        self, key: AgentKey, line: _Line, entry: _Entry, run: Callable[[Agent], Awaitable[T]]
    ) -> T | None:
        agent = self._catalog.ready(key) if entry.event.is_first and line.task is None and not line.is_blocked else None
        entry.activation = self._catalog.activation(key)
        while (agent := agent or await self._wait(key, line, entry)) is not None:
            line.running[entry] = None
            began_s = asyncio.get_running_loop().time()
            result = await run(agent)
            try:
                if entry.activation is not None:
                    await self._receipts.commit(entry.activation, entry.event)
            except StateError:
                entry.event = entry.event._replace(is_first=False)
                if entry.activation is not None and entry.activation.replaced:
                    entry.takeovers += 1
                    await _give_way(entry.activation, entry.takeovers, began_s)
                else:
                    entry.lost_commits += 1
                if entry.lost_commits == MAX_LOST_COMMITS:
                    raise
                line.running.pop(entry, None)
                agent = None
            else:
                return result
        return None

    def _wait(self, key: AgentKey, line: _Line, entry: _Entry) -> asyncio.Future[Agent | None]:
        started: asyncio.Future[Agent | None] = asyncio.get_running_loop().create_future()
        insort(line.waiting, (entry, started), key=lambda one: one[0].rank)
        if line.task is None:
            line.task = create_task(self._serve(key, line))
        return started

    def is_needed(self, key: AgentKey) -> bool:
        """Whether the agent's events go through ``handle``: it may be persisted, or earlier ones still wait."""
        return self._catalog.may_persist(key) or (key in self.lines and self.lines[key].task is not None)

    async def follow(self, key: AgentKey) -> None:
        """Let a call wait for the events that came before it, which may have caused it, unless they are stalled."""
        line = self.lines.get(key)
        if line is not None and line.task is not None and not line.stalled:
            line.calls.append((next(self._ranks), asyncio.get_running_loop().create_future()))
            await line.calls[-1][1]

    async def _serve(self, key: AgentKey, line: _Line) -> None:
        pause_s = FIRST_PAUSE_S
        while line.waiting:
            await _wait_for_handlers(line)
            try:
                await self._start_batch(key, line)
            except BaseException as error:  # noqa: BLE001 - whatever the factory or load_state() raises
                raise_if_interrupted(error)
                if isinstance(error, StoreError) or isinstance(error.__cause__, StoreError):
                    await _stall(line, pause_s)
                    pause_s = min(2 * pause_s, MAX_PAUSE_S)
                else:
                    _, started = line.waiting.pop(0)
                    if not started.done():
                        started.set_exception(error)
            await asyncio.sleep(0)  # the handlers start before anything can pass the line
        line.task, line.stalled = None, False
        _release_calls(line)

    async def _start_batch(self, key: AgentKey, line: _Line) -> None:
        before = self._catalog.activation(key)
        agent = await self._catalog.get(key)
        activation = self._catalog.activation(key)
        if activation is not before:  # another process may have had the agent, and copies of these events
            for entry, _ in line.waiting:
                entry.event = entry.event._replace(is_first=entry.event.is_first and not entry.event.is_unique)
        batch = list(takewhile(lambda one: one[0].lost_commits < ALONE_AFTER, line.waiting[:BATCH])) or line.waiting[:1]
        doubtful = [entry.event for entry, _ in batch if not entry.event.is_first]
        handled = set() if activation is None else await self._receipts.find(key, doubtful)
        is_lost = self._catalog.instances.get(key) is not agent or line.is_blocked
        if is_lost or line.waiting[: len(batch)] != batch:
            return
        del line.waiting[: len(batch)]
        line.stalled = False
        for entry, started in batch:
            entry.activation = activation
            if not started.done():
                started.set_result(None if entry.event.name in handled else agent)
        _release_calls(line, line.waiting[0][0].rank if line.waiting else None)


async def _give_way(activation: Activation, takeovers: int, began_s: float) -> None:
    """Another process has claimed the agent. If both retried at once, each would keep failing the other's commit."""
    took_s = max(asyncio.get_running_loop().time() - began_s, FIRST_PAUSE_S)
    jitter = crc32(str(activation.version).encode()) / (1 << 32)
    await asyncio.sleep(took_s * min(1 << takeovers, MAX_BACKOFF) * (1 + jitter) / 2)


async def _wait_for_handlers(line: _Line) -> None:
    for _ in range(int(PATIENCE_S / FIRST_PAUSE_S)):
        if not line.is_blocked:
            return
        await _stall(line, FIRST_PAUSE_S)
    line.running.clear()


async def _stall(line: _Line, pause_s: float) -> None:
    line.stalled = True
    _release_calls(line)
    await asyncio.sleep(pause_s)


def _release_calls(line: _Line, below_rank: int | None = None) -> None:
    while line.calls and (below_rank is None or line.calls[0][0] < below_rank):
        _, call = line.calls.pop(0)
        if not call.done():
            call.set_result(None)


RECEIPT_QUEUE = "receipts"
_HANDLED = b"\x01"


class EventIdentity(NamedTuple):
    """What all copies of an event have in common."""

    name: str
    is_token: bool
    is_first: bool
    """Whether no other copy can have reached the agent yet."""
    is_unique: bool = True
    """False if the name is made of a message id, which other events may share."""


class Receipts:
    """Writes and looks up receipts."""

    def __init__(self, state_manager: StateManager, store: GroupCommit, retention_s: float) -> None:
        self._state_manager = state_manager
        self._store = store
        self._retention_s = retention_s

    async def commit(self, activation: Activation, event: EventIdentity) -> None:
        """Commit the agent's state with a receipt. Raises StateError."""
        if activation.every_s:  # a receipt would force a write for each event
            await self._state_manager.commit(activation)
        elif self._is_record(event):
            key, due_ms = receipt_prefix(activation.key) + event.name, int((time.time() + self._retention_s) * 1_000)
            write = Write(key, None, StoredRecord(key, 1, RECEIPT_QUEUE, due_ms, _HANDLED, b""))
            await self._state_manager.commit(activation, writes=[write])
        else:
            await self._state_manager.commit(activation, event.name, _HANDLED)

    async def find(self, key: AgentKey, events: Sequence[EventIdentity]) -> set[str]:
        """The names of those that the agent has handled. Raises StoreError."""
        records = [event.name for event in events if self._is_record(event)]
        outcomes = [event.name for event in events if not self._is_record(event)]
        found: list[object] = []
        if records:
            found += await self._store.get_records([receipt_prefix(key) + name for name in records])
        found += await self._store.outcomes([(key, name) for name in outcomes])
        return {name for name, receipt in zip(records + outcomes, found, strict=True) if receipt is not None}

    def _is_record(self, event: EventIdentity) -> bool:
        return event.is_token and self._store.has_records


def receipt_prefix(key: AgentKey) -> str:
    """What the keys of this agent's receipts begin with, and no others."""
    return f"receipt/{len(key)}/{key}/"
