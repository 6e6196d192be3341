"""One attempt at a job or reminder, in the process that has its agent: take a turn, record the start, run, commit."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import ContextVar
from enum import Enum, auto
from functools import lru_cache, partial
from typing import TypeAlias

import msgspec
from autogen_core import MessageContext
from msgspec import Struct, field
from msgspec.structs import replace

from zmqagents._platform import environment
from zmqagents.errors import RemoteCallError, StateError, StateVersionError, StoreError
from zmqagents.protocol.causality.ancestry import DETACHED
from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.activations.state_manager import Activation, StateManager
from zmqagents.runtime.cluster.presence import has_withdrawn
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.context import RunningHandler, running_handler, user_in
from zmqagents.runtime.dispatch.delivery import Delivery, LazyToken, Outcome, Status
from zmqagents.runtime.dispatch.dispatcher import Dispatcher
from zmqagents.runtime.dispatch.failures import Cause, cause_of
from zmqagents.runtime.dispatch.inbox import is_stored
from zmqagents.runtime.dispatch.ordering import Quarantine
from zmqagents.runtime.durable.execution.control import Phase
from zmqagents.runtime.durable.execution.journal import STORE_RETRY_S, Journal
from zmqagents.runtime.durable.execution.parts import PartBuffer, PartBuffers, lifetime_s
from zmqagents.runtime.durable.execution.steps import StepRunner
from zmqagents.runtime.durable.hosts.absent_types import Announcements, outage_in, unavailable_in
from zmqagents.runtime.durable.store.approvals import JobRun
from zmqagents.runtime.durable.store.journal_records import Entry, label_of, rechecked
from zmqagents.runtime.durable.store.message import (
    CANCELLED_LATE,
    CLEANUP_FAILED,
    Body,
    DurableMessage,
    Kind,
    decode_body,
    encode,
)
from zmqagents.runtime.durable.store.occurrences import dead_letter_of, end_detached, give_up
from zmqagents.runtime.durable.store.storage import Codec, MessageStore, Swap, replacement
from zmqagents.runtime.events.dead_letters import DeadLetters
from zmqagents.runtime.identities import agent_id
from zmqagents.runtime.limits.pool import RedirectedError
from zmqagents.runtime.limits.turns import job_marker
from zmqagents.runtime.operations.requests import UNREACHABLE
from zmqagents.runtime.serialization.exceptions import THE_STORE, ancestry_of
from zmqagents.runtime.tasks import Tasks
from zmqagents.runtime.telemetry.tracing import SUSPENDED, Telemetry

logger = logging.getLogger("zmqagents")

Dispatch: TypeAlias = Callable[[RunningHandler, Delivery], Awaitable[Outcome]]
"""``Dispatcher.dispatch``, or what stands in for it where the agent's host can't make attempts."""

current_attempt: ContextVar[Attempt | None] = ContextVar("zmqagents_attempt", default=None)
CLEANUP_S = 300.0  # for one attempt at the clean-up of a cancelled job
_ROLLED_BACK = "a job has ended early, and its changes were rolled back"
_NOTHING = nullcontext()


class Interruption(Enum):
    """Why an attempt is ended from outside."""

    CANCEL = auto()
    STOP = auto()
    HAND_OVER = auto()
    SUSPEND = auto()
    TIMEOUT = auto()


class AttemptServices(Struct, frozen=True):
    """What the attempts of one process share."""

    view: ClusterView
    dispatcher: Dispatcher
    states: StateManager
    codec: Codec
    parts: PartBuffers
    quarantine: Quarantine
    dead_letters: DeadLetters
    runtime_tasks: Tasks
    announcements: Announcements
    telemetry: Telemetry
    notify_home: Callable[[DurableMessage], None]
    """Makes the message's home read its record again."""
    warned: set[tuple[str, str, str]] = field(default_factory=set)
    """The agent types and message types of the handlers that were warned of, with the subject."""


class _StoredDelivery(Delivery, eq=False, kw_only=True):
    attempt: Attempt
    queued: DurableMessage

    def gate(self) -> Awaitable[None]:
        return self.attempt.start(self.queued)

    def position(self) -> int | None:
        return None if self.attempt.steps is None else self.attempt.steps.control.position()


class _NotStartedError(Exception):
    """The start was not recorded: the record has changed, or the store has failed."""

    def __init__(self, latest: DurableMessage | None, failure: StoreError | None = None) -> None:
        self.latest, self.failure = latest, failure


