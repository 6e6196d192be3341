"""Starts and stops the parts of ``zmqagents dev``, and reports each reload."""

from __future__ import annotations

import asyncio
import logging
import secrets
import shlex
import socket
from collections.abc import Callable, Collection
from pathlib import Path
from time import monotonic

from zmqagents._logging import name_of
from zmqagents._tasks import create_task
from zmqagents.admin.inspection import StoreOpener
from zmqagents.dashboard.server import LOOPBACK, Dashboard
from zmqagents.devserver.app import DevApp, DevRuntime
from zmqagents.devserver.project import DRAIN_S, Project
from zmqagents.devserver.sources import Sources
from zmqagents.errors import ZmqAgentsError
from zmqagents.http.server import serve
from zmqagents.runner.app_paths import AppPaths
from zmqagents.runner.control import AppSpec
from zmqagents.runner.footprint import ENV_FILE
from zmqagents.runner.process import Timeouts
from zmqagents.runner.reloading import ReloadingSupervisor
from zmqagents.runner.slots import Slots
from zmqagents.runner.tracebacks import fold_logged_tracebacks
from zmqagents.runtime.api.administration import announce_stop_of

START_TIMEOUT_S = 120.0
SHUTDOWN_S = 1  # for requests in flight, whose worker has stopped by then
NAMED_FILES = 3  # in the line about an edit


class DevServer:
    """Serves one project on a started runtime. ``say`` prints a message for the developer."""

    def __init__(
        self,
        project: Project,
        application: AppSpec,
        runtime: DevRuntime,
        open_store: StoreOpener,
        *,
        user: str | None,
        allowed_origins: Collection[str],
        host: str,
        say: Callable[[str], None],
    ) -> None:
        self._say = say
        self._project = project
        self._application = application
        self._open_store = open_store
        self._has_named_env_file = False
        self._edited_s: float | None = monotonic()
        if not application.verbose:
            fold_logged_tracebacks()
            logging.getLogger("zmqagents.http").addFilter(_without_job_traceback)
        # Each worker has the id of the one before it, which has ended by then, but can't say so if it was killed.
        logging.getLogger("zmqagents").addFilter(lambda record: name_of(record) != "process-superseded")
        project.export(runtime.endpoint())
        self._supervisor = ReloadingSupervisor(
            application,
            AppPaths(project.directory),
            Slots(1, lambda: {**project.settings(), "seeds": [runtime.endpoint()]}),
            Timeouts(START_TIMEOUT_S, DRAIN_S, None),
            before_start=lambda: self._sources.discard_bytecode(),  # noqa: PLW0108 - it doesn't exist yet
            settled=self._settled,
            killed=self._excuse_work,
        )
        self._sources: Sources = Sources(
            project.directory, lambda: self._supervisor.footprint, self._edited, application.env_file
        )
        runtime.last_edit = lambda: self._sources.last_edit
        token = secrets.token_urlsafe(16)
        self._dashboard = Dashboard(
            runtime, open_store, hosts={*LOOPBACK, host}, token=token, show_payloads=True, allow_actions=True, log=say
        )
        self._app = DevApp(
            runtime,
            self._supervisor,
            self._sources,
            self._dashboard,
            user=user,
            allowed_origins=allowed_origins,
            title=project.directory.name,
            dashboard_path=f"/dashboard/?token={token}",
        )

    async def run(self, listener: socket.socket, stop_requested: asyncio.Event) -> None:
        """Serve until the event is set, or a part fails."""
        close_requested = asyncio.Event()
        serving = create_task(
            serve(
                self._app,
                listener,
                close_requested,
                access_log=self._application.verbose,
                shutdown_s=SHUTDOWN_S,
                linger_s=0,
            )
        )
        tasks = [create_task(work) for work in (self._supervisor.run(), self._sources.watch(), stop_requested.wait())]
        try:
            ended, _ = await asyncio.wait([serving, *tasks], return_when=asyncio.FIRST_COMPLETED)
            for task in ended:
                task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await self._dashboard.close()
            close_requested.set()
            await self._supervisor.drain()
            await serving

    def _edited(self, files: list[Path]) -> None:
        others = f" and {len(files) - NAMED_FILES} more" if len(files) > NAMED_FILES else ""
        self._say(f"{', '.join(map(str, files[:NAMED_FILES]))}{others} changed: reloading")
        self._edited_s = monotonic()
        self._supervisor.reload()

    async def _excuse_work(self, instance_id: str) -> None:
        """Record a killed worker as stopped cleanly.

        Otherwise the next worker would count a crash, and make a job a dead letter after the third.
        """
        try:
            async with self._open_store() as (store, _):
                await announce_stop_of(store, self._project.cluster, instance_id)
        except ZmqAgentsError as error:
            self._say(f"the reload counts as a crash for the jobs that were running: {error}")

    def _name_unread_env_file(self) -> None:
        """Point out an unread ``.env`` file once, and after each failed start, which a missing key often causes."""
        supervisor = self._supervisor
        if self._application.env_file is not None or (self._has_named_env_file and supervisor.phase != "failed"):
            return
        for folder in (self._project.directory, Path(self._application.directory)):
            file = folder / ENV_FILE
            if file.is_file() and str(file) not in supervisor.footprint.read:
                name = file.relative_to(self._project.directory)
                self._say(f"the application has not read {name}; to load it, add --env-file {shlex.quote(str(name))}")
                self._has_named_env_file = True
                return

    def _settled(self) -> None:
        supervisor = self._supervisor
        edited_s = self._edited_s
        self._edited_s = None
        if supervisor.phase == "failed" and supervisor.will_restart:
            self._say(f"{supervisor.error}\nthe worker has ended, and restarts")
            return
        if supervisor.phase == "failed":
            self._say(f"{supervisor.error}\nthe application is not running; saving a file starts it again")
            self._name_unread_env_file()
            return
        self._app.worker_started()
        inventory = supervisor.inventory
        kinds = {"conversations": inventory.conversations, "agents": inventory.agents}
        hosted = "; ".join(f"{kind}: {', '.join(names)}" for kind, names in kinds.items() if names)
        when = "restarted" if edited_s is None else f"ready in {monotonic() - edited_s:.1f} s"
        self._say(f"{when} ({hosted or 'no agents'})")
        self._name_unread_env_file()


def _without_job_traceback(record: logging.LogRecord) -> bool:
    """Remove a job's traceback from a log record, since the worker has printed it. The error's id stays."""
    if name_of(record) == "http-job-failed":
        record.exc_info = None
        record.exc_text = None
    return True
