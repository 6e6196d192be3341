"""One run of a crash test: a new cluster with a client, and a worker that is replaced after each fault."""

from __future__ import annotations

import asyncio
import inspect
import logging
import sys
import threading
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from copy import deepcopy
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

from zmqagents._logging import get_logger
from zmqagents._tasks import cancel_and_wait, create_task, setting
from zmqagents.errors import PeerLost
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of
from zmqagents.runtime.api.testing import POLL_S, DurableService, read_contents, suspended_frames
from zmqagents.state import file_of
from zmqagents.state.sqlite import SqliteStore
from zmqagents.testing import effects
from zmqagents.testing.cluster import AgentCluster
from zmqagents.testing.effects import ReportedEffect
from zmqagents.testing.ledger import EffectLedger
from zmqagents.testing.outcomes import CrashOutcome, snapshot
from zmqagents.testing.store import ObservedStore, histories_in
from zmqagents.testing.timeline import HELD_LOCKS, Timeline, report, source_lines
from zmqagents.testing.worker import Worker, current_worker, effect_caller, freezable_loop, is_cut_off

FIRST_SETUP_TIMEOUT_S = 60.0  # enough to import a framework
_CUT_ADVICE = (
    "This kill raises CancelledError in effect(). Unlike a real one, it lets finally and bare except blocks run until"
    " they await."
)


def has_cut(schedule: tuple[str, ...]) -> bool:
    """Return whether one of the faults is a kill that raises in ``effect``."""
    return any(fault.startswith("cut@") for fault in schedule)


class _WorkerDownError(Exception):
    """Interrupts the skipping of time."""


class CrashSubject(NamedTuple):
    """The arguments of ``crash_test`` that all runs share."""

    setup: Callable[..., Any]
    scenario: Callable[[ZmqAgentRuntime, AgentCluster], Awaitable[object]]
    check: Callable[[CrashOutcome], object] | None
    timeout_s: float
    settings: dict[str, Any]


