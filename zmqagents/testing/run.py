"""One run of a crash test: a new cluster with a client, and a worker that is replaced after each fault."""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
import traceback
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from contextlib import AsyncExitStack, suppress
from copy import deepcopy
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

from zmqagents._logging import get_logger
from zmqagents._tasks import cancel_and_wait, create_task
from zmqagents.errors import PeerLost
from zmqagents.runtime.durable.introspection import suspended_frames
from zmqagents.runtime.durable.time_skipping import POLL_S
from zmqagents.runtime.runtime import ZmqAgentRuntime, internals_of
from zmqagents.state import file_of
from zmqagents.state.sqlite import SqliteStore
from zmqagents.testing import effects
from zmqagents.testing.cluster import AgentCluster
from zmqagents.testing.outcomes import CrashOutcome, plain, snapshot
from zmqagents.testing.store import ObservedStore, read_messages, read_states
from zmqagents.testing.timeline import Timeline, report, source_lines
from zmqagents.testing.worker import Worker, current_worker, freezable_loop


class CrashSubject(NamedTuple):
    """The arguments of ``crash_test`` that all runs share."""

    setup: Callable[..., Any]
    scenario: Callable[[ZmqAgentRuntime, AgentCluster], Awaitable[object]]
    check: Callable[[CrashOutcome], object] | None
    timeout_s: float
    settings: dict[str, Any]


