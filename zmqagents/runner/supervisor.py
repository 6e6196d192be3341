"""Keeps a number of workers running, and replaces them on request.

Each position has a task that restarts its worker. A reload starts a worker in the one free slot, gives it the position,
and drains the old one, whose slot is then the free one. With ``stops_first``, it drains the old one first, and starts
the successor in the same slot. If that fails, the position's task takes over, as after a crash.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from time import monotonic

from zmqagents._logging import Log
from zmqagents._platform.children import reap_orphans
from zmqagents._tasks import create_task
from zmqagents.errors import ConfigError
from zmqagents.runner.app_paths import AppPaths
from zmqagents.runner.control import AppSpec, Launch
from zmqagents.runner.process import Timeouts, WorkerProcess
from zmqagents.runner.slots import Slots

logger = Log("zmqagents.runner")

FIRST_BACKOFF_S, MAX_BACKOFF_S = 0.5, 30.0
REAP_EVERY_S = 1.0
STABLE_S = 30.0  # a worker that ran this long is not in a crash loop


class StartError(Exception):
    """A worker did not start. The reason has been logged."""


@dataclass
class _Position:
    worker: WorkerProcess
    replacing: asyncio.Lock = field(default_factory=asyncio.Lock)
    retired: WorkerProcess | None = None
    """The last worker that a reload has stopped before it had a successor."""


class Supervisor:
    """The workers of one ``zmqagents run``."""

    def __init__(
        self, application: AppSpec, paths: AppPaths, slots: Slots, timeouts: Timeouts, *, stops_first: bool = False
    ) -> None:
        self.slots = slots
        self._stops_first = stops_first
        self._application = application
        self._paths = paths
        self._timeouts = timeouts
        self._processes: list[WorkerProcess] = []
        self._positions: list[_Position] = []
        self._changed = asyncio.Event()
        self._reload_requested = asyncio.Event()
        self._restarting = asyncio.Lock()
        """The lock that serializes restarts. Workers that restart together would not get each other as seeds."""
        self._last_error = ""

    @property
    def workers(self) -> list[WorkerProcess]:
        """The processes that exist, including those that start or drain."""
        return [worker for worker in self._processes if not worker.has_exited]

    async def run(self) -> None:
        """Start and supervise the workers until cancelled; then call ``drain``. Raises StartError."""
        self._positions = [_Position(await self._start(0))]  # alone, so that broken code runs and fails once
        others = [self._spawn(slot) for slot in range(1, self.slots.workers)]
        self._positions += [_Position(await self._await_start(worker)) for worker in others]
        tasks = [create_task(work) for work in (self._serve_reloads(), *map(self._keep_running, self._positions))]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    def reload(self) -> None:
        """Replace all workers. Requests during a reload lead to one more."""
        self._reload_requested.set()

    async def drain(self) -> bool:
        """Stop all workers together. Returns whether those that had joined exited cleanly."""
        workers = self.workers
        for worker in workers:
            worker.stop()
        return all(await asyncio.gather(*map(self._retire, workers)))

    def kill(self) -> None:
        """End all workers at once."""
        for worker in self.workers:
            worker.kill()

    async def reap_orphans(self) -> None:
        """Reap the workers' exited descendants, which a container's PID 1 inherits, until cancelled."""
        while True:
            await asyncio.sleep(REAP_EVERY_S)
            reap_orphans({worker.pid for worker in self.workers})

    async def _keep_running(self, position: _Position) -> None:
        backoff_s = FIRST_BACKOFF_S
        while True:
            await self._until(lambda: position.worker.has_exited)
            dead = position.worker
            if dead is position.retired:
                async with position.replacing:  # until its successor has started or failed
                    pass
            else:
                logger.warning("worker-exited", "%s %s", dead, dead.outcome)
                self._print_error(dead)
            if dead.joined_s is not None and monotonic() - dead.joined_s > STABLE_S:
                backoff_s = FIRST_BACKOFF_S
            while position.worker is dead:  # a reload may fill the position, too
                logger.info("worker-restarting", "restarting worker %d in %g s", dead.slot + 1, backoff_s)
                await asyncio.sleep(backoff_s)
                backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
                async with position.replacing, self._restarting:
                    if position.worker is dead:
                        with suppress(StartError):
                            position.worker = await self._start(dead.slot)

    async def _serve_reloads(self) -> None:
        while True:
            await self._reload_requested.wait()
            self._reload_requested.clear()
            await self._reload()

    async def _reload(self) -> None:
        logger.info("reload-started", "reloading: replacing the workers one at a time")
        self._last_error, replaced = "", 0
        replace = self._stop_and_replace if self._stops_first else self._replace
        try:
            # Vacant positions first, so that code which is still broken costs no further worker.
            for position in sorted(self._positions, key=lambda position: not position.worker.has_exited):
                await replace(position)
                replaced += 1
            for position in self._positions:  # seeds, firewalls and Prometheus expect the usual ports
                if self.slots.has_fixed_ports and position.worker.slot == self.slots.workers:
                    await self._replace(position)
        except StartError:
            logger.warning(
                "reload-aborted",
                "reload aborted with %d of %d replaced; %s",
                replaced,
                self.slots.workers,
                "no further worker is stopped" if self._stops_first else "the rest keep running",
            )
        else:
            logger.info("reload-complete", "reload complete")

    async def _replace(self, position: _Position) -> None:
        async with position.replacing:
            [free] = set(range(self.slots.workers + 1)) - {other.worker.slot for other in self._positions}
            old, position.worker = position.worker, await self._start(free, must_be_ready=True)
        if not old.has_exited:
            logger.info("worker-draining", "draining %s", old)
            await self._retire(old)

    async def _stop_and_replace(self, position: _Position) -> None:
        async with position.replacing:
            old = position.worker
            self._launch(old.slot)  # a broken link or key file must not cost a worker
            if not old.has_exited:
                position.retired = old
                logger.info("worker-draining", "draining %s", old)
                await self._retire(old)
            await old.wait_for_children()
            async with self._restarting:
                new = position.worker = await self._start(old.slot)
        # One that has joined stays even if it isn't ready, since there is no other to fall back on.
        await self._until_at_most(lambda: new.state == "ready" or new.has_exited, self._timeouts.start_s)
        if new.state != "ready":
            raise StartError

    async def _retire(self, worker: WorkerProcess) -> bool:
        worker.stop()
        await worker.wait()
        if worker.status == 0 or worker.joined_s is None:
            logger.info("worker-stopped", "%s stopped", worker)
            return True
        logger.warning("worker-stop-failed", "%s %s", worker, worker.outcome)
        self._print_error(worker)
        return False

    async def _start(self, slot: int, *, must_be_ready: bool = False) -> WorkerProcess:
        return await self._await_start(self._spawn(slot), must_be_ready=must_be_ready)

    def _launch(self, slot: int, preload: tuple[str, ...] | None = None) -> Launch:
        """Return what a worker that starts now would run. Raises StartError."""
        siblings = [worker.report.endpoint for worker in self.workers if worker.report.endpoint]
        try:
            self._paths.enter()
            return Launch(self._application, self.slots.settings(slot, siblings), self._paths.folder.paths, preload)
        except ConfigError as error:
            logger.error("worker-start-failed", "worker %d failed to start: %s", slot + 1, error)  # noqa: TRY400 - the message suffices
            raise StartError from error

    def _spawn(self, slot: int, preload: tuple[str, ...] | None = None) -> WorkerProcess:
        launch = self._launch(slot, preload)
        worker = WorkerProcess(slot, launch, self._paths.python, self._timeouts, self._changed.set)
        self._processes = [*self.workers, worker]
        return worker

    async def _await_start(self, worker: WorkerProcess, *, must_be_ready: bool = False) -> WorkerProcess:
        def has_started() -> bool:
            return worker.state == "ready" if must_be_ready else worker.joined_s is not None

        def is_settled() -> bool:
            return has_started() or worker.has_exited or bool(worker.report.error)

        lender_waits = -1
        # The time starts again if the worker has waited for a lender meanwhile, whose machine may boot much later.
        while not is_settled() and lender_waits != worker.lender_waits:
            lender_waits = worker.lender_waits
            await self._until_at_most(is_settled, self._timeouts.start_s)
        if has_started():
            return worker
        if worker.report.error:
            logger.error("worker-start-failed", "%s failed to start", worker)
            self._print_error(worker)
        elif worker.has_exited:
            logger.error("worker-start-failed", "%s %s while starting", worker, worker.outcome)
        else:
            logger.error(
                "worker-start-timeout", "%s was not ready within %g s (--start-timeout)", worker, self._timeouts.start_s
            )
        worker.stop()
        await worker.wait()
        raise StartError

    def _print_error(self, worker: WorkerProcess) -> None:
        if worker.report.error and worker.report.error != self._last_error:
            self._last_error = worker.report.error
            with suppress(OSError):  # a closed terminal must not end the supervision
                sys.stderr.write(f"{self._last_error}\n")

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    async def _until_at_most(self, condition: Callable[[], bool], timeout_s: float) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(self._until(condition), timeout_s)
