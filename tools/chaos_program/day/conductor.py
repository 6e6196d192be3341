"""One day: its processes, the faults that befall them, its users, and the memory of the worker that lasts.

Progress is counted in users, so that a slow machine takes longer, but sees the same day. The day begins with a rolling
deploy. After that, the newest worker is spared, to show whether its memory is flat.
"""

from __future__ import annotations

import asyncio
import logging
import random
import secrets
import signal
import socket
import time
from collections import Counter
from functools import partial
from pathlib import Path
from statistics import median

import httpx
import psutil

from tools.chaos_program.day.audit import audit
from tools.chaos_program.day.people import POLL_S, Browser, VisitError, Visitor, approve
from tools.chaos_program.day.processes import serve_http, work
from tools.chaos_program.day.terms import APPROVER, INBOX
from tools.chaos_program.journal import Journal, read
from tools.chaos_program.pipeline.conductor import FINISH_S
from tools.chaos_program.pipeline.network import Host
from tools.chaos_program.pipeline.worker import DRAIN_S, Setup, Worker
from tools.chaos_program.site import ChaosError
from tools.chaos_program.soak.growth import Growth
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.schema import MESSAGE
from zmqagents.state import open_store

logger = logging.getLogger("chaos")

USERS_PER_S = 3  # for each of --seconds
AT_ONCE = 12
USERS_PER_FAULT = 12
MAX_MIB = 450  # to fit a container of 512; relative growth alone would pass a worker that has filled up early
VISIT_S = 3 * FINISH_S  # for three messages


