"""zmqagents with a state store on the local disk: the cost of committing each call before responding."""

from __future__ import annotations

import asyncio
import gc
import sqlite3
import statistics
import tempfile
import time
from collections.abc import Mapping
from itertools import cycle
from pathlib import Path
from typing import Any

import psutil
from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from benchmarks.load import CALL_TIMEOUT_S
from benchmarks.serving import Command
from benchmarks.wire import Json
from zmqagents import persistent
from zmqagents.state import open_store
from zmqagents.state.store import Change

from .agents import ECHO, Answer, Ask, Echo
from .base import Adapter, Address
from .zmqagents_runtime import MEET_TIMEOUT_S, ZmqCaller, ZmqServer, make_runtime

AGENTS = 64
COMMITS = 50  # single commits, to measure a disk flush
_BATCH = 500


class Counting(RoutedAgent):
    """Echoes, and counts: each call changes its state."""

    def __init__(self) -> None:
        super().__init__("Counts")
        self._count = 0

    @message_handler
    async def on_ask(self, message: Ask, ctx: MessageContext) -> Answer:
        """Answer one call."""
        self._count += 1
        return Answer(message.text)

    async def save_state(self) -> Mapping[str, Any]:
        """A small state."""
        return {"count": self._count}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore the state."""
        self._count = state["count"]


@persistent(False)
class Forgetful(Counting):
    """The same agent without persistence."""


class KeepingServer(ZmqServer):
    """Hosts both kinds, and agents without a state; option ``store``: whether there is a store at all."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own = (self.flush, self.commit, self.activate, self.hold_idle)
        return super().commands() | {command.__name__: command for command in own}

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._folder = tempfile.TemporaryDirectory(prefix="zmqagents-bench-", ignore_cleanup_errors=True)
        settings: dict[str, Any] = {"idle_s": self.options.get("idle_s"), **self.options.get("settings", {})}
        if self.options["store"]:
            settings["state"] = f"sqlite://{self._folder.name}/states.db"
        self._runtime = make_runtime({**self.options, "settings": settings}, address)
        await Echo.register(self._runtime, ECHO.type, Echo)
        await Counting.register(self._runtime, "kept", Counting)
        await Forgetful.register(self._runtime, "forgetful", Forgetful)
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        agents = self._runtime._registry.catalog  # noqa: SLF001
        for key in list(agents.instances):  # saving 100,000 states once more could outlast the time to leave
            agents.remove(key)
        await super().stop()
        self._folder.cleanup()

    async def flush(self) -> Json:
        """Microseconds for a bare transaction of SQLite on the same disk: the median of COMMITS."""
        took_us = []
        database = sqlite3.connect(Path(self._folder.name) / "bare.db", isolation_level=None)
        database.execute("PRAGMA journal_mode = WAL")
        database.execute("PRAGMA synchronous = FULL")
        database.execute("CREATE TABLE IF NOT EXISTS counts (count INTEGER)")
        for _ in range(COMMITS):
            begun_s = time.perf_counter()
            database.execute("INSERT INTO counts VALUES (1)")
            took_us.append((time.perf_counter() - begun_s) * 1e6)
        database.close()
        return {"us": statistics.median(took_us)}

    async def commit(self, at_once: int, seconds: float) -> Json:
        """Changes committed per second, with that many callers."""
        store = open_store(f"sqlite://{self._folder.name}/saves.db")
        rows = await store.claim([f"agent/{number}" for number in range(at_once)])
        until_s = time.monotonic() + seconds

        async def save(key: str, version: int) -> int:
            count = 0
            while time.monotonic() < until_s or not count:
                count += 1
                await store.commit([Change(key, version, b'{"count": %d}' % count)])
            return count

        begun_s = time.monotonic()
        counts = await asyncio.gather(*(save(row.key, row.version) for row in rows))
        took_s = time.monotonic() - begun_s
        await store.close()
        return {"rate": sum(counts) / took_s}

    async def activate(self, first: int, count: int) -> None:
        """Call that many new agents."""
        for begin in range(first, first + count, _BATCH):
            targets = (AgentId("kept", str(number)) for number in range(begin, min(begin + _BATCH, first + count)))
            await asyncio.gather(*(self._runtime.send_message(Ask(""), target) for target in targets))

    async def hold_idle(self, first: int, count: int) -> Json:
        """Call that many new agents, wait until they are deactivated, and report the process's memory."""
        agents = self._runtime._registry.catalog  # noqa: SLF001 - what is measured is inside
        await self.activate(first, count)
        until_s = time.monotonic() + CALL_TIMEOUT_S
        while agents.instances and time.monotonic() < until_s:  # noqa: ASYNC110 - nothing tells
            await asyncio.sleep(0.05)
        gc.collect()
        return {"bytes": psutil.Process().memory_full_info().uss, "left": len(agents.instances)}


class KeepingCaller(ZmqCaller):
    """Calls AGENTS agents in turn; option ``type``: which."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        await super().start(address)
        self.aim(self.options.get("type", ECHO.type))
        await self._runtime.wait_for_agents("kept", 1, MEET_TIMEOUT_S)
        return address

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"aim_at": self.aim_at}

    async def aim_at(self, agent_type: str) -> None:
        """Call agents of that type from now on."""
        self.aim(agent_type)

    def aim(self, agent_type: str) -> None:
        """As ``aim_at``."""
        self._targets = cycle([AgentId(agent_type, str(number)) for number in range(AGENTS)])

    async def call(self, prepared: Ask) -> Answer:
        """See Caller."""
        answer: Answer = await self._runtime.send_message(prepared, next(self._targets))
        return answer


ADAPTER = Adapter(KeepingCaller, KeepingServer)
