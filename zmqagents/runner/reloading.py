"""The supervisor of ``zmqagents dev``: one worker, which an edit replaces.

Unlike a deploy, a reload stops the old worker first, and doesn't keep it if the new code fails: after an edit, nothing
may be answered by the code from before it. A spare process has imported the frameworks already, so the gap is short.

A request scans the sources itself, since it may arrive before the file system's event. Reloading modules in place would
leave old classes and tasks behind.

Other limits of ``zmqagents dev``:

- Hidden folders, virtual environments and files that the application writes cause no reload. Its subprocesses' files
  do, in folders that it lists.
- After an edit, repeating a finished turn's id gets a 409, except in AG-UI.
- On the chat page, HTML stays text, links are only http, https or mailto, and external images become links.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from time import monotonic
from typing import Literal

from zmqagents.runner.app_paths import AppPaths
from zmqagents.runner.control import AppSpec, Footprint, Inventory, Stamp
from zmqagents.runner.footprint import stamp_of
from zmqagents.runner.process import Timeouts, WorkerProcess
from zmqagents.runner.slots import Slots
from zmqagents.runner.supervisor import FIRST_BACKOFF_S, MAX_BACKOFF_S, STABLE_S, Supervisor

KILL_AFTER_S = 1.5  # for a worker that doesn't stop, as when the developer is fixing an endless loop

Phase = Literal["starting", "ready", "failed"]


class ReloadingSupervisor(Supervisor):
    """Calls ``before_start`` between two workers, and ``settled`` when one is ready or has failed.

    It awaits ``killed`` with the instance id of a worker that it has killed, before it starts the next.
    """

    def __init__(
        self,
        application: AppSpec,
        paths: AppPaths,
        slots: Slots,
        timeouts: Timeouts,
        *,
        before_start: Callable[[], None],
        settled: Callable[[], None],
        killed: Callable[[str], Awaitable[None]],
    ) -> None:
        super().__init__(application, paths, slots, timeouts)
        self.phase: Phase = "starting"
        self.error = ""
        """Why the phase is ``failed``."""
        self.will_restart = False
        """Whether the worker that has failed had started, so that the next one follows without an edit."""
        self.inventory = Inventory()
        """The inventory of the latest worker that has started."""
        self.footprint = Footprint()
        """The footprint of the latest worker."""
        self._before_start = before_start
        self._settled = settled
        self._killed = killed
        self._modules: dict[str, None] = {}
        self._spare: WorkerProcess | None = None
        self._spare_variables: Stamp = None
        """The version of ``--env-file`` that the spare has loaded."""

    def reload(self) -> None:
        """Replace the worker. From now on, ``wait_until_settled`` waits for its successor."""
        self.phase = "starting"
        self._reload_requested.set()
        self._changed.set()

    async def wait_until_settled(self) -> None:
        """Wait until the present code runs, or has failed."""
        await self._until(lambda: self.phase != "starting")

    async def run(self) -> None:
        """Supervise until cancelled; then call ``drain``."""
        backoff_s = FIRST_BACKOFF_S
        try:
            while True:
                worker = self._release_spare()
                await self._follow(worker)
                await self._end(worker)
                if self._reload_requested.is_set() or worker.joined_s is None:
                    await self._reload_requested.wait()  # code that fails to start would fail again
                    backoff_s = FIRST_BACKOFF_S
                    continue
                if monotonic() - worker.joined_s > STABLE_S:
                    backoff_s = FIRST_BACKOFF_S
                await self._until_at_most(self._reload_requested.is_set, backoff_s)
                backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
        finally:  # requests that wait for a worker must not delay the exit
            self.phase = "failed"
            self.error = "the server is stopping"
            self._changed.set()

    async def drain(self) -> bool:
        """Stop the worker and the spare."""
        await asyncio.gather(*map(self._end, self.workers))
        return True

    def _release_spare(self) -> WorkerProcess:
        self._reload_requested.clear()
        self.phase = "starting"
        self._before_start()
        worker = self._live_spare()
        self._spare = None
        self.footprint = worker.footprint
        worker.release()
        return worker

    def _live_spare(self) -> WorkerProcess:
        env_file = self._application.env_file
        variables = None if env_file is None else stamp_of(env_file)
        if self._spare is not None and variables != self._spare_variables:
            self._spare.kill()  # its frameworks have read the former values
            self._spare = None
        if self._spare is None or self._spare.has_exited:
            self._spare_variables = variables
            self._spare = self._spawn(0, tuple(self._modules))
        return self._spare

    async def _follow(self, worker: WorkerProcess) -> None:
        """Track a worker's phase until it has failed or is to be replaced."""

        def is_over() -> bool:
            return self._reload_requested.is_set() or worker.has_exited or bool(worker.report.error)

        await self._until_at_most(lambda: worker.joined_s is not None or is_over(), self._timeouts.start_s)
        self._modules |= dict.fromkeys(worker.footprint.modules)
        if worker.joined_s is not None and not is_over():
            self.inventory = worker.footprint.inventory or Inventory()
            self._settle("ready", "")
            await self._until(is_over)
        if self._reload_requested.is_set():
            return
        self.will_restart = worker.joined_s is not None
        if is_over():
            self._settle("failed", worker.report.error or f"the worker {worker.outcome}")
        else:
            self._settle("failed", f"{self._application.setup} did not return within {self._timeouts.start_s:g} s")

    def _settle(self, phase: Phase, error: str) -> None:
        self.phase = phase
        self.error = error
        self._settled()
        self._changed.set()
        self._live_spare()

    async def _end(self, worker: WorkerProcess) -> None:
        has_failed = worker.has_exited or bool(worker.report.error)  # then its work may be to blame
        worker.stop()
        await self._until_at_most(lambda: worker.has_exited, KILL_AFTER_S)
        worker.kill()
        await worker.wait()
        if worker.status and not has_failed:
            await self._killed(worker.instance_id)