class Day:
    """A run on the store at ``url``."""

    def __init__(self, folder: Path, url: str, seed: int, seconds: float) -> None:
        self._folder = folder
        self._url = url
        self._seed = seed
        self._cluster = f"day-{secrets.token_hex(6)}"
        self._journal = Journal(str(folder), "conductor")
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._users = max(round(seconds * USERS_PER_S), 3 * AT_ONCE)
        self._arrived = 0
        self._is_open = asyncio.Event()
        """No user arrives while a process starts, or most would be gone before the next fault."""
        self._started: Counter[str] = Counter()
        self._running: list[Worker] = []
        self._spared: Worker | None = None
        self._sizes_mib: list[float] = []
        """Of the spared worker, at each user's departure."""

    async def run(self) -> list[str]:
        """Return the violations."""
        (self._folder / INBOX).mkdir()
        try:
            with self._listener:
                await self._run()
        except (ChaosError, VisitError) as error:
            return [str(error)]
        finally:
            await asyncio.gather(*(one.end(signal.SIGKILL) for one in self._running), return_exceptions=True)
        problems = list(dict.fromkeys(audit(list(read(self._folder)))))
        if self._memory().is_excessive:
            problems.append("the worker's memory has grown")
        if max(self._sizes_mib) > MAX_MIB:
            problems.append(f"the worker has used {max(self._sizes_mib):.0f} MiB, and may use {MAX_MIB}")
        return problems

    def summary(self) -> str:
        """Return what has happened, in a few lines."""
        entries = list(read(self._folder))
        counts = Counter(entry["what"] for entry in entries)
        counts.update(entry[name] for entry in entries for name in ("button", "signal") if name in entry)
        histories = {entry["user"]: entry["turns"] for entry in entries if entry["what"] == "reloaded"}
        deciders = Counter(name for turns in histories.values() for turn in turns for name in turn["deciders"])
        repeats = counts["began"] - len({(one["tool"], one["message"]) for one in entries if one["what"] == "began"})
        lines = [
            f"{self._arrived:,} users, {counts['saw']:,} messages; {counts['model failed']:,} model calls failed",
            f"{counts['began']:,} runs of tools, of which {repeats:,} were repeats",
            f"{deciders.total() - deciders['expired']:,} requests were decided, and {deciders['expired']:,} expired",
            ", ".join(f"{counts[name]:,} {name}" for name in ("reload", "retry", "stop", "keep", "SIGTERM", "SIGKILL")),
        ]
        if self._arrived == self._users:
            lines += [f"{'median of':24} {'2nd third':>12} {'last third':>12}", str(self._memory())]
        return "\n".join(lines)

    def _memory(self) -> Growth:
        third = len(self._sizes_mib) // 3
        return Growth("worker RSS MiB", median(self._sizes_mib[third:-third]), median(self._sizes_mib[-third:]))

    async def _run(self) -> None:
        await asyncio.gather(*(self._start(role, release=1) for role in ("server", "worker", "worker")))
        base_url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        async with httpx.AsyncClient(base_url=base_url, timeout=VISIT_S, trust_env=False) as http:
            approver = asyncio.create_task(approve(Browser(http, APPROVER), self._journal, self._folder / INBOX))
            others = [asyncio.create_task(self._receive_users(http)) for _ in range(AT_ONCE)]
            others.append(asyncio.create_task(self._disturb()))
            try:
                for _, ended in zip(others, asyncio.as_completed([approver, *others]), strict=False):
                    await ended  # the approver's task ends only by failing
                await self._settle()
            finally:
                for task in (approver, *others):
                    task.cancel()
                await asyncio.gather(approver, *others, return_exceptions=True)

    async def _receive_users(self, http: httpx.AsyncClient) -> None:
        """Let users visit, one after the other."""
        while self._spared is None or self._arrived < self._users:
            if not self._is_open.is_set():
                await self._is_open.wait()
                continue
            self._arrived += 1
            name = f"u{self._arrived}"
            visitor = Visitor(Browser(http, name), self._journal, name, self._seed)
            try:
                await asyncio.wait_for(visitor.visit(), VISIT_S)
            except TimeoutError:
                raise ChaosError(f"{name} is still waiting after {VISIT_S:g} s") from None
            if self._spared is not None:
                self._sizes_mib.append(psutil.Process(self._spared.pid).memory_info().rss / (1 << 20))

    async def _disturb(self) -> None:
        """Deploy. Then kill the other worker, and later kill or restart it or the server, again and again."""
        draw = random.Random(self._seed)
        await asyncio.sleep(draw.uniform(1, 3))
        for old in list(self._running):
            await self._start(_role_of(old), release=2)
            await asyncio.sleep(draw.random())
            await self._end(old, signal.SIGTERM)
        self._spared = self._running[-1]
        self._users = max(self._users, self._arrived + AT_ONCE)  # however long the deploy has taken
        role, number = "worker", signal.SIGKILL
        for users in range(self._arrived + USERS_PER_FAULT // 2, self._users, USERS_PER_FAULT):
            while self._arrived < users:  # noqa: ASYNC110 - the time of a fault needn't be exact
                await asyncio.sleep(POLL_S)
            await asyncio.sleep(draw.random())
            [victim] = (one for one in self._running if _role_of(one) == role and one is not self._spared)
            await self._end(victim, number)
            await self._start(role, release=2)
            role, number = draw.choice(["worker", "worker", "server"]), draw.choice([signal.SIGKILL, signal.SIGTERM])

    async def _start(self, role: str, release: int) -> Worker:
        self._started[role] += 1
        name = f"{role}-{self._started[role]}"
        setup = Setup(self._cluster, self._url, Host(name), release, self._folder / f"{name}.log")
        serve = partial(work, self._seed) if role == "worker" else partial(serve_http, self._listener)
        process = Worker(setup, serve)
        self._running.append(process)
        self._is_open.clear()
        await process.started()
        self._is_open.set()
        return process

    async def _end(self, process: Worker, number: signal.Signals) -> None:
        logger.info("FAULT %s %s", number.name, process.name)
        self._journal.write("fault", worker=process.name, signal=number.name, drain_s=DRAIN_S)
        await process.end(number)
        self._running.remove(process)

    async def _settle(self) -> None:
        """Wait until the store has no unfinished message. Raises ChaosError, also for a dead letter."""
        store, until_s = open_store(self._url), time.monotonic() + FINISH_S
        try:
            while True:
                pages = MessageStore(store).with_prefix(MESSAGE.prefix)
                left = [one async for page in pages for one in page if one.is_pending or one.dead]
                if not left:
                    return
                if time.monotonic() > until_s:
                    raise ChaosError("; ".join(f"{one.label} is {one.state}: {one.error}" for one in left))
                await asyncio.sleep(POLL_S)
        finally:
            await store.close()


def _role_of(process: Worker) -> str:
    return process.name.partition("-")[0]
