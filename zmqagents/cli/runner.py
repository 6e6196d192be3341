"""``zmqagents run``: supervises workers until a signal ends it."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import signal
from contextlib import suppress
from time import monotonic

import typer

from zmqagents._http import HttpServer
from zmqagents._logging import Log
from zmqagents._platform.signals import EXIT_SIGNALS, handle_reload_signal
from zmqagents._tasks import create_task
from zmqagents.cli.output import print_note
from zmqagents.cli.session import FAILED, USAGE_ERROR
from zmqagents.cli.target import Target
from zmqagents.config import VARIABLES, check_number
from zmqagents.errors import ConfigError
from zmqagents.forwarder.settings import parse_health
from zmqagents.runner.app_paths import AppPaths
from zmqagents.runner.control import AppSpec
from zmqagents.runner.health import health_pages
from zmqagents.runner.loading import parse_reference
from zmqagents.runner.process import Timeouts
from zmqagents.runner.slots import Slots
from zmqagents.runner.supervisor import StartError, Supervisor

logger = Log("zmqagents.runner")

DRAIN_S = 60.0  # a call to a language model may take that long
MAX_WAIT_S = 1e9  # infinity has no form in JSON
_DUPLICATE_S = 0.5  # a launcher may forward a signal that the whole process group has received


def serve(
    application: AppSpec,
    paths: AppPaths,
    target: Target,
    *,
    workers: int,
    drain_s: float | None,
    start_timeout_s: float,
    stall_timeout_s: float,
    health: str | None,
    stops_first: bool,
) -> None:
    """Supervise workers until SIGINT or SIGTERM. Raises typer.Exit unless they start, and stop cleanly."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    logging.getLogger("zmqagents.runner").setLevel(logging.INFO)
    try:
        parse_reference(application.setup)
        parse_reference(application.factory)
        check_number("--start-timeout", start_timeout_s, 0, MAX_WAIT_S, "write a number of seconds")
        check_number("--stall-timeout", stall_timeout_s, 0, math.inf, "write a number of seconds")
        if drain_s is None:
            drain_s = target.config().drain_timeout_s if os.environ.get(VARIABLES["drain_timeout_s"]) else DRAIN_S
        drain_s = min(drain_s, MAX_WAIT_S)
        slots = Slots(workers, lambda: {**target.settings(), "drain_timeout_s": drain_s})
        timeouts = Timeouts(start_timeout_s, drain_s, stall_timeout_s or None)
        supervisor = Supervisor(application, paths, slots, timeouts, stops_first=stops_first)
        is_clean = asyncio.run(_supervise(supervisor, health))
    except ConfigError as error:
        print_note(str(error))
        raise typer.Exit(USAGE_ERROR) from None
    except StartError:
        is_clean = False
    if not is_clean:
        raise typer.Exit(FAILED)


async def _supervise(supervisor: Supervisor, health: str | None) -> bool:
    server = HttpServer(health_pages(supervisor))
    if health is not None:
        await server.start(*parse_health(health))
        logger.info("probes-listening", "probes at http://%s/healthz and /readyz", server.address)
    running, reaping = create_task(supervisor.run()), create_task(supervisor.reap_orphans())
    _handle_signals(supervisor, running)
    count, cluster = supervisor.slots.workers, supervisor.slots.config.cluster
    logger.info(
        "runner-starting",
        "runner (pid %d) starts %d worker%s in cluster %r",
        os.getpid(),
        count,
        "s" * (count > 1),
        cluster,
    )
    try:
        with suppress(asyncio.CancelledError):
            await running
    finally:
        is_clean = await supervisor.drain()
        reaping.cancel()
        await server.close()
    return is_clean


def _handle_signals(supervisor: Supervisor, running: asyncio.Task[None]) -> None:
    """Install the signal handlers that stop, kill and reload the workers.

    Unlike those of ``signals_handled``, they stay installed, so that no later signal triggers its default action.
    """
    loop = asyncio.get_running_loop()
    first_s: float | None = None

    def stop() -> None:
        nonlocal first_s
        if first_s is None:
            first_s = monotonic()
            drain_s = supervisor.slots.config.drain_timeout_s
            logger.info(
                "runner-stopping", "stopping: handlers have %g s to finish; a second signal kills them", drain_s
            )
            running.cancel()
        elif monotonic() - first_s > _DUPLICATE_S:
            supervisor.kill()

    def handle(_number: int, _frame: object) -> None:
        if not loop.is_closed():
            loop.call_soon_threadsafe(stop)

    for number in EXIT_SIGNALS:
        signal.signal(number, handle)
    handle_reload_signal(supervisor.reload)
