"""Keeps the handler of a waiting job in memory for a while, so that a job which waits often is not replayed each time.

The job is suspended in the store as usual, so other processes see no difference, but its handler is not cancelled yet.
Such a *dormant* handler continues without a replay if the job's next attempt comes to this process, and nothing but a
wake-up has changed the job's record.

If other work needs the handler's agent, lock or concurrency slot, the handler is first *evicted*: cancelled and rolled
back, as in an ordinary suspension. A handler becomes dormant only if its agent has no uncommitted changes, so the
agent's state is the same with or without an eviction.

A handler stays dormant for ``STAY_S * journal entries * attempts started`` seconds, up to ``MAX_STAY_S``. So the more a
job's replays have cost, the longer its handler stays. A replay is still forced each time the job's age doubles, so that
a handler which polls inside ``async with lock`` can't hold that lock for ever. If the journal grows steadily, the
forced replays together read at most about twice its length.

*Rejected:* delaying the suspension itself. The record of a waiting job would then say ``running``. All code that
distinguishes waiting jobs from running jobs would need a third case.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import cast

from zmqagents._logging import Log
from zmqagents._text import without_uuids
from zmqagents.errors import StateError, StoreError
from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.durable.attempt.attempt import Attempt
from zmqagents.runtime.durable.attempt.record import AttemptServices
from zmqagents.runtime.durable.core.handler_life import (
    HandlerEvent,
)
from zmqagents.runtime.durable.core.message import DurableMessage
from zmqagents.runtime.durable.core.transitions import Interrupted, Rechecked
from zmqagents.runtime.durable.parts import lifetime_s
from zmqagents.runtime.durable.replay.steps import StepRunner
from zmqagents.runtime.durable.store.storage import Swap
from zmqagents.runtime.limits.pool import Ticket
from zmqagents.runtime.tasks import Tasks

logger = Log()

MIN_ENTRIES = 20  # a shorter journal is replayed for about the cost of starting an attempt
STAY_S = 0.01  # for each entry and start: about a hundred times the CPU time of replaying an entry
MAX_STAY_S = 300.0  # the handler holds on to whatever its ``with`` blocks have acquired
MAX_EVICTION_S = 1.0  # that others wait for its ``finally`` blocks, which may be waiting for them
MAX_BYTES = 128 << 20  # of all dormant handlers, by the two estimates below and the sizes of their payloads
HANDLER_BYTES = 64 << 10
ENTRY_BYTES = 2 << 10


class DormantJobs:
    """The registry of one process's dormant handlers. An evicted one stays until it has ended."""

    def __init__(self, services: AttemptServices, catalog: Catalog, tasks: Tasks) -> None:
        self.services = services
        self.catalog = catalog
        self.tasks = tasks
        self._by_key: dict[str, Dormancy] = {}
        self._sizes: dict[Dormancy, int] = {}
        self._free_bytes = MAX_BYTES
        self._is_closed = False
        self._logged_types: set[str] = set()

    def __len__(self) -> int:
        return len(self._sizes)

    def attempt_at(self, key: str) -> Attempt | None:
        """Return the attempt of the job ``key`` if its handler is dormant, or else None."""
        return self._by_key[key].attempt if key in self._by_key else None

    async def recheck(self, job: DurableMessage) -> Swap | None:
        """Call ``Dormancy.recheck``, or return None if the job has no dormant handler that can continue."""
        # Asking the dormant handler saves reading the journal and all child jobs from the store.
        dormancy = self._by_key.get(job.key)
        return await dormancy.recheck(job) if dormancy is not None and dormancy.can_continue(job) else None

    def continuation(self, attempt: Attempt, job: DurableMessage) -> Dormancy:
        """Return the job's ``Dormancy`` if it can resume, or else a new one for ``attempt``. Await its ``run`` next."""
        dormancy = self._by_key.get(job.key)
        if dormancy is not None and dormancy.can_continue(job) and not attempt.handler.is_interrupted():
            dormancy.claim(job)
            return dormancy
        if dormancy is not None:
            dormancy.evict()
        return Dormancy(self, attempt, job)

    def has_capacity(self, size_bytes: int) -> bool:
        """Return whether a dormant handler of ``size_bytes`` fits in the remaining memory budget."""
        # No handler is evicted to free capacity: the oldest one tends to belong to the job that is due next.
        return not self._is_closed and size_bytes <= self._free_bytes

    def add(self, dormancy: Dormancy, size_bytes: int) -> None:
        """Register a dormant handler, and deduct ``size_bytes`` from the free memory budget."""
        self._by_key[dormancy.attempt.key] = dormancy
        self._sizes[dormancy] = size_bytes
        self._free_bytes -= size_bytes
        agent_type = without_uuids(agent_type_of(dormancy.attempt.handler.agent))
        if agent_type not in self._logged_types:
            self._logged_types.add(agent_type)
            logger.info(
                "jobs-dormant",
                "Long jobs of %r stay in memory during short waits, so a `with` block around a wait stays entered."
                " If one holds a lock or a connection that others need, acquire that inside a step instead",
                agent_type,
            )

    def discard(self, dormancy: Dormancy) -> None:
        """Unregister a dormant handler, and give its bytes back to the memory budget."""
        self._free_bytes += self._sizes.pop(dormancy, 0)
        if self._by_key.get(dormancy.attempt.key) is dormancy:  # else a slow eviction has outlasted a later attempt
            del self._by_key[dormancy.attempt.key]

    def close(self) -> None:
        """Cancel all dormant handlers and refuse new ones, because the runtime is stopping."""
        self._is_closed = True
        for dormancy in list(self._sizes):
            dormancy.evict()


