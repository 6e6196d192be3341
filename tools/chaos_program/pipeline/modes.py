"""The load and the faults of each mode.

Three crashes during one message make it a dead letter by design. So faults come in rounds that crash no item more than
twice, and the work of each round has to finish before the next starts. The load continues meanwhile.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import count, takewhile
from signal import SIGKILL, SIGTERM, Signals

from tools.chaos_program.pipeline.conductor import WORKERS, Conductor
from tools.chaos_program.pipeline.release_1 import Item
from tools.chaos_program.pipeline.release_2 import Note
from tools.chaos_program.pipeline.stages import INTAKE, Work, random_work
from tools.chaos_program.pipeline.worker import Worker
from tools.chaos_program.site import ChaosError

MAX_FAULT_S = 20.0  # long enough for a withdrawal, and for a heartbeat to expire
STORE_FAULT_SHARE = 0.7  # of the rounds of partial failures
SKEWS_S = -90_000, -600, 600, 90_000
BACKLOG_JOBS_PER_S = 100  # of ``--seconds``
MIN_BACKLOG_JOBS = 900  # more than a host holds in memory


class Mode:
    """``seconds`` is how long faults continue; shorter runs also have shorter faults and handlers."""

    keys, items_per_s, max_handler_s = 23, 8.0, 1.0

    def __init__(self, conductor: Conductor, seed: int, seconds: float) -> None:
        self.conductor = conductor
        self.random, self.item_random = random.Random(f"faults {seed}"), random.Random(f"items {seed}")
        self.seconds = seconds
        self.max_pause_s = min(1.5, seconds / 5)
        """Between two restarts."""
        self.message_classes: list[type[Work]] = [Item]

    async def run(self) -> None:
        """Raises ChaosError."""
        async with self.conductor.under_load(self.create_item, self.items_per_s):
            await self.cause_faults()

    async def cause_faults(self) -> None:
        """Return when the last one has ended."""
        raise NotImplementedError

    def create_item(self, number: int) -> Work:
        """The next of the load."""
        cls = self.item_random.choice(self.message_classes)
        return random_work(cls, self.item_random, number, self.keys, min(self.max_handler_s, self.seconds / 3))

    def rounds(self) -> Iterator[int]:
        """Their numbers; there is at least one."""
        until_s = time.monotonic() + self.seconds
        return takewhile(lambda number: not number or time.monotonic() < until_s, count())

    async def restart(self, worker: Worker, number: Signals) -> None:
        """End it, and then start its successor."""
        await self.conductor.end_worker(worker, number)
        await self.conductor.start_worker(worker.setup.release)

    async def replace(self, worker: Worker, release: int = 1, number: Signals = SIGTERM) -> None:
        """Start its successor, and then end it."""
        await self.conductor.start_worker(release)
        await self.conductor.end_worker(worker, number)

    async def interrupt_store(self, duration_s: float) -> None:
        """For all workers."""
        self.conductor.record("store down", f"{duration_s:.1f} s")
        await self.conductor.store.interrupt(duration_s)


class Crashes(Mode):
    """SIGKILL of one worker or of all, SIGTERM and store outages, in quick succession."""

    async def cause_faults(self) -> None:
        """See Mode."""
        for _ in self.rounds():
            faults = ["kill", self.random.choice(["kill", "kill all"]), "term", self.random.choice(["term", "store"])]
            for fault in self.random.sample(faults, len(faults)):
                await asyncio.sleep(self.random.uniform(0, self.max_pause_s))
                if fault == "store":
                    await self.interrupt_store(self.random.uniform(0.5, min(8, self.seconds)))
                    continue
                victims = self.random.sample(self.conductor.workers, WORKERS if fault == "kill all" else 1)
                await asyncio.gather(*(self.restart(one, SIGTERM if fault == "term" else SIGKILL) for one in victims))
            await self.conductor.settle()


class PartialFailures(Mode):
    """Each round overlaps faults of two or three workers with one of the store.

    In every second round, one worker stays cut off until the work has finished.
    """

    keys, items_per_s, max_handler_s = 199, 4.0, 10.0

    async def cause_faults(self) -> None:
        """See Mode."""
        conductor, draw = self.conductor, self.random
        cuts = [self._cut_from_store] * bool(conductor.store.proxies) + [self._cut_from_peers] * bool(conductor.lab)
        of_worker = [self._block, self._skew, *cuts]
        of_store = [self.interrupt_store, *[self._fill_store] * conductor.store.can_fill]
        max_s = min(MAX_FAULT_S, self.seconds)

        async def later(delay_s: float, fault: Callable[[float], Awaitable[None]], duration_s: float) -> None:
            await asyncio.sleep(delay_s)
            await fault(duration_s)

        await asyncio.sleep(max_s / 4)
        for number in self.rounds():
            first, second, third = draw.sample(conductor.workers, WORKERS)
            faults: list[Callable[[float], Awaitable[None]]] = [
                partial(draw.choice([*of_worker, self._stall]), first),
                partial(draw.choice(of_worker), second),
                *[draw.choice(of_store)] * (draw.random() < STORE_FAULT_SHARE),
            ]
            lasting = [asyncio.create_task(draw.choice(cuts)(third, math.inf))] if cuts and number % 2 else []
            try:
                plan = [(draw.uniform(0, max_s / 2), fault, draw.uniform(1, max_s)) for fault in faults]
                await asyncio.gather(*(later(*one) for one in plan))
                await conductor.settle()
            finally:
                for task in lasting:
                    task.cancel()
                    await asyncio.wait([task])

    async def _block(self, worker: Worker, duration_s: float) -> None:
        self.conductor.record("blocked loop", f"{worker.name} {duration_s:.1f} s")
        worker.block_loop(duration_s)
        await asyncio.sleep(duration_s)

    async def _stall(self, worker: Worker, duration_s: float) -> None:
        """As with ``zmqagents run --stall-timeout``."""
        self.conductor.record("blocked loop", f"{worker.name} until it is killed")
        worker.block_loop(3_600)
        await asyncio.sleep(duration_s)
        await self.restart(worker, SIGKILL)

    async def _skew(self, worker: Worker, _duration_s: float) -> None:
        """It lasts: a wrong clock must not matter."""
        offset_s = self.random.choice(SKEWS_S)
        self.conductor.record("clock skew", f"{worker.name} {offset_s} s")
        worker.skew_clock(offset_s)

    async def _cut_from_store(self, worker: Worker, duration_s: float) -> None:
        hangs = self.random.random() < 0.5
        self.conductor.record("cut from store", f"{worker.name} {duration_s:.1f} s, {'hangs' if hangs else 'resets'}")
        await self.conductor.store.proxies[worker.setup.host.name].cut(duration_s, hangs=hangs)

    async def _cut_from_peers(self, worker: Worker, duration_s: float) -> None:
        self.conductor.record("cut from peers", f"{worker.name} {duration_s:.1f} s")
        if (lab := self.conductor.lab) is not None:
            await asyncio.to_thread(lab.unplug, worker.setup.host.name)
            try:
                await asyncio.sleep(duration_s)
            finally:
                await asyncio.to_thread(lab.plug, worker.setup.host.name)

    async def _fill_store(self, duration_s: float) -> None:
        self.conductor.record("store full", f"{duration_s:.1f} s")
        await self.conductor.store.fill(duration_s)


class Deploy(Mode):
    """Two of three workers go to release 2, both are rolled back, and then all go forward. One is killed for that."""

    keys, items_per_s, max_handler_s = 97, 5.0, 3.0
    _may_roll_back = True

    def create_item(self, number: int) -> Work:
        """A call of the new class could reach only old workers, where it is rightly unhandled."""
        work = super().create_item(number)
        if isinstance(work, Note) and work.entrance == "call" and self._may_roll_back:
            work.entrance = "job"
        return work

    async def cause_faults(self) -> None:
        """See Mode."""
        plan = [(1, 2), (1, 2), (2, 1), (2, 1), (1, 2), (1, 2), (1, 2)]
        killed = self.random.randrange(len(plan))
        for index, (old, new) in enumerate(plan):
            await asyncio.sleep(self.random.uniform(0.5, 1.5) * self.seconds / len(plan))
            self.conductor.record(f"to release {new}")
            worker = self.random.choice([one for one in self.conductor.workers if one.setup.release == old])
            await self.replace(worker, new, SIGKILL if index == killed else SIGTERM)
            self.message_classes, self._may_roll_back = [Item, Note], index < 4


class Backlog(Mode):
    """One agent gets jobs faster than it runs them, through kills and rolling restarts. They must run in order."""

    items_per_s = 2.0

    async def cause_faults(self) -> None:
        """See Mode."""
        conductor, jobs = self.conductor, max(int(self.seconds * BACKLOG_JOBS_PER_S), MIN_BACKLOG_JOBS)
        numbers = []
        for index in range(jobs):
            numbers.append(len(conductor.items))
            takes_s = jobs / 500 if index == 0 else 0.5 * self.seconds / jobs
            await conductor.send(Item(numbers[-1], "backlog", "job", [takes_s], "intake only"))
        for _ in self.rounds():
            for worker in list(conductor.workers):
                await asyncio.sleep(self.random.uniform(0, self.max_pause_s))
                await self.replace(worker)
            for _ in range(2):
                await asyncio.sleep(self.random.uniform(0, self.max_pause_s))
                await asyncio.gather(*(self.restart(one, SIGKILL) for one in self.random.sample(conductor.workers, 2)))
            await conductor.settle(except_key="backlog")
        handled: list[int] = []
        while len(latest := (await conductor.states()).get(f"{INTAKE}/backlog", [])) > len(handled):
            handled = latest  # a busy machine may need longer than ``settle`` waits
            await asyncio.sleep(self.max_pause_s)
        await conductor.settle()
        handled = (await conductor.states())[f"{INTAKE}/backlog"]
        if handled != numbers:
            at = next(index for index, pair in enumerate(zip(handled, numbers, strict=False)) if pair[0] != pair[1])
            raise ChaosError(f"the backlog ran as {handled[at : at + 8]} instead of {numbers[at : at + 8]}")


MODES = {"crashes": Crashes, "partial": PartialFailures, "deploy": Deploy, "backlog": Backlog}