class CrashRun(AgentCluster):
    """Plays a scenario with the faults of ``schedule``, such as ``("kill@after-effect-2",)``.

    Each fault counts its point from the start of the worker that it hits.
    """

    outcome: CrashOutcome
    snapshot: dict[str, Any]
    has_conversations: bool
    """Whether the run has left conversations. ``play`` sets this, ``outcome`` and ``snapshot``."""

    def __init__(self, subject: CrashSubject, schedule: tuple[str, ...]) -> None:
        super().__init__()
        self._subject = subject
        self.schedule = schedule
        self.pending = list(schedule)
        """The faults whose points have not been reached."""
        self.next_faults: list[str] = []
        """The faults that could have followed the last of ``schedule``."""
        self.job_warnings: list[str] = []
        self.has_outlived_cut = False
        """Whether killed code has caught the exception and gone on, so that the run says nothing about a real kill."""
        self._timeline = Timeline(self._skipped)
        self._passed: Counter[str] = Counter()
        self._ledger = EffectLedger()
        self._running_effects = 0
        self._lock = threading.RLock()  # effects come from any thread
        self._workers: list[Worker] = []
        self._worker_store: ObservedStore
        self._replaced: set[str] = set()
        """The node ids of the workers that a fault has hit."""
        self._target: Worker | None = None
        """The worker that a fault would hit; None while it is being replaced."""
        self._struck = asyncio.Event()
        self._is_set_up: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._is_over = False
        self._path = cast("Path", file_of(self.store))
        self._client_store = SqliteStore(self._path, durable=False)

    async def play(self) -> None:
        """Run the scenario and ``check``, and clean up. Raises AssertionError if either fails after a fault."""
        __tracebackhide__ = True
        async with AsyncExitStack() as stack:
            stack.enter_context(freezable_loop())
            for logger in (get_logger(), logging.getLogger("autogen_core")):
                logger.addFilter(self._is_worth_logging)
                stack.callback(logger.removeFilter, self._is_worth_logging)
            effects.listeners.append(self._on_effect)
            stack.callback(effects.listeners.clear)
            stack.push_async_callback(self._end)
            client = self._new_runtime(self._client_store)
            await client.start()
            tasks = [create_task(self._supervise()), create_task(self._play_scenario(client))]
            stack.push_async_callback(cancel_and_wait, *tasks)
            wait = partial(asyncio.wait, return_when=asyncio.FIRST_COMPLETED)
            if not self.schedule:  # the first call of ``setup`` may import a framework, which is no part of the run
                await wait([*tasks, self._is_set_up], timeout=FIRST_SETUP_TIMEOUT_S)
            await wait(tasks, timeout=self._subject.timeout_s)
            self._is_over = True
            self.job_warnings += dict.fromkeys(text for text, _ in self._job_warnings)
            self._judge(tasks)

    def failure(self, problem: str, advice: str = "") -> AssertionError:
        """Return the error that reports this run."""
        for text in self.job_warnings:
            self._timeline.add("warning", text)
        struck = self.schedule[: len(self.schedule) - len(self.pending)]
        advice = f"{advice}\n{_CUT_ADVICE}".strip() if has_cut(struck) else advice
        return AssertionError(report(problem, self._timeline, advice, struck))

    def _judge(self, tasks: list[asyncio.Task[None]]) -> None:
        __tracebackhide__ = True
        for problem, advice in self._ledger.violations(faults=len(self.schedule) - len(self.pending)):
            raise self.failure(problem, advice)
        ended = next((task for task in tasks if task.done()), None)
        if ended is None:
            frames = [*reversed(suspended_frames(tasks[1])), *self._workers[-1].frames()]
            self._timeline.add("STUCK", "at the timeout", source_lines((frame, frame.f_lineno) for frame in frames))
            raise self.failure(
                f"the run did not end within timeout_s={self._subject.timeout_s:g}",
                f"Skip durable waits with cluster.advance().\n{HELD_LOCKS}\nIts connections to a fake server stay open"
                " too, so that must accept several at once, as ThreadingHTTPServer does.",
            )
        if (error := ended.exception()) is None:
            return
        if not self.schedule:  # an ordinary failure of a test, best shown by its own traceback
            raise error
        self._timeline.add("RAISED", type(error).__name__, source_lines(traceback.walk_tb(error.__traceback__)))
        advice = "A call fails with its worker. Use submit(), or retry with the same message_id or turn_id."
        advice = advice if isinstance(error, PeerLost) else "" if isinstance(error, AssertionError) else HELD_LOCKS
        raise self.failure(f"after a crash, {type(error).__name__}: {error}", advice)

    async def _end(self) -> None:
        self._is_over = True
        async with self:
            for worker in reversed(self._workers):
                await worker.stop()
            self._job_warnings.clear()  # ``crash_test`` reports them once for all runs

    def _is_worth_logging(self, record: logging.LogRecord) -> bool:
        """Drop the runtime's warnings about injected faults, which would bury the report."""
        is_expected = bool(self.schedule) and record.levelno <= logging.WARNING
        return not (is_expected or self._is_over or _is_caller_dead())

    # -- the scenario --------------------------------------------------------------------------------------------------

    async def _play_scenario(self, client: ZmqAgentRuntime) -> None:
        __tracebackhide__ = True
        for agent_type in await (await self._live_worker()).started:
            await client.wait_for_agents(agent_type)
        self._is_set_up.set_result(None)
        result = await self._subject.scenario(client, self)
        await self._settle(client)
        self._is_over = True
        states, failures = await read_contents(self._client_store)
        histories = histories_in(states)
        self.outcome = CrashOutcome(result, self._ledger.effects.copy(), states | histories, failures)
        self.snapshot = snapshot(self.outcome)
        self.has_conversations = bool(histories)
        if self._subject.check is not None:
            verdict = self._subject.check(self.outcome)
            if (await verdict if inspect.isawaitable(verdict) else verdict) is False:
                raise AssertionError(f"check returned False for {self.outcome}")

    async def advance(self, duration: float | timedelta, *, timeout_s: float = 30.0) -> None:
        """Skip time, but not while the worker is down, so that a fault makes nothing late."""
        await self._skip(duration.total_seconds() if isinstance(duration, timedelta) else duration, timeout_s)
        # The scenario's next call would otherwise fail because of a fault in the work that it has waited for.
        while not self._is_worker_reachable():
            await self._skip(0, timeout_s)

    def _is_worker_reachable(self) -> bool:
        # A write is visible to others before the fault that follows it strikes.
        is_writing = self._worker_store.running_writes > 0
        # The client needs a moment to notice that a worker has died.
        is_routed_to_dead = any(peer.node_id in self._replaced for peer in self._runtimes[0].peers())
        return not (is_writing or is_routed_to_dead)

    async def _skip(self, remaining_s: float, timeout_s: float) -> None:
        until_us = self._skipped.total_us + remaining_s * 1e6
        while True:
            worker = await self._live_worker()
            with suppress(_WorkerDownError):
                await _race(super().advance(remaining_s, timeout_s=timeout_s), self._struck.wait())
            if worker is self._target:
                return
            remaining_s = max(until_us - self._skipped.total_us, 0) / 1e6

    def _services(self) -> list[DurableService]:
        services = super()._services()
        # A kill from a thread removes the worker's service before ``_struck`` is set. Its jobs would then seem to have
        # no host, and would not hold up the clock.
        if self._target is None:
            raise _WorkerDownError
        return services

    async def _settle(self, client: ZmqAgentRuntime) -> None:
        """Wait until all work has ended or waits. ``advance`` alone doesn't see calls and plain events."""
        quiet_looks = 0
        while quiet_looks < 2:  # a handler that ends just before the first look may have submitted a job
            await self._skip(0, self._subject.timeout_s)
            is_quiet = self._workers[-1].internals.is_idle() and internals_of(client).is_idle()
            quiet_looks = quiet_looks + 1 if is_quiet else 0

    async def _live_worker(self) -> Worker:
        while (worker := self._target) is None:  # noqa: ASYNC110 - other threads reset it
            await asyncio.sleep(POLL_S)
        return worker

    # -- workers -------------------------------------------------------------------------------------------------------

    def _new_runtime(self, store: SqliteStore) -> ZmqAgentRuntime:
        settings: dict[str, Any] = {
            "drain_timeout_s": 0,
            "discovery_timeout_s": self._subject.timeout_s / 2,  # a call outlasts a slow restart
            "seeds": [self._ports[0].endpoint] if self._runtimes else [],  # the client, and no dead worker
            **self._subject.settings,
        }
        runtime = self.runtime(state=store, **settings)
        # Each stands for a process, also if the settings give all of them one instance id.
        runtime._registry.given_name = f"crash-test-{len(self._runtimes)}"  # noqa: SLF001
        runtime._registry.is_crash_test = True  # noqa: SLF001
        return runtime

    async def _supervise(self) -> None:
        __tracebackhide__ = True
        while True:
            self._worker_store = ObservedStore(self._path, partial(self._on_write, len(self._workers)))
            worker = Worker(self._new_runtime(self._worker_store), self._subject.setup)
            self._workers.append(worker)
            endings: list[asyncio.Future[Any]] = [worker.started, worker.main]
            await asyncio.wait(endings, return_when=asyncio.FIRST_COMPLETED)
            if worker.main.done():
                worker.main.result()  # raises the error of ``setup``
            node_id = worker.internals.node_id()
            self._struck.clear()
            self._target = worker
            await self._struck.wait()
            if not worker.is_dead:
                await worker.stop()
            while self._running_effects:  # noqa: ASYNC110 - the next worker must see what another thread is applying
                await asyncio.sleep(POLL_S)
            self._replaced.add(node_id)
            self._timeline.add("started", "a new worker")

    # -- points --------------------------------------------------------------------------------------------------------

    async def _on_write(self, number: int, side: str, text: str) -> None:
        worker = self._workers[number]
        with self._lock:
            if text and not (worker.is_dead or self._is_over):
                if side == "after":
                    self._timeline.add("stored", text)
                point = f"{side}-step" if "step '" in text else f"{side}-write"
                self._pass_point(point, "after that write" if side == "after" else f"before storing {text}")
        await worker.halt_if_frozen()

    @contextmanager
    def _on_effect(self, effect: ReportedEffect) -> Iterator[None]:
        """Count an effect, and surround its ``apply`` with the points before and after it."""
        with suppress(Exception):  # the caller may change the details later, but not every object can be copied
            effect = effect._replace(details=deepcopy(effect.details))
        point = "apply" if effect.has_apply else "effect"
        with self._lock:
            self._refuse_if_dead()
            self._pass_cut(f"before-{point}", f"before the effect {effect}")
            if not self._is_over:
                self._timeline.add("effect", f"{effect} {self._ledger.record(effect)}")
            self._running_effects += 1
        try:
            # The fake's lines are the service's, so they outlive the worker. They may block, and so run unlocked.
            with setting(current_worker, None), setting(effect_caller, None):
                yield
        finally:
            with self._lock:
                self._running_effects -= 1
                self._pass_point("after-effect", "after that effect", kinds=("kill", "stop"))
                self._pass_cut(f"after-{point}", "after that effect, before the next line")

    def _refuse_if_dead(self) -> None:
        """Raise in a thread of a dead worker, or in a task that has not been suspended since the kill."""
        if is_cut_off.get() and not isinstance(sys.exc_info()[1], asyncio.CancelledError):
            # This is no clean-up, but a retry after a bare ``except``. If it raised again, that loop might never end.
            self.has_outlived_cut |= not self._is_over
            return
        caller = effect_caller.get()
        if caller is not None and caller.is_dead:
            is_cut_off.set(is_cut_off.get() or has_cut(self.schedule))
            raise asyncio.CancelledError("the worker is dead")

    def _pass_cut(self, point: str, text: str) -> None:
        """Pass a point at which the worker's own code can be cut off. A fake server's thread must not be."""
        if effect_caller.get() is self._target and self._pass_point(point, text, kinds=("cut",)):
            is_cut_off.set(True)
            raise asyncio.CancelledError("the worker is dead")

    def _pass_point(self, point: str, text: str, kinds: tuple[str, ...] = ("kill",)) -> bool:
        """Count a point at which the worker can die, inject the next fault if it is due here, and return whether so."""
        if (worker := self._target) is None or self._is_over:
            return False
        names = [f"{kind}@{point}" for kind in kinds]
        self._passed.update(names)
        faults = [f"{name}-{self._passed[name]}" for name in names]
        if not self.pending:
            self.next_faults += faults
        elif self.pending[0] in faults:
            is_kill = not self.pending.pop(0).startswith("stop")
            self._target = None
            self._passed.clear()
            if is_kill:
                worker.kill()
            sources = source_lines((frame, frame.f_lineno) for frame in worker.frames())
            self._timeline.add("KILLED" if is_kill else "STOPPED", text, sources)
            worker.main.get_loop().call_soon_threadsafe(self._struck.set)
        return self._target is None


def _is_caller_dead() -> bool:
    worker = current_worker.get()
    return worker is not None and worker.is_dead


async def _race(*works: Coroutine[Any, Any, object]) -> None:
    """Run coroutines until the first ends, and raise its exception, if any."""
    tasks = [create_task(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        await cancel_and_wait(*tasks)
