"""Runs the application's runtime in a worker process, and reports its state.

A full garbage collection visits every open turn. To make collections rarer, a worker raises the collector's first
threshold to 5,000 (``zmqagents serve`` uses 20,000), unless the application has changed it or called ``gc.disable``.
To make them shorter, it freezes its imports. That follows the set-up, since creating an agent imports its client.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from typing import Any

from zmqagents._logging import Log, log_to_stderr
from zmqagents._platform.memory import freeze_imports, has_default_collector
from zmqagents._platform.signals import EXIT_SIGNALS, signals_handled
from zmqagents._tasks import create_task
from zmqagents.errors import ConfigError, StoreError
from zmqagents.folder import Folder, assign
from zmqagents.runner.control import HEARTBEAT_S, AppSpec, Inventory, Launch, Report
from zmqagents.runner.event_loop import WorkerLoop
from zmqagents.runner.footprint import FootprintRecorder
from zmqagents.runner.loading import enter_setup
from zmqagents.runner.tracebacks import fold_logged_tracebacks
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of

logger = Log()

CHECK_S = 5.0  # between readiness checks while all is well
# The objects of a batch of jobs are freed before a collection visits them. More would let garbage cycles pile up.
YOUNG_OBJECTS = 5_000
_SETUP_CANCELLED = (
    "the worker stops, because something has cancelled the task of setup(). An MCP client that is open there does so"
    " when its server fails: connect in each turn instead, in an options= that yields"
)


async def serve(
    setup: Callable[..., Any],
    factory: Callable[..., Any],
    *,
    launch: Launch,
    send: Callable[[Report], None],
    stop_requested: Future[None],
    loop: WorkerLoop,
    recorder: FootprintRecorder | None = None,
) -> None:
    """Create the runtime, set it up, and run it until the runner, a signal or the application stops it."""
    assign(Folder(launch.folder))
    runtime = factory(**launch.settings)
    if inspect.isawaitable(runtime):
        runtime = await runtime
    if not isinstance(runtime, ZmqAgentRuntime) or runtime.config.instance_id != launch.settings["instance_id"]:
        raise ConfigError(f"{launch.application.factory} must return create_distributed_runtime(**settings, ...)")
    internals_of(runtime).set_runner(runtime.config.instance_id.rpartition("-")[0])  # without the slot's number
    if recorder is not None:  # a worker of `dev`
        internals_of(runtime).leave_store_unclaimed()
    worker = _Worker(runtime, send=send, application=launch.application, loop=loop)
    async with AsyncExitStack() as stack:
        stack.enter_context(loop.reporting_crash(worker.note_crash))  # a set-up that starts the runtime gets jobs too
        stack.callback(create_task(worker.report_wait_for_lender()).cancel)
        await enter_setup(stack, setup, runtime, launch.application.setup)
        # After the set-up, so that the application's own configuration wins.
        log_to_stderr(
            "%(asctime)s %(levelname)s [%(process)d] %(name)s: %(message)s", verbose=launch.application.verbose
        )
        if recorder is not None:
            recorder.finish(_inventory_of(runtime))
            if not launch.application.verbose:
                fold_logged_tracebacks()
        else:  # a worker of `dev` has frozen its frameworks, and a collection would delay its reload
            freeze_imports()
        if has_default_collector():
            gc.set_threshold(YOUNG_OBJECTS)
        await worker.run(stop_requested)


def _inventory_of(runtime: ZmqAgentRuntime) -> Inventory:
    from zmqagents.conversations.hosting.agent import ConversationAgent  # noqa: PLC0415 - other workers may never need them
    from zmqagents.conversations.turn import agent_type, conversation_type  # noqa: PLC0415
    from zmqagents.runtime.api.records import reporter_type  # noqa: PLC0415

    classes = runtime._registry.catalog.factories.classes.values()  # noqa: SLF001 - not part of the public interface
    names = {cls.hosting.name for cls in classes if cls is not None and issubclass(cls, ConversationAgent)} - {""}
    their_types = {type_of(name) for name in names for type_of in (agent_type, conversation_type)}
    their_types |= set(map(reporter_type, their_types))
    return Inventory(tuple(sorted(runtime._lifecycle.hosted_types - their_types)), tuple(sorted(names)))  # noqa: SLF001


class _Worker:
    """Runs a runtime and reports its state.

    Heartbeats come from the agents' event loop, so they cease when it is stuck.
    """

    def __init__(
        self, runtime: ZmqAgentRuntime, *, send: Callable[[Report], None], application: AppSpec, loop: WorkerLoop
    ) -> None:
        self._runtime = runtime
        self._lifecycle = runtime._lifecycle  # noqa: SLF001 - not part of the public interface
        self._registry = runtime._registry  # noqa: SLF001
        self._send = send
        self._application = application
        self._loop = loop
        self._stop = asyncio.Event()
        self._report = Report()
        self._log = Log()

    async def run(self, stop_requested: Future[None]) -> None:
        await (self._lifecycle.wait_until_joined() if self._lifecycle.started else self._runtime.start())
        if not self._lifecycle.hosted_types:
            logger.warning("setup-without-agents", "the setup function has registered no agents")
        stop = self._stop
        sentinel = self._lifecycle.require_running().tasks.sentinel
        heartbeats = create_task(self._send_heartbeats())
        tasks = [create_task(self._check_readiness()), create_task(self._lifecycle.wait_until_stopped(()))]
        for reason in (*tasks, asyncio.wrap_future(stop_requested)):
            reason.add_done_callback(lambda _: stop.set())
        with signals_handled(EXIT_SIGNALS, lambda _: stop.set()), self._loop.deferring_exits(self._stop_after_exit):
            try:
                await stop.wait()
                for task in tasks:
                    task.cancel()
                    with suppress(asyncio.CancelledError):
                        await task
            except asyncio.CancelledError:
                # A task group in setup() passes an exit on as a cancellation, and the loop's end cancels every task.
                if not (self._loop.has_deferred_exit or sentinel.cancelled()):
                    logger.error("setup-cancelled", _SETUP_CANCELLED)  # noqa: TRY400 - the connection's error follows in the clean-up
                raise
            finally:
                self._update(Report("stopping"))
                if self._lifecycle.started:
                    await self._runtime.stop()
                heartbeats.cancel()  # the runner ends a clean-up that hangs
                await self._runtime.close()

    async def report_wait_for_lender(self) -> None:
        while self._lifecycle.joined is None:
            if self._lifecycle.awaits_lender:
                self._send(Report(awaits_lender=True))
            await asyncio.sleep(HEARTBEAT_S / 2)

    def note_crash(self) -> None:
        """Count the end of the event loop against the running work, unless a stop was requested before."""
        if not self._stop.is_set():
            self._lifecycle.note_crash()

    def _stop_after_exit(self) -> None:
        drain_s = self._application.exit_drain_s
        if drain_s is not None and not self._stop.is_set():
            self._lifecycle.config = replace(self._lifecycle.config, drain_timeout_s=drain_s)
        self._stop.set()

    def _update(self, report: Report) -> None:
        self._report = report
        self._send(report)

    async def _send_heartbeats(self) -> None:
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            self._send(self._report)

    async def _check_readiness(self) -> None:
        while (services := self._lifecycle.joined) is not None:
            problems = [] if await self._is_store_writable() else ["the store is not writable"]
            if self._runtime.config.forwarders() and not services.node.has_forwarder():
                problems.append("no forwarder is reachable")
            if services.node.is_alone_by_its_clock:
                problems.append("its clock differs from that of the other processes")
            if self._loop.has_deferred_exit:  # a first report would make a reload retire the workers that still work
                return
            self._update(Report("running", tuple(problems), services.node.record.endpoints[0]))
            await asyncio.sleep(HEARTBEAT_S if problems else CHECK_S)

    async def _is_store_writable(self) -> bool:
        """Return whether the store accepts writes.

        The error goes to the log only: the probes need no authentication.
        """
        store = self._registry.store  # a start may replace a default store with a borrowed one
        if store is None or not self._application.monitored:  # the start has checked it
            return True
        try:
            await store.check_writable()
        except StoreError as error:
            self._log.warn_once("store-unwritable", None, "the store is not writable: %s", error)
            return False
        self._log.forget("store-unwritable")
        return True
