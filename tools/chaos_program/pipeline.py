"""``tools/chaos --pipeline``: runs ``stages.py`` under SIGKILL, SIGTERM and store restarts, and audits the store."""

from __future__ import annotations

import asyncio
import json
import logging
import random
import secrets
import signal
import sqlite3
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

from tests.databases import PostgresqlServer, RedisServer, Server, running
from tools.chaos_program.site import START_S, ChaosError
from tools.chaos_program.stage_worker import Worker
from tools.chaos_program.stages import INTAKE, KEYS, STAGES, Item, enter, wrong_effects
from zmqagents import ZmqAgentRuntime
from zmqagents.protocol.agents.event_order import POISON
from zmqagents.runtime.durable.message import PREFIX, DurableMessage
from zmqagents.runtime.durable.storage import MessageStore
from zmqagents.state import open_store

WORKERS = 3
ITEMS_PER_S = 8
LONGEST_HANDLER_S = 1.0
REST_S = 120.0
ITEMS_PER_RETRY = 50  # more dead letters than that suggest that crashes are blamed on bystanders
ROUND = ("kill", "kill", "kill", "kill", "kill all", "term", "term", "store")
"""Each round has these faults, in random order."""


class Pipeline:
    """One run. The client is this process, and has no store."""

    def __init__(self, folder: Path, server: Server | None, seed: int) -> None:
        self._folder = folder
        self._server = server
        self._url = f"sqlite://{folder}/state.db" if server is None else server.fresh_url()
        self._cluster = f"chaos-{secrets.token_hex(6)}"
        self._random = random.Random(seed)
        self._durations = random.Random(f"items {seed}")
        self._started = 0
        self._retried = 0
        self._workers: list[Worker] = []
        self._items: list[asyncio.Task[None]] = []
        self._faults: Counter[str] = Counter()

    async def run(self, kills: int) -> list[str]:
        """Returns the broken promises."""
        try:
            await self._refill()
            async with ZmqAgentRuntime(cluster=self._cluster) as client:
                await client.wait_for_agents(INTAKE)
                await self._work_under_faults(client, kills)
                broken = await self._audit()
            faults = ", ".join(f"{count} {name}" for name, count in sorted(self._faults.items()))
            print(f"{len(self._items):,} items, {len(broken)} broken promises; {faults}")
            return broken
        finally:
            for item in self._items:
                item.cancel()
            await asyncio.gather(*(worker.end(signal.SIGKILL) for worker in self._workers), return_exceptions=True)

    async def _work_under_faults(self, client: ZmqAgentRuntime, kills: int) -> None:
        feeding = asyncio.create_task(self._feed(client))
        try:
            while self._faults["SIGKILL"] < kills:
                for fault in self._random.sample(ROUND, len(ROUND)):
                    await asyncio.sleep(self._random.uniform(0.2, 1.5))
                    await self._befall(fault)
                    await self._refill()
                print(f"{self._faults['SIGKILL']} of {kills} kills", file=sys.stderr, flush=True)
        finally:
            feeding.cancel()

    async def _feed(self, client: ZmqAgentRuntime) -> None:
        while True:
            item = Item(len(self._items), self._durations.uniform(0, LONGEST_HANDLER_S))
            self._items.append(asyncio.create_task(enter(client, item)))
            await asyncio.sleep(1 / ITEMS_PER_S)

    async def _refill(self) -> None:
        while len(self._workers) < WORKERS:
            self._started += 1
            self._workers.append(Worker(self._cluster, self._url, self._folder / f"worker.{self._started}.log"))
        for worker in self._workers:
            await worker.started()

    async def _befall(self, fault: str) -> None:
        if fault == "store":
            self._faults["store outages"] += 1
            await self._interrupt_store(self._random.uniform(0.5, 8))
            return
        number = signal.SIGTERM if fault == "term" else signal.SIGKILL
        victims = self._random.sample(self._workers, WORKERS if fault == "kill all" else 1)
        self._faults[number.name] += len(victims)
        await asyncio.gather(*(victim.end(number) for victim in victims))
        self._workers = [worker for worker in self._workers if worker not in victims]

    async def _interrupt_store(self, seconds: float) -> None:
        if self._server is not None:
            async with self._server.down():
                await asyncio.sleep(seconds)
            return
        with closing(sqlite3.connect(self._folder / "state.db", timeout=START_S)) as connection:
            connection.execute("BEGIN EXCLUSIVE")  # there is no server to restart
            await asyncio.sleep(seconds)

    async def _audit(self) -> list[str]:
        """Wait until no work is left, and compare the stored states with the accepted items."""
        store, until_s = open_store(self._url), time.monotonic() + REST_S
        try:
            while True:
                await asyncio.sleep(2 * LONGEST_HANDLER_S)
                unaccepted = [f"item {n} was not accepted" for n, item in enumerate(self._items) if not item.done()]
                messages = [one async for page in MessageStore(store).with_prefix(PREFIX) for one in page]
                await self._retry_dead_letters(MessageStore(store), messages)
                rows = [row for stage in STAGES for row in await store.rows(f"{stage}/", "", KEYS)]
                states = {row.key: json.loads(row.value)["numbers"] for row in rows if row.value}
                left = [f"{one.label} is {one.state}: {one.error}" for one in messages if one.state != "succeeded"]
                broken = [*left, *unaccepted, *wrong_effects(states, len(self._items))]
                if not broken or time.monotonic() > until_s:
                    return broken
        finally:
            await store.close()

    async def _retry_dead_letters(self, store: MessageStore, messages: list[DurableMessage]) -> None:
        """Three kills during one message make it a dead letter by design. Retry it, as an operator would."""
        for one in messages:
            if self._retried * ITEMS_PER_RETRY >= len(self._items):
                return
            if (
                one.dead
                and one.error == POISON
                and await store.swap_with_notice(one, one.requeued(store.clock.now_ms()))
            ):
                self._retried += 1
                print(f"RETRIED: {one.label} was a dead letter, as {POISON}")


async def run_pipeline(engine: str, kills: int, seed: int, folder: Path) -> list[str]:
    """Run it on a store of its own. Returns the broken promises."""
    logging.basicConfig(filename=folder / "client.log")
    with ExitStack() as stack:
        server = None
        if engine != "sqlite":
            server = stack.enter_context(running(RedisServer() if engine == "redis" else PostgresqlServer()))
        try:
            return await Pipeline(folder, server, seed).run(kills)
        except ChaosError as error:
            return [str(error)]
