"""zmqagents: many reminders that are due at once."""

from __future__ import annotations

import asyncio
import time

import psutil
from autogen_core import AgentId

from benchmarks.serving import Command
from benchmarks.wire import BenchError, Json
from zmqagents.runtime.administration.backup import import_records
from zmqagents.runtime.durable.store.storage import record_of, versioned
from zmqagents.runtime.legacy.reminders import ReminderRow
from zmqagents.state import open_store

from .agents import Ask
from .base import Adapter
from .databases import Database
from .kept_agents import Counting
from .zmqagents_jobs import JobCaller, JobServer

BATCH = 1_000
REMINDED = "reminded"
_SET_AT_ONCE = 200
_DAY_S = 86_400
_SPARE_S = 2.0


class ReminderServer(JobServer):
    """Hosts the reminded agents on command."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"begin_burst": self.begin_burst, "progress": self.progress}

    async def begin_burst(self) -> None:
        """Start hosting the type whose reminders are due."""
        await Counting.register(self._runtime, REMINDED, Counting)

    async def progress(self) -> Json:
        """How many reminders were handled, and what this process uses."""
        handled = sum(row.count for row in (await self._runtime.stats()).handled if row.to == REMINDED)
        return {"handled": handled, "bytes": psutil.Process().memory_info().rss, "cpu_s": time.process_time()}


class ReminderCaller(JobCaller):
    """Stores the reminders, and makes unrelated calls."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"fill": self.fill, "remind_all": self.remind_all, "probe": self.probe}

    async def fill(self, url: str, count: int, agents: int) -> None:
        """Store reminders that are all due now."""
        store, due_ms, message = (
            open_store(url),
            time.time_ns() // 1_000_000,
            ("Ask", "application/json", b'{"text":""}'),
        )
        for first in range(0, count, BATCH):
            numbers = range(first, min(first + BATCH, count))
            rows = (ReminderRow(f"{REMINDED}/{n % agents}", str(n), due_ms, 0, *message, due_ms) for n in numbers)
            await import_records(store, (record_of(versioned(row.reminder())) for row in rows))
        await store.close()

    async def remind_all(self, count: int) -> None:
        """Set a reminder for each of that many agents, all for one moment, and return just before that."""
        begun_s = time.monotonic()
        await self._remind(count // 10, begun_s + _DAY_S)  # only to learn the pace; the next ones replace these
        expected_s = 10 * (time.monotonic() - begun_s)
        due_s = time.monotonic() + 1.5 * expected_s + _SPARE_S
        await self._remind(count, due_s)
        await asyncio.sleep(due_s - _SPARE_S / 2 - time.monotonic())

    async def _remind(self, count: int, due_s: float) -> None:
        for first in range(0, count, _SET_AT_ONCE):
            in_s = due_s - time.monotonic()
            if in_s < 0:
                raise BenchError("the reminders were due before all were set; use a quieter machine")
            agents = (AgentId(REMINDED, str(number)) for number in range(first, min(first + _SET_AT_ONCE, count)))
            await asyncio.gather(*(self._runtime.remind(agent, Ask(""), in_s=in_s, name="burst") for agent in agents))

    async def probe(self) -> float:
        """The milliseconds of one persisted call."""
        begun_s = time.perf_counter()
        await self._runtime.send_message(Ask(""), AgentId("kept", "probe"))
        return (time.perf_counter() - begun_s) * 1_000


ADAPTER = Adapter(ReminderCaller, ReminderServer, Database)