class CrashRun(AgentCluster):
    """Plays a scenario with the faults of ``schedule``, such as ``("kill@after-effect-2",)``.

    Each fault counts its place from the start of the worker that it hits.
    """

    outcome: CrashOutcome
    snapshot: dict[str, Any]
    has_conversations: bool
    """These three are set by ``play``."""

    def __init__(self, subject: CrashSubject, schedule: tuple[str, ...]) -> None:
        super().__init__()
        self._subject = subject
        self.schedule = schedule
        self.pending = list(schedule)
        """The faults whose places have not been reached."""
        self.next_faults: list[str] = []
        """The faults that could have followed the last of ``schedule``."""
        self.job_warnings: list[str] = []
        self._timeline = Timeline(self._skipped)
        self._passed: Counter[str] = Counter()
        self._effects: dict[str, list[tuple[Any, ...]]] = defaultdict(list)
        self._requests: dict[tuple[str, Hashable], object] = {}
        self._conflict = ""
        self._lock = threading.RLock()  # effects come from any thread
        self._workers: list[Worker] = []
        self._worker_store: ObservedStore
        self._replaced: set[str] = set()
        """The node ids of the workers that a fault has hit."""
        self._target: Worker | None = None
        """The worker that a fault would hit; None while it is being replaced."""
        self._struck = asyncio.Event()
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
            await asyncio.wait(tasks, timeout=self._subject.timeout_s, return_when=asyncio.FIRST_COMPLETED)
            self._is_over = True
            self.job_warnings += dict.fromkeys(text for text, _ in self._job_warnings)
            self._judge(tasks)

    def failure(self, problem: str, advice: str = "") -> AssertionError:
        """Return the error that reports this run."""
        for text in self.job_warnings:
            self._timeline.add("warning", text)
        struck = self.schedule[: len(self.schedule) - len(self.pending)]
        return AssertionError(report(problem, self._timeline, advice, struck))

    def _judge(self, tasks: list[asyncio.Task[None]]) -> None:
        __tracebackhide__ = True
        if self._conflict:
            raise self.failure(
                self._conflict,
                "A real service would refuse or drop the second request. Give each action its own key, and compute"
                " timestamps and random values in an earlier step.",
            )
        ended = next((task for task in tasks if task.done()), None)
        if ended is None:
            frames = [*reversed(suspended_frames(tasks[1])), *self._workers[-1].frames()]
            self._timeline.add("STUCK", "at the timeout", source_lines((one, one.f_lineno) for one in frames))
            raise self.failure(
                f"the run did not end within timeout_s={self._subject.timeout_s:g}",
                "Skip durable waits with cluster.advance(). Create locks and connection pools in setup, since a killed"
                " worker never releases those that it shares with the next. Nor does it close its connections, so a"
                " fake server must accept several at once, as ThreadingHTTPServer does.",
            )
        if (error := ended.exception()) is None:
            return
        if not self.schedule:  # an ordinary failure of a test, best shown by its own traceback
            raise error
        self._timeline.add("RAISED", type(error).__name__, source_lines(traceback.walk_tb(error.__traceback__)))
        advice = "A call fails with its worker. Use submit(), or retry with the same message_id or turn_id."
        raise self.failure(
            f"after a crash, {type(error).__name__}: {error}", advice if isinstance(error, PeerLost) else ""
        )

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
        result = await self._subject.scenario(client, self)
        await self._settle(client)
        self._is_over = True
        states, histories = await read_states(self._client_store)
        failed = [one for one in await read_messages(self._client_store) if one.status == "failed"]
        failures = sorted(f"{one.kind.value} of {one.agent}: {one.error}" for one in failed)
        self.outcome = CrashOutcome(result, self._effects.copy(), states | histories, failures)
        self.snapshot = snapshot(self.outcome)
        self.has_conversations = bool(histories)
        if self._subject.check is not None:
            verdict = self._subject.check(self.outcome)
            if (await verdict if inspect.isawaitable(verdict) else verdict) is False:
                raise AssertionError(f"check returned False for {self.outcome}")

    async def advance(self, duration: float | timedelta, *, timeout_s: float = 30.0) -> None:
        """As in ``AgentCluster``. No time is skipped while the worker is down, so a fault makes nothing late."""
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
            await _race(super().advance(remaining_s, timeout_s=timeout_s), self._struck.wait())
            if worker is self._target:
                return
            remaining_s = max(until_us - self._skipped.total_us, 0) / 1e6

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
        return self.runtime(state=store, **settings)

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
            self._replaced.add(node_id)
            self._timeline.add("started", "a new worker")

    # -- points --------------------------------------------------------------------------------------------------------

    async def _on_write(self, number: int, side: str, text: str) -> None:
        worker = self._workers[number]
        with self._lock:
            if text and not (worker.is_dead or self._is_over):
                if side == "after":
                    self._timeline.add("stored", text)
                place = f"{side}-step" if "step '" in text else f"{side}-write"
                self._pass_point(place, "after that write" if side == "after" else f"before storing {text}")
        await worker.halt_if_frozen()

    def _on_effect(self, name: str, details: tuple[object, ...], key: Hashable) -> None:
        with suppress(Exception):  # the caller may change the details later, but not every object can be copied
            details = deepcopy(details)
        with self._lock:
            if _is_caller_dead():  # a thread, or a task that has not been suspended since the kill
                raise asyncio.CancelledError("the worker is dead")
            if not self._is_over:
                remark = self._apply_effect(name, details, key)
                self._timeline.add("effect", f"{name}({', '.join(map(repr, details)):.200}) {remark}")
                self._pass_point("after-effect", "after that effect", kinds=("kill", "stop"))

    def _apply_effect(self, name: str, details: tuple[object, ...], key: Hashable) -> str:
        """Act as a service with idempotency keys does, and return a remark for the timeline."""
        request = plain(details)
        if key is None or (name, key) not in self._requests:
            self._requests[name, key] = request
            self._effects[name].append(details)
            return "without a key" if key is None else f"with key {key!r}"
        if self._requests[name, key] == request:
            return f"with key {key!r}: a repeat, which the service ignores"
        self._conflict = f"effect {name!r} got two different requests with the key {key!r}"
        return f"with key {key!r}: ANOTHER REQUEST HAD THIS KEY"

    def _pass_point(self, place: str, text: str, kinds: tuple[str, ...] = ("kill",)) -> None:
        """Count a place at which the worker can die, and inject the next fault if it is due here."""
        if (worker := self._target) is None:
            return
        self._passed[place] += 1
        faults = [f"{kind}@{place}-{self._passed[place]}" for kind in kinds]
        if not self.pending:
            self.next_faults += faults
        elif self.pending[0] in faults:
            is_kill = self.pending.pop(0).startswith("kill")
            self._target = None
            self._passed.clear()
            if is_kill:
                worker.kill()
            sources = source_lines((frame, frame.f_lineno) for frame in worker.frames())
            self._timeline.add("KILLED" if is_kill else "STOPPED", text, sources)
            worker.main.get_loop().call_soon_threadsafe(self._struck.set)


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