class Dormancy:
    """Runs an attempt in a task of its own, so that its handler can stay in memory while the job is suspended."""

    def __init__(self, jobs: DormantJobs, attempt: Attempt, job: DurableMessage) -> None:
        self._jobs = jobs
        self._services = jobs.services
        self.attempt = attempt
        self._handler = attempt.handler
        self._record = attempt.record
        self._handler.dormancy = self
        self._has_stopped = asyncio.Event()
        """An event that is set when the handler ends or becomes dormant."""
        self._is_stored = asyncio.Event()
        """An event that is set when the write of a suspension or resumption has succeeded or failed.

        ``end`` waits for it, so that the journal and the agent's lock are not released during the write.
        """
        self._is_out_of_the_way = asyncio.Event()
        now_ms = attempt.record.storage.clock.now_ms()
        self._replay_due_ms = now_ms + max(now_ms - job.created_us // 1_000, MAX_STAY_S * 1_000)
        self._is_evicted = False
        self._timer: asyncio.TimerHandle | None = None
        """The timer that evicts a dormant handler, and later the one that frees its agent if it is slow to end."""
        self._steps: StepRunner
        """The step runner, set by ``is_possible``, for the writes that outlast ``handler.steps``."""
        self._task = jobs.tasks.spawn(self._run_attempt(job), jobs.tasks.context)

    @property
    def _ticket(self) -> Ticket | None:
        return cast("Ticket | None", self._handler.running.ticket)

    async def _run_attempt(self, job: DurableMessage) -> DurableMessage | None:
        try:
            return await self.attempt.run(job)
        except StoreError:
            if not self._handler.is_dormant:  # else nobody awaits this task, and the store has the job
                raise
            return None
        finally:
            self._release_agent()
            self._jobs.discard(self)
            self._has_stopped.set()

    async def run(self) -> DurableMessage | None:
        """Run or resume the handler until it ends or suspends, and return the job's latest record, if any."""
        try:
            if self._handler.is_dormant and not (start := await self._resume()).applied:
                await self._has_stopped.wait()  # for its eviction, which nobody else waits for
                return start.latest
            await self._has_stopped.wait()
            return await self._store_suspension() if self._handler.is_dormant else self._task.result()
        finally:
            self._is_stored.set()

    # -- becoming dormant --------------------------------------------------------------------------------------

    def is_possible(self) -> bool:
        """Return whether keeping the handler in memory is safe, saves a costly replay, and delays no other work."""
        handler = self._handler
        self._steps = cast("StepRunner", handler.steps)
        job = self._steps.journal.job
        is_worthwhile = job.entries >= MIN_ENTRIES and not self._sleeps_too_long()
        # A periodic replay makes the handler leave its ``with`` blocks, whose locks others may be waiting for.
        if not is_worthwhile or self._steps.journal.now_ms() >= self._replay_due_ms:
            return False
        # A poison candidate must pass the quarantine, and a closing job reopen its mailbox. Only a new attempt does so.
        must_end = handler.replays_always or handler.is_turn or job.crashes or job.is_closing
        if must_end:
            return False
        return self._jobs.has_capacity(self._size_bytes()) and self._is_alone() and self._has_no_changes()

    def _is_alone(self) -> bool:
        """Return whether no other message uses or awaits the job's agent, or waits for a slot."""
        agent, runs = self._handler.agent, self._handler.running.runs
        if (ticket := self._ticket) is not None and not ticket.pool.allows_dormancy(ticket):
            return False
        if agent in self._jobs.catalog.dormant or self._jobs.catalog.is_activating(agent):
            return False
        return runs is not None and len(runs.running(agent)) == 1

    def _has_no_changes(self) -> bool:
        """Return whether the agent has no uncommitted state changes."""
        state = self._handler.state
        is_unchanged = state is None or state.is_unchanged()
        return is_unchanged and not self._steps.changes.uncommitted and self._handler.can_roll_back_alone()

    def _stay_s(self) -> float:
        job = self._steps.journal.job
        return min(STAY_S * job.entries * job.starts, MAX_STAY_S)

    def _sleeps_too_long(self) -> bool:
        until_ms = self._steps.journal.now_ms() + self._stay_s() * 1_000
        return all(wait.kind == "sleep" and wait.deadline_ms > until_ms for wait in self._steps.control.suspended_on)

    def _size_bytes(self) -> int:
        journal, parts = self._steps.journal, self._handler.parts
        signal_bytes = 0 if journal.mailbox is None else journal.mailbox.size_bytes
        payloads = journal.job.size_bytes + journal.entries.size_bytes + signal_bytes
        return HANDLER_BYTES + ENTRY_BYTES * journal.job.entries + payloads + (0 if parts is None else parts.size_bytes)

    def begin(self) -> None:
        """Make the handler dormant, start its eviction timer, and let ``run`` store the suspension."""
        handler = self._handler
        handler.advance(HandlerEvent.SLEEP)
        handler.stop_timeout()
        handler.leave_quarantine()
        handler.running.pause()
        self._jobs.add(self, self._size_bytes())
        self._jobs.catalog.usage.mark(handler.agent)
        self._jobs.catalog.dormant[handler.agent] = self.evict
        self._is_out_of_the_way.clear()
        if (ticket := self._ticket) is not None:
            ticket.pool.begin_dormancy(ticket, self.evict)
        self._timer = asyncio.get_running_loop().call_later(self._stay_s(), self.evict)
        self._is_stored.clear()
        self._has_stopped.set()

    async def _store_suspension(self) -> DurableMessage | None:
        journal, control = self._steps.journal, self._steps.control
        latest: DurableMessage | None = None
        try:
            if self._handler.effects is not None:
                self._handler.effects.store()
            await journal.settle()
            self._record.message = journal.job
            latest = await journal.suspend(control.suspended_on, self._has_finished_job)
        except StoreError as error:
            if not error.is_permanent:
                raise
            latest = await self._record.give_up(error)
        finally:
            self._services.parts.close(self.attempt.key, lifetime_s(latest, journal.now_ms()))
            # The write failed, or the job was cancelled or taken over meanwhile.
            if latest is None or not self.can_continue(latest):
                self.evict()
        return latest

    async def _has_finished_job(self) -> bool:
        steps = self._steps
        if not self._handler.is_interrupted() and await steps.control.waits.has_finished_job():
            return True
        # An eviction closes the waits, and with them their notices.
        return self._handler.is_interrupted() and await steps.journal.has_finished_job(steps.control.suspended_on)

    # -- continuing --------------------------------------------------------------------------------------------

    def can_continue(self, job: DurableMessage) -> bool:
        """Return whether the handler can resume: it isn't evicted, and ``job`` was at most woken or rescheduled."""
        is_dormant = self._handler.is_dormant and not self._handler.is_interrupted()
        return is_dormant and job.is_idle and job.was_at_most_woken_since(self._steps.journal.job)

    async def recheck(self, job: DurableMessage) -> Swap | None:
        """Postpone the job without waking its handler, if none of the jobs that it awaits has finished.

        Returns None if it awaits no jobs, a wait is over, or the handler can't resume. Raises StoreError.
        """
        journal, waits = self._steps.journal, self._steps.control.waits
        is_for_jobs = any(wait.kind == "job" for wait in waits.open) and job.waits[0].deadline_ms > journal.now_ms()
        # Check ``can_continue`` last, since the handler may be evicted during the read.
        if not is_for_jobs or await waits.has_finished_job() or not self.can_continue(job):
            return None
        return await self._record.storage.apply(job, Rechecked(is_parent=waits.are_all_for_children))

    def claim(self, job: DurableMessage) -> None:
        """Reserve the dormant handler for the job's next attempt, so that other messages can't evict it."""
        self._record.message = self._steps.journal.job = job
        self._jobs.discard(self)
        self._release_agent()
        if (ticket := self._ticket) is not None:
            ticket.pool.end_dormancy(ticket)
        self._has_stopped.clear()
        self._is_stored.clear()

    async def _resume(self) -> Swap:
        """Store the next attempt's start and wake the handler, or evict it if the attempt can't start."""
        handler, record = self._handler, self._record
        try:
            if not await self._has_latest_state():
                return Swap(applied=False, latest=record.message)
            is_applied, latest = await record.write_start(
                record.message, 0, is_exclusive=handler.running.is_exclusive, is_interrupted=handler.is_interrupted
            )
            if not is_applied or latest is None:
                return Swap(applied=False, latest=latest)
            # The handler was evicted during the write. Undo the start, or the job would stay running with no handler.
            if handler.is_interrupted():
                return Swap(applied=False, latest=(await record.storage.apply(latest, Interrupted())).latest)
            record.message = self._steps.journal.job = latest
            handler.prepare()
            handler.running.resume()
            self._jobs.catalog.usage.mark(handler.agent)
            self._steps.control.resume()
            return Swap(applied=True, latest=latest)
        finally:
            self._is_stored.set()
            handler.evict_if_dormant()

    async def _has_latest_state(self) -> bool:
        """Return whether the agent's state is still current, since another process may have activated the agent."""
        if (activation := self._handler.activation) is None:
            return True
        try:
            await self._services.states.check(activation)
        except StateError:  # a new attempt deals with the outage
            return False
        return not activation.ended

    # -- eviction ----------------------------------------------------------------------------------------------

    def evict(self) -> asyncio.Event:
        """Cancel the dormant handler, and return an event that is set once others may use its agent."""
        if self._timer is not None and not self._is_evicted:
            self._is_evicted = True
            self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_later(MAX_EVICTION_S, self._release_agent)
        self._handler.evict_if_dormant()
        return self._is_out_of_the_way

    def _release_agent(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            del self._jobs.catalog.dormant[self._handler.agent]
        self._is_out_of_the_way.set()

    async def end(self) -> DurableMessage | None:
        """Store any warnings from an evicted handler's ``finally`` blocks, and return the job's last known record."""
        await self._is_stored.wait()
        journal = self._steps.journal
        if journal.warnings != journal.job.warnings and journal.job.is_idle:  # of its ``finally`` blocks
            with suppress(StoreError):
                await journal.write(journal.job)
        return journal.job