class Attempt:
    """It can be interrupted while it waits or runs its handler, but not while it writes to the store."""

    def __init__(
        self, services: AttemptServices, storage: MessageStore, message: DurableMessage, dispatch: Dispatch | None
    ) -> None:
        self._services = services
        self._storage = storage
        self._now_ms = storage.clock.now_ms
        self._message = message
        """As the store holds it."""
        self._dispatch = dispatch or services.dispatcher.dispatch
        self._handler = RunningHandler(services.view.node.agents.chains, message.agent, None, cause=DETACHED)
        self._token = LazyToken()
        self._interruption: Interruption | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._parts: PartBuffer | None = None
        self._tokens: list[str] = []
        self._delivery: Delivery | None = None
        self._has_handler_ended = self._has_raised = self._is_exclusive = False
        self._blocked = message.blocked
        """Its earlier wait for a host, which the start of this attempt erases from the record."""
        self._given_up: DurableMessage | None = None
        """The occurrence as a dead letter, if it has failed for good and its reminder repeats."""
        self.steps: StepRunner | None = None
        """Created when a job first needs it."""
        self._standing_back_ms: int | None = None
        self._missed_entry: Entry | None = None
        """A step or a wait that the handler of a cancelled job has not replayed."""
        self.cleans_up = True
        """If False, a cancellation ends the handler at once, also while it replays its journal."""
        self.shows_message = True
        """Whether approvers see the job's message, if a wait shows them nothing else."""
        self.interruptible = False
        self.key, self.agent = message.key, message.agent
        self.has_started = False
        self.is_returned = False
        """Whether the executor has given it back to its home before it started."""
        self.leave_quarantine: Callable[[], object] = bool

    @property
    def stored(self) -> DurableMessage:
        """The record, as this attempt last saw it."""
        return self._message if self.steps is None else self.steps.journal.job

    @property
    def run_of_job(self) -> JobRun:
        """What a decision is bound to."""
        return JobRun.of(self._message)

    def is_interrupted(self) -> bool:
        """Whether it has been asked to end."""
        return self._interruption is not None

    @property
    def is_withdrawn(self) -> bool:
        """Whether this process has lost the store, so that another host queues the message again."""
        return has_withdrawn(self._services.view.node.record, self._message.agent)

    def interrupt(self, reason: Interruption) -> None:
        """Cancel the handler's task and token, or prevent it from running."""
        if self._interruption is reason:  # the handler may be in its ``finally`` blocks
            return
        if reason is Interruption.CANCEL and self._message.cleanup is not None:  # a late notice of the same
            return
        may_clean_up = self.cleans_up and self.interruptible and not self._interruption
        if reason is Interruption.CANCEL and self.steps is not None and may_clean_up:
            self._begin_cleanup(self.steps, is_replay=False)
            return
        self._interruption = self._interruption or reason
        if self.interruptible:
            self.cancel_handler()
        elif self.steps is not None:
            self.steps.control.abort_drain()

    def _begin_cleanup(self, steps: StepRunner, *, is_replay: bool) -> None:
        if steps.control.phase is Phase.RUNNING:
            steps.control.cancel(is_replay=is_replay)
            self._time_out_in(CLEANUP_S)

    def _time_out_in(self, timeout_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(timeout_s, self.interrupt, Interruption.TIMEOUT)

    # -- for its steps -----------------------------------------------------------------------------------------

    def cancel_handler(self) -> None:
        """See ``Suspendable``."""
        if self.interruptible and self._handler.task is not None:
            self._handler.task.cancel(SUSPENDED if self._interruption is Interruption.SUSPEND else None)
            self._token.cancel()

    def suspend(self) -> bool:
        """See ``Suspendable``."""
        if can_suspend := self._can_roll_back_alone():
            self.interrupt(Interruption.SUSPEND)
        return can_suspend

    def stand_back(self, delay_ms: int) -> None:
        """See ``stand_back``."""
        self._standing_back_ms = delay_ms
        self._create_steps()
        self.interrupt(Interruption.SUSPEND)

    def should_hand_over(self) -> bool:
        """See ``Suspendable``."""
        view = self._services.view
        if view.is_active:
            return False
        return view.can_take_over(self.agent, self._message.type_name) and self._can_roll_back_alone()

    def hand_over(self) -> None:
        """See ``Suspendable``."""
        self.interrupt(Interruption.HAND_OVER)

    def _can_roll_back_alone(self) -> bool:
        """Whether the job's changes can be undone without those that other callers know to have happened."""
        activation = None if self._delivery is None else self._delivery.activation
        others = None if activation is None else activation.other_changes
        if others is not None and others.is_mixed and not others.has_warned:
            others.has_warned = True
            logger.warning(
                "%s is not suspended or handed over, and holds its agent's turn while it waits: it has changed the same"
                " state as a handler that ran meanwhile. Change the state after the job's last wait",
                self._message.label,
            )
        return others is None or not (others.is_mixed or others.running)

    def abandon(self) -> None:
        """See ``Suspendable``."""
        if self._interruption is None:
            self.interrupt(Interruption.STOP)

    async def abandon_if_superseded(self) -> None:
        """Abandon a job whose record shows that another process has ended this attempt. Raises StoreError."""
        if self._message.kind is Kind.JOB:
            latest = await self._storage.get(self.key)
            is_ours = latest is not None and (latest.state, latest.starts) == ("running", self.stored.starts)
            if self.interruptible and not is_ours:  # else its own commit may have changed the record
                self.abandon()

    def report_idle(self) -> None:
        """See ``Suspendable``."""
        self._services.notify_home(self._message)

    def span(self, step: str) -> AbstractContextManager[object]:
        """See ``Suspendable``."""
        return self._services.telemetry.step(step)

    def runs_this_code(self) -> bool:
        """Whether the caller is a job's handler, or one of its tasks. Those of a failed attempt stay its own."""
        is_over = self._has_handler_ended and self._interruption is None and not self._has_raised
        return self._message.kind is Kind.JOB and running_handler() is self._handler and not is_over

    def runs_this_reminder(self) -> bool:
        """Whether the caller is a reminder's handler, or one of its tasks."""
        return self._message.kind is Kind.REMINDER and running_handler() is self._handler

    def all_hosts_run_steps(self) -> bool:
        """Whether no host of the agent's type is of release 0.2.0 or earlier."""
        view = self._services.view
        return not any(map(view.lacks_steps, view.hosts(agent_type_of(self.agent))))

    def all_hosts_replay(self) -> bool:
        """Whether none is of release 0.3.0 or earlier."""
        view = self._services.view
        return not any(map(view.lacks_replay, view.hosts(agent_type_of(self.agent))))

    def warn_if_repeated(self, what: str) -> None:
        """The handler does this outside a step. Log that, once per handler, if an earlier attempt has done it too."""
        steps = self.steps
        if steps is not None and steps.is_replay and self.runs_this_code() and steps.is_repeating:
            self.warn_once(what, f"makes {what} outside a step, so each replay repeats it: put it into a step")

    def warn_once(self, subject: str, text: str) -> None:
        """See ``Suspendable``."""
        agent_type, type_name = agent_type_of(self.agent), self._message.type_name
        if (agent_type, type_name, subject) not in self._services.warned:
            self._services.warned.add((agent_type, type_name, subject))
            logger.warning("the handler of %r for %.100r %s", agent_type, type_name, text)

    def _warn_if_diverged(self, steps: StepRunner) -> None:
        """The handler has returned. A conversation's turn, which has no clean-up, skips steps by design."""
        job = self._message
        was_retried = job.error is not None or job.planned_ms > 0
        if self.cleans_up and not was_retried and (skipped := steps.control.order.undelivered_steps()):
            self.warn_once(
                "branch",
                f"has finished job {job.id!r} without step {skipped[0].name!r}, which an earlier attempt had run."
                " Unless a deploy has removed it, code outside steps has decided differently: read the agent's state,"
                " the time and whatever else can vary in a step",
            )

    def will_continue(self) -> bool:
        """Whether the caller is being cancelled only so that a later attempt continues its job."""
        is_pausing = self._interruption in (Interruption.SUSPEND, Interruption.HAND_OVER, Interruption.STOP)
        return is_pausing and self.runs_this_code()

    def step_runner(self) -> StepRunner | None:
        """That of this attempt, if the caller belongs to it."""
        return self._create_steps() if self.runs_this_code() else None

    def _create_steps(self, journal: Journal | None = None) -> StepRunner | None:
        """Without a ``journal`` that was loaded, the job has no entries."""
        if self.steps is None and self._parts is not None:
            services = self._services
            self.steps = StepRunner(self, journal or self._journal(), services.codec, self._parts, self._handler.task)
            self._handler.parts = self.steps
            if self._has_handler_ended:
                self.steps.control.close()
        return self.steps

    def _journal(self) -> Journal:
        return Journal(
            self._storage,
            self._message,
            is_abandoned=lambda: self.is_withdrawn,
            tokens=self._tokens,
            commit_events=partial(self._services.states.commit_attached, self.agent),
        )

    # -- running -----------------------------------------------------------------------------------------------

    async def run(self, message: DurableMessage) -> DurableMessage | None:
        """Attempt ``message``, which has its body, and return what the store holds then. Raises StoreError."""
        self._message = message
        self._handler.task = self._services.runtime_tasks.current()
        current_attempt.set(self)
        self._services.parts.expect(self.key)
        if message.state == "running":  # in a process that is gone
            message = message.crashed(self._now_ms(), self._services.view.own)
        latest: DurableMessage | None = message
        try:
            latest = await self._run(message)
            return latest
        finally:
            self.leave_quarantine()
            self._handler.end()
            self._break_cycles()
            has_parts = self._parts is not None and self._parts.size_bytes > 0
            self._services.parts.close(self.key, lifetime_s(latest, self._now_ms()) if has_parts else 0)
            current_attempt.set(None)

    def _break_cycles(self) -> None:
        """Or a burst of suspensions would hold its memory until a full collection."""
        if self._delivery is not None and self._delivery.activation is not None and self._is_exclusive:
            self._delivery.activation.other_changes = None
        self._delivery = None
        if self.steps is not None:
            self.steps.control.close()
            self.steps.journal.abort()
            self.steps = self._handler.parts = None
        if self._interruption is Interruption.SUSPEND and self._handler.error is not None:
            self._handler.error.__traceback__ = None

    async def _run(self, queued: DurableMessage) -> DurableMessage | None:
        if not queued.is_pending:  # that crash was its last
            return await self._write(queued)
        if queued.waits and (later := await rechecked(self._storage.store, queued, self._now_ms())) is not None:
            return await self._write(later)
        try:
            body = decode_body(queued.body or b"")
        except msgspec.DecodeError as error:
            return await self._write(self._unreadable(queued, error))
        if self._services.announcements.is_unhandled(queued.agent, queued.type_name) and await self._must_block(queued):
            return await self._write(self._block(queued, None))
        if self.is_interrupted():
            return self._message
        delivery = self._delivery = self._delivery_of(queued, body)
        self.interruptible = True
        outcome = await self._dispatch(self._handler, delivery)
        self.interruptible = False
        self._has_raised = outcome.error is not None
        self._is_exclusive = self._handler.is_exclusive
        if not self.has_started:
            return await self._not_started(queued, body, outcome)
        if outcome.error is None and queued.kind is Kind.JOB and self.is_interrupted():
            # The handler has suppressed the cancellation, so its work may be partial.
            outcome = Outcome(Status.INTERRUPTED, None, asyncio.CancelledError())
        activation = delivery.activation
        # Until the outcome is known, no snapshot may include the changes of the handler.
        is_extended = self._is_exclusive and activation is not None
        with self._services.states.turn_extended(activation) if is_extended else _NOTHING:
            await self._end_handler()
            if self.steps is not None and self._interruption in (Interruption.SUSPEND, Interruption.HAND_OVER):
                return await self._pause(self.steps, activation)
            after, succeeded = await self._next_state(body, outcome)
        return await self._commit(after, activation if succeeded else self._roll_back(activation))

    async def _end_handler(self) -> None:
        """The handler has returned or raised. Afterwards its other tasks can't change the job's record any more."""
        steps = self.steps
        is_cancelled = steps is not None and steps.control.phase is not Phase.RUNNING
        if steps is not None and (self._has_raised or is_cancelled) and not self.is_interrupted():
            await steps.control.drain()
        elif steps is not None and not self.is_interrupted():
            self._warn_if_diverged(steps)
        self._has_handler_ended = True
        if self._timer is not None:
            self._timer.cancel()
        if self._tokens and self._has_raised:  # a retry will publish these events again
            steps = self._create_steps()
        if steps is not None:
            self._missed_entry = steps.control.missed_entry() if is_cancelled and self.cleans_up else None
            steps.control.close()
            await steps.journal.settle()
            self._message = replace(steps.journal.job, cleanup="running") if is_cancelled else steps.journal.job

    async def _must_block(self, queued: DurableMessage) -> bool:
        """Whether to wait for a host with a handler for it. A reminder in a row of release 0.1.0 can't."""
        if self._storage.is_legacy:
            return False
        return self._blocked is not None or await self._services.announcements.is_expected(self.agent, queued.type_name)

    def _block(self, message: DurableMessage, error: StateVersionError | None) -> DurableMessage:
        announcements, now_ms = self._services.announcements, self._now_ms()
        until_ms = now_ms + announcements.retention_ms if self._blocked is None else self._blocked.until_ms
        return announcements.block(message, error, now_ms, until_ms)

    async def _pause(self, steps: StepRunner, activation: Activation | None) -> DurableMessage | None:
        """Suspend the job, or hand it over.

        This is apart from the agent's commit, because a signal can fail the write, which would end the activation.
        """
        states = self._services.states
        if activation is not None and self._is_exclusive:
            await steps.journal.retrying(lambda: states.discard_turn(activation, _ROLLED_BACK))
        elif activation is not None:
            states.touch(activation)
        if self._interruption is Interruption.HAND_OVER:
            return await self._write(self._message.released(self._now_ms()))
        if self._standing_back_ms is not None:
            now_ms = self._now_ms()
            return await self._write(self._message.stood_back(now_ms + self._standing_back_ms, now_ms))
        return await steps.journal.suspend(steps.control.suspended_on)

    def _delivery_of(self, queued: DurableMessage, body: Body) -> Delivery:
        """A reminder's handler may replace its own record, so its commit can't depend on that: it is deduplicated."""
        is_job, sender = queued.kind is Kind.JOB, None if body.sender is None else agent_id(body.sender)
        self._handler.lineage = (job_marker(queued.agent, queued.id),)
        self._handler.token = f"{queued.created_us} {queued.id}" if is_job else None
        self._handler.published_tokens = self._tokens if is_job else None
        return _StoredDelivery(
            MessageContext(sender, None, True, self._token, queued.message_id),
            payload=body.message,
            carrier=body.trace,
            is_incoming=body.submitter != self._services.view.own,
            deduplication_id=None if is_job else queued.attempt_id,
            refusable=False,
            resumed=queued.was_interrupted,
            defers_commit=is_job,
            user=user_in(body.trace),
            attempt=self,
            queued=queued,
        )

    async def start(self, queued: DurableMessage) -> None:
        """The message has its turn: pass the quarantine, and record the attempt before the handler runs."""
        group_size = 0
        if queued.crashes:
            admission = await self._services.quarantine.enter(queued.crashes, max_group=queued.max_group)
            self.leave_quarantine, group_size = admission
        if group_size != queued.group_size:
            queued = replace(queued, group_size=group_size)
        self.interruptible = False
        try:
            applied, latest = await self._record_start(queued)
        except StoreError as error:
            raise _NotStartedError(None, error) from error
        if not applied or latest is None:
            raise _NotStartedError(latest)
        self._message = latest
        self.has_started = True
        if self._interruption is not None:
            raise asyncio.CancelledError
        self.interruptible = True
        if latest.attempt_timeout_ms:
            self._time_out_in(latest.attempt_timeout_ms / 1_000)
        if latest.kind is Kind.JOB:
            self._handler.parts = self._parts = self._services.parts.open(self.key, latest.starts)
        if latest.entries or latest.cleanup is not None:
            # Read now, since waiting for it later would change the order in which the handler's tasks run.
            journal = self._journal()
            await journal.load()
            steps = self._create_steps(journal)
            if steps is not None and latest.cleanup is not None:
                self._begin_cleanup(steps, is_replay=True)

    async def _record_start(self, queued: DurableMessage) -> Swap:
        """An attempt that has its agent's turn waits out an outage of the store, so that the next can't overtake it."""
        has_failed = False
        while True:
            try:
                own = self._services.view.node.record
                started = queued.started(own.node_id, own.instance_id, self._now_ms())
                applied, latest = await self._storage.swap(self._message, started)
                # The write that seemed to fail may have been applied, and then refuses its repetition.
                is_running_here = latest is not None and latest.state == "running" and latest.runner == own.node_id
                return Swap(applied or (has_failed and is_running_here), latest)
            except StoreError:
                if not self._handler.is_exclusive:
                    raise
                has_failed = True
                await asyncio.sleep(STORE_RETRY_S)
                if self._interruption is not None:
                    raise

    async def _not_started(self, queued: DurableMessage, body: Body, outcome: Outcome) -> DurableMessage | None:
        error = outcome.error
        if isinstance(error, _NotStartedError):
            if error.failure is not None:
                raise error.failure
            return error.latest
        if error is not None and outcome.status is Status.UNREADABLE:
            return await self._write(self._unreadable(queued, error))
        if error is None or self._interruption or isinstance(error, RedirectedError) or self._is_due_to_stop(error):
            return self._message
        return await self._write(self._failed(queued, body, Cause.REFUSED, error))

    def _unreadable(self, queued: DurableMessage, error: BaseException) -> DurableMessage:
        return queued.failed(Cause.UNREADABLE, f"its payload can't be read: {error}", self._now_ms())

    async def _next_state(self, body: Body, outcome: Outcome) -> tuple[DurableMessage | None, bool]:
        """What the message becomes after its handler, and whether that succeeded."""
        message, now_ms = self._message, self._now_ms()
        status, error = outcome.status, outcome.error
        has_ended_cleanup = error is None or (isinstance(error, asyncio.CancelledError) and not self._is_cut_short())
        if error is None and self.steps is not None and self.steps.control.phase is Phase.CANCELLING:
            logger.warning("%s: %s", message.label, CANCELLED_LATE)
            return replace(message.cancelled(now_ms), error=CANCELLED_LATE), False
        if message.cleanup is not None and has_ended_cleanup:
            return self._cleaned_up(message.cancelled(now_ms)), False
        if error is None and message.kind is not Kind.JOB:
            return message.succeeded(now_ms), True
        if error is None:
            try:
                result = self._services.codec.encode(outcome.response)
            except Exception as unserializable:  # noqa: BLE001 - a custom serializer may raise anything
                status = Status.RAISED
                error = self._handler.error = unserializable
            else:
                return await self._succeeded(replace(body, result=result, exception=None))
        if self._interruption is Interruption.CANCEL:  # before its steps were loaded, or after its handler had ended
            return message.cancel_requested(now_ms), False
        if self._interruption is Interruption.TIMEOUT:
            return self._timed_out(body, error), False
        if self._is_due_to_stop(error) or isinstance(error, RedirectedError):
            if self._interruption is None:
                self._release_failures(error, is_outage=True)
            return message.released(now_ms), False
        return await self._after_error(body, status, error), False

    def _cleaned_up(self, cancelled: DurableMessage) -> DurableMessage:
        """A cancelled job runs no new step, so one that a deploy has added ends its replay early."""
        if (entry := self._missed_entry) is None:
            return cancelled
        error = (
            f"{CLEANUP_FAILED}the replay was cancelled before it had reached {label_of(entry)}, as an earlier"
            " attempt had. The handler has changed since, so check what remains to be undone"
        )
        logger.error("%s: %s", cancelled.label, error)
        return replace(cancelled, error=error)

    def _is_cut_short(self) -> bool:
        return self._interruption not in (None, Interruption.CANCEL) or self._services.runtime_tasks.cut_off

    async def _succeeded(self, body: Body) -> tuple[DurableMessage | None, bool]:
        """A job that ends because it found no signal runs again if one has come since, which nobody would read."""
        if self.steps is not None and (timeouts := self.steps.journal.final_timeouts()):
            journal = self.steps.journal
            is_empty = await journal.close_mailbox(timeouts)
            self._message = journal.job
            if not is_empty:  # the mailbox stays closed, or a busy sender could make the job run again for ever
                return replace(self._message.released(self._now_ms(), "late signal"), is_closing=True), False
        return replace(self._message, body=encode(body)).succeeded(self._now_ms()), True

    def _timed_out(self, body: Body, cancellation: BaseException) -> DurableMessage:
        message = self._message
        if message.cleanup is None:
            text = f"the attempt was cancelled after attempt_timeout_s={message.attempt_timeout_ms / 1_000:g}"
        else:
            text = f"the clean-up was cancelled after {CLEANUP_S:g} s"
        self._handler.error = timeout = TimeoutError(text)
        timeout.__cause__ = cancellation  # its traceback shows where the handler was
        return self._failed(message, body, Cause.RAISED, timeout)

    def _release_failures(self, error: BaseException, *, is_outage: bool = False) -> None:
        if self.steps is not None:
            self.steps.release(error, is_outage=is_outage)

    async def _after_error(self, body: Body, status: Status, error: BaseException) -> DurableMessage:
        message = self._message
        outage = await outage_in(error, self._services.announcements)
        # A reminder in a row of release 0.1.0 has no queue in which it could be blocked.
        can_block = not self._storage.is_legacy
        cause = cause_of(status, error, outage, can_block=can_block)
        if cause is Cause.NO_CAPABLE_HOST:
            return self._block(message, error if isinstance(error, StateVersionError) else None)
        if cause is outage:
            self._release_failures(error, is_outage=True)
            raised_outages = message.raised_outages + (status is Status.RAISED)
            after = self._postponed(replace(message, raised_outages=raised_outages), cause, error)
            return await self._awaiting_host(after, error) if can_block and after.is_pending else after
        if cause is Cause.NOT_ACTIVATED:
            return self._not_activated(message, error)
        if cause is Cause.RAISED and await self._has_run_on_stale_state():
            self._release_failures(error, is_outage=True)
            return message.failed(
                Cause.LOST_COMMIT, f"its agent was taken over: {self._summary_of(error)}", self._now_ms()
            )
        if message.is_own_failure(cause):
            return self._failed(message, body, cause, error)
        return message.failed(cause, str(error), self._now_ms())

    async def _has_run_on_stale_state(self) -> bool:
        """A failed job that is rolled back commits no state, so the store can't refuse it as it would a success."""
        activation = None if self._delivery is None else self._delivery.activation
        if activation is None or not self._is_exclusive or self._message.kind is not Kind.JOB:
            return False
        if not activation.ended:
            with suppress(StateError):  # the store is down, so the failure stands
                await self._services.states.check(activation, even_if_fresh=True)
        return activation.replaced

    async def _awaiting_host(self, postponed: DurableMessage, error: BaseException) -> DurableMessage:
        """If the handler needs an agent type that has no host, running it again is pointless until that has one."""
        needed = unavailable_in(error) or ""
        with suppress(StoreError):  # then it is retried as after any outage
            until_ms = 0 if needed.startswith("@") else await self._services.announcements.absent_until_ms(needed)
            if until_ms > postponed.due_ms and until_ms > self._now_ms():
                return postponed.awaiting_host(needed, until_ms)
        return postponed

    def _not_activated(self, message: DurableMessage, error: BaseException) -> DurableMessage:
        summary = f"its agent can't be activated: {self._summary_of(error)}"
        after = message.failed(Cause.NOT_ACTIVATED, summary, self._now_ms(), _jitter())
        if after.dead:
            logger.error("%s is a dead letter: its agent can't be activated", message.label, exc_info=error)
        else:
            self._log_retry(after)
        return after

    def _postponed(self, message: DurableMessage, cause: Cause, error: BaseException) -> DurableMessage:
        after = message.failed(cause, self._summary_of(error), self._now_ms(), _jitter())
        if not message.outages:
            logger.warning("%s waits for an outage to end: %r", message.label, after.error)
        return after

    def _is_due_to_stop(self, error: BaseException) -> bool:
        if self._interruption is Interruption.STOP or self._services.runtime_tasks.cut_off:
            return True
        return isinstance(error, UNREACHABLE) and not self._services.view.is_active

    def _roll_back(self, activation: Activation | None) -> Activation | None:
        """Drop what the handler has changed, unless other handlers' changes may be mixed in. Returns what is left."""
        if activation is None or not self._handler.is_exclusive:
            return activation
        self._services.states.discard(activation, _ROLLED_BACK)
        return None

    def _failed(self, message: DurableMessage, body: Body, cause: Cause, error: BaseException) -> DurableMessage:
        """Apply the message's retry policy. If that ends it, its body retains the exception."""
        self._release_failures(error)
        classes = ancestry_of(error, message.retry.on)
        after = message.failed(cause, self._summary_of(error), self._now_ms(), _jitter(), classes)
        if after.is_pending and after.failures:
            self._log_retry(after)
            return after
        when = f"in attempt {message.attempts}" if self.has_started else "before its handler started"
        logger.error("%s failed %s, and is not retried", message.label, when, exc_info=error)
        failed_body = encode(replace(body, exception=self._services.codec.encode_error(error)))
        if not after.is_pending:
            return replace(after, body=failed_body)
        if message.repeats and not self._storage.is_legacy:  # rows retain no dead letters
            self._given_up = replace(message.dead_lettered(self._summary_of(error), self._now_ms()), body=failed_body)
        return after

    def _summary_of(self, error: BaseException) -> str:
        name, text, _ = self._services.codec.encode_error(error)
        return text if isinstance(error, RemoteCallError) else f"{name}: {text}"  # that text names the class

    def _log_retry(self, after: DurableMessage) -> None:
        wait_s = max(after.due_ms - self._now_ms(), 0) / 1_000
        logger.warning("%s failed, and is retried in %.1f s: %r", after.label, wait_s, after.error)

    async def _commit(self, after: DurableMessage | None, activation: Activation | None) -> DurableMessage | None:
        """Write the outcome, in one transaction with the agent's state if that is persisted."""
        # An interleaved handler's changes are committed by the turn that is in progress, which may be waiting for it.
        if activation is None or activation.defers_snapshots:
            return await self._write(after)
        if self.steps is not None and after is not None:
            writes, after = self.steps.journal.writes_for(after)
        else:
            write, after = replacement(self._message, after)
            writes = [write]
        # In a shared agent, another handler may have spoiled the state, so the first failure proves nothing.
        is_responsible = not activation.ended and (self._handler.is_exclusive or self._message.lost_commits > 0)
        try:
            await self._services.states.commit(activation, at_once=True, writes=writes)
        except StateError as error:  # if the commit was applied after all, this write is refused
            if is_responsible and activation.unstorable:
                return await self._write(self._message.failed(Cause.UNSTORABLE, str(error), self._now_ms()))
            if unavailable_in(error) == THE_STORE:
                return await self._write(self._postponed(self._message, Cause.OUTAGE, error))
            return await self._write(self._message.failed(Cause.LOST_COMMIT, str(error), self._now_ms()))
        self._report(after)
        return after

    async def _write(self, after: DurableMessage | None) -> DurableMessage | None:
        """Waits out an outage of the store, which is cheaper than running the handler again."""
        dead_letter = None if self._given_up is None else dead_letter_of(self._given_up)
        while not self.is_withdrawn:
            try:
                if self.steps is not None and after is not None:
                    applied, latest = await self.steps.journal.write(after)
                elif dead_letter is not None and after is not None:
                    applied, latest = await give_up(self._storage, self._message, after, dead_letter)
                else:
                    applied, latest = await self._storage.swap(self._message, after)
                if not applied and self._message.kind is Kind.REMINDER:  # it may have been set again
                    self._report(await end_detached(self._storage, self._message, self._given_up or after))
                if not applied and latest is not None and self._has_missed_cleanup(latest):
                    with_steps = replace(latest, has_steps=True)
                    _, latest = await self._storage.swap(latest, with_steps.cancel_requested(self._now_ms()))
            except StoreError:
                await asyncio.sleep(STORE_RETRY_S)
                continue
            if applied:
                self._report(dead_letter or after)
            return latest
        raise StoreError(f"this process has lost the store, and leaves {self._message.label} to another host")

    def _has_missed_cleanup(self, stored: DurableMessage) -> bool:
        """Whether the job was cancelled in the store during its first step, of which the store knew nothing yet."""
        has_unstored_step = self.steps is not None and self.steps.has_begun_step and not stored.has_steps
        is_cancelled = stored.state == "cancelled" and stored.reference == self._message.reference
        return self.cleans_up and has_unstored_step and is_cancelled

    def _report(self, after: DurableMessage | None) -> None:
        if after is not None and after.dead:
            payload: tuple[str, bytes | None] = "", None
            with suppress(msgspec.DecodeError):
                payload = decode_body(after.body or b"").message[1:]
            self._services.dead_letters.add_stored(
                after.agent, after.kind.value, after.id, after.type_name, after.error, payload
            )


def _jitter() -> float:
    return environment.current.random.random()


def current_steps() -> StepRunner | None:
    """The steps of the job whose handler makes this call; None elsewhere, also in the handler of a nested call."""
    attempt = current_attempt.get()
    return None if attempt is None else attempt.step_runner()


def warn_if_step_is_repeated() -> None:
    """The caller runs a step outside a job. Log that, once per handler, if the runtime may run that handler again."""
    handler = running_handler()
    if handler is None or handler.context is None:
        return
    attempt = current_attempt.get()
    if attempt is not None and attempt.runs_this_reminder():
        _warn_of_unstored_steps(agent_type_of(handler.key), type(handler.message).__name__, "a reminder")
    elif handler.context.topic_id is not None and is_stored(handler.token):
        _warn_of_unstored_steps(agent_type_of(handler.key), type(handler.message).__name__, "a durable event")


@lru_cache(maxsize=1_024)
def _warn_of_unstored_steps(agent_type: str, type_name: str, delivery: str) -> None:
    logger.warning(
        "the handler of %r for %.100r calls step() while it handles %s. Only a job stores its steps, so each retry"
        " repeats them: submit the work as a job, with runtime.submit(work, self.id, job_id=ctx.message_id)",
        agent_type,
        type_name,
        delivery,
    )
