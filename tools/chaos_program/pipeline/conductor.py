"""One run of the pipeline: its workers, its client, and the audit of the store."""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

from tools.chaos_program.pipeline.network import CLIENT, WORKER_HOSTS, host_in
from tools.chaos_program.pipeline.stages import INTAKE, STAGES, Work, enter, wrong_effects
from tools.chaos_program.pipeline.stores import FileStore, ServerStore
from tools.chaos_program.pipeline.worker import Setup, Worker
from tools.chaos_program.site import ChaosError
from tools.netlab_program.lab import Lab
from zmqagents import ZmqAgentRuntime
from zmqagents.runtime.durable.core.message import DurableMessage
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.schema import MESSAGE
from zmqagents.state import open_store

logger = logging.getLogger("chaos")

WORKERS = 3
FINISH_S = 45.0  # after the last fault
AUDIT_EVERY_S = 0.5
MAX_AGENTS = 1_000  # of one stage
SHOWN = 12


class Conductor:
    """The client is this process, and has no store. Every coroutine raises ChaosError for a violated guarantee."""

    runs_sagas = False

    def __init__(self, folder: Path, store: ServerStore | FileStore, lab: Lab | None) -> None:
        self.folder = folder
        self.store, self.lab = store, lab
        self._cluster = f"chaos-{secrets.token_hex(6)}"
        self.client = ZmqAgentRuntime(cluster=self._cluster, instance_id=CLIENT, **host_in(lab, CLIENT).settings)
        self.auditor = open_store(store.url)
        self._started = 0
        self.workers: list[Worker] = []
        self.items: list[tuple[Work, asyncio.Task[None]]] = []
        """Each with the task that ends when it is accepted."""
        self.faults: Counter[str] = Counter()
        self.slowest_recovery_s = 0.0

    def running(self) -> AbstractAsyncContextManager[None]:
        """Start all processes of the run, and end them afterwards."""
        return self.serving([INTAKE], WORKERS)

    @asynccontextmanager
    async def serving(self, agent_types: Sequence[str], workers: int) -> AsyncIterator[None]:
        """Start the workers and the client, wait until each worker hosts these types, and end them afterwards."""
        try:
            await asyncio.gather(*(self.start_worker() for _ in range(workers)))
            async with self.client:
                try:
                    for agent_type in agent_types:
                        await self.client.wait_for_agents(agent_type, workers)
                    yield
                finally:
                    for _, accepted in self.items:
                        accepted.cancel()
        finally:
            await asyncio.gather(*(worker.end(signal.SIGKILL) for worker in self.workers), return_exceptions=True)
            await self.auditor.close()

    def record(self, fault: str, detail: object = "") -> None:
        """Count and log a fault."""
        self.faults[fault] += 1
        logger.info("FAULT %s %s", fault, detail)

    async def start_worker(self, release: int = 1) -> None:
        """Start one on a free host, and wait until it serves."""
        self._started += 1
        host = min(set(WORKER_HOSTS) - {worker.setup.host.name for worker in self.workers})
        log = self.folder / f"worker-{self._started}.log"
        setup = Setup(self._cluster, self.store.url_for(host), host_in(self.lab, host), release, log, self.runs_sagas)
        worker = self.new_worker(setup)
        self.workers.append(worker)
        await worker.started()

    def new_worker(self, setup: Setup) -> Worker:
        """Start a worker's process."""
        return Worker(setup)

    async def end_worker(self, worker: Worker, number: signal.Signals) -> None:
        """Send the signal, and wait for its exit."""
        self.record(number.name, worker.name)
        await worker.end(number)
        self.workers.remove(worker)

    def send(self, work: Work) -> asyncio.Task[None]:
        """Enter an item in the background."""
        self.items.append((work, asyncio.create_task(self.enter(work))))
        return self.items[-1][1]

    async def enter(self, work: Work) -> None:
        """Return once the item is accepted."""
        await enter(self.client, work)

    async def problems_of(self, items: Sequence[Work]) -> list[str]:
        """What is wrong with the effects of these items, or still missing."""
        return list(wrong_effects(await self.states(), items))

    def has_ended_well(self, message: DurableMessage) -> bool:
        """Whether it may remain in the store."""
        return message.state == "succeeded"

    def summary(self) -> str:
        """The work of the run."""
        return f"{len(self.items):,} items"

    @asynccontextmanager
    async def under_load(self, create: Callable[[int], Work], items_per_s: float) -> AsyncIterator[None]:
        """Send the items that ``create`` returns for their numbers. Afterwards all work has to finish."""

        async def feed() -> None:
            while True:
                self.send(create(len(self.items)))
                await asyncio.sleep(1 / items_per_s)

        feeding = asyncio.create_task(feed())
        try:
            yield
        finally:
            feeding.cancel()
        await self.settle(is_final=True)

    async def settle(self, *, except_key: str = "", is_final: bool = False) -> None:
        """Wait until the items so far have one effect in each stage and, if ``is_final``, no message is left."""
        items, started_s = [item for item in self.items if item[0].key != except_key], time.monotonic()
        logger.info("waiting for the first %d items", len(items))
        while True:
            problems = [f"item {work.number} was not accepted" for work, accepted in items if not accepted.done()]
            problems += await self.problems_of([work for work, _ in items])
            waited_s = time.monotonic() - started_s
            if not problems or waited_s > FINISH_S:
                problems += [_describe(one) for one in await self._unfinished() if is_final or not one.is_pending]
            if not problems:
                self.slowest_recovery_s = max(self.slowest_recovery_s, waited_s)
                return
            if waited_s > FINISH_S:
                logger.error("\n".join([*problems, "in the store:", *map(repr, await self._unfinished())]))
                raise ChaosError("\n  ".join([f"{len(problems)} violations after {FINISH_S:g} s:", *problems[:SHOWN]]))
            await asyncio.sleep(AUDIT_EVERY_S)

    async def states(self) -> dict[str, list[int]]:
        """By agent: the numbers in its stored state."""
        rows = [row for stage in STAGES for row in await self.auditor.rows(f"{stage}/", "", MAX_AGENTS)]
        return {row.key: list(_numbers_in(row.value)) for row in rows if row.value}

    async def _unfinished(self) -> list[DurableMessage]:
        pages = MessageStore(self.auditor).with_prefix(MESSAGE.prefix)
        return [one async for page in pages for one in page if not self.has_ended_well(one)]


def _numbers_in(stored: bytes) -> Iterator[int]:
    state = json.loads(stored)
    yield from state["numbers"]
    yield from state.get("notes", ())


def _describe(message: DurableMessage) -> str:
    state = "a dead letter" if message.dead else message.state
    return f"{message.label} is {state} after {message.starts} starts, last on {message.host!r}: {message.error}"
