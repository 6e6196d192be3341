"""One attempt at a job or reminder, in the process that has its agent: take a turn, record the start, run, commit."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum, auto
from typing import TypeAlias

import msgspec
from autogen_core import CancellationToken, MessageContext
from msgspec.structs import replace

from zmqagents.errors import RemoteCallError, StateError, StateVersionError, StoreError
from zmqagents.protocol.causality.ancestry import DETACHED
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.protocol.wire.records import RUNS_STEPS, Phase
from zmqagents.runtime.activations.state_manager import Activation, StateManager
from zmqagents.runtime.cluster.presence import has_withdrawn
from zmqagents.runtime.context import RunningHandler, running_handler
from zmqagents.runtime.dispatch.delivery import Delivery, Outcome, Status
from zmqagents.runtime.dispatch.dispatcher import Dispatcher
from zmqagents.runtime.dispatch.failures import Cause, cause_of
from zmqagents.runtime.dispatch.ordering import Quarantine
from zmqagents.runtime.durable.execution.journal import STORE_RETRY_S, Journal
from zmqagents.runtime.durable.execution.parts import PartBuffer, PartBuffers
from zmqagents.runtime.durable.execution.steps import StepRunner
from zmqagents.runtime.durable.hosts.absent_types import Announcements, outage_in, unavailable_in
from zmqagents.runtime.durable.store.message import Body, DurableMessage, Kind, decode_body, encode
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
_jitter = random.SystemRandom().random


class Interruption(Enum):
    """Why an attempt is ended from outside."""

    CANCEL = auto()
    STOP = auto()
    SUSPEND = auto()
    TIMEOUT = auto()


@dataclass(frozen=True, slots=True)
class AttemptServices:
    """What the attempts of one process share."""

    node: Node
    dispatcher: Dispatcher
    states: StateManager
    codec: Codec
    parts: PartBuffers
    quarantine: Quarantine
    dead_letters: DeadLetters
    runtime_tasks: Tasks
    announcements: Announcements
    telemetry: Telemetry


class _StoredDelivery(Delivery, eq=False, kw_only=True):
    start: Callable[[], Awaitable[None]]

    def gate(self) -> Awaitable[None]:
        return self.start()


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
        self._handler = RunningHandler(services.node.agents.chains, message.agent, None, cause=DETACHED)
        self._token = CancellationToken()
        self._interruption: Interruption | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._parts: PartBuffer | None = None
        self._tokens: list[str] = []
        self._has_handler_ended = self._has_raised = False
        self._blocked = message.blocked
        """Its earlier wait for a host, which the start of this attempt erases from the record."""
        self.steps: StepRunner | None = None
        """Created when a job first needs it."""
        self.interruptible = False
        self.key, self.agent = message.key, message.agent
        self.has_started = False
        self.leave_quarantine: Callable[[], None] = lambda: None

    @property
    def version(self) -> int:
        """Of the record, as this attempt last saw it."""
        return (self._message if self.steps is None else self.steps.journal.job).version

    def is_interrupted(self) -> bool:
        """Whether it has been asked to end."""
        return self._interruption is not None

    @property
    def is_withdrawn(self) -> bool:
        """Whether this process has lost the store, so that another host queues the message again."""
        return has_withdrawn(self._services.node.record, self._message.agent)

    def interrupt(self, reason: Interruption) -> None:
        """Cancel the handler's task and token, or prevent it from running."""
        if self._interruption is reason:  # the handler may be cleaning up
            return
        self._interruption = self._interruption or reason
        if self.interruptible and self._handler.task is not None:
            self._handler.task.cancel(SUSPENDED if reason is Interruption.SUSPEND else None)
            self._token.cancel()
        elif self.steps is not None:
            self.steps.abort_drain()

    def suspend(self) -> None:
        """See ``Suspendable``."""
        self.interrupt(Interruption.SUSPEND)

    def abandon(self) -> None:
        """See ``Suspendable``."""
        if self._interruption is None:
            self.interrupt(Interruption.STOP)

    def span(self, step: str) -> AbstractContextManager[object]:
        """See ``Suspendable``."""
        return self._services.telemetry.step(step)

    def runs_this_code(self) -> bool:
        """Whether the caller is a job's handler, or one of its tasks. Those of a failed attempt stay its own."""
        is_over = self._has_handler_ended and self._interruption is None and not self._has_raised
        return self._message.kind is Kind.JOB and running_handler() is self._handler and not is_over

    def all_hosts_run_steps(self) -> bool:
        """Whether no host of the agent's type is of an earlier release."""
        node = self._services.node
        records = map(node.membership.get, node.directory.hosts(agent_type_of(self._message.agent)))
        return all(record is None or RUNS_STEPS in record.features for record in records)

    def step_runner(self) -> StepRunner | None:
        """That of this attempt, if the caller belongs to it."""
        return self._create_steps() if self.runs_this_code() else None

    def _create_steps(self) -> StepRunner | None:
        if self.steps is None and self._parts is not None and not self._storage.is_legacy:
            journal = Journal(self._storage, self._message, lambda: self.is_withdrawn, self._tokens)
            self.steps = StepRunner(self, journal, self._services.codec, self._parts, self._storage.clock)
            self._handler.parts = self.steps
            if self._has_handler_ended:
                self.steps.close()
        return self.steps

    async def run(self, message: DurableMessage) -> DurableMessage | None:
        """Attempt ``message``, which has its body, and return what the store holds then. Raises StoreError."""
        self._message = message
        self._handler.task = self._services.runtime_tasks.current()
        current_attempt.set(self)
        self._services.parts.expect(self.key)
        own = self._services.node.node_id
        try:
            return await self._run(message.crashed(self._now_ms(), own) if message.state == "running" else message)
        finally:
            self.leave_quarantine()
            self._handler.end()
            if self.steps is not None:
                self._release_steps(self.steps)
            self._services.parts.close(self.key)
            current_attempt.set(None)

    def _release_steps(self, steps: StepRunner) -> None:
        """Break the reference cycles, or a burst of suspensions would hold its memory until a full collection."""
        steps.close()
        steps.journal.abort()
        self.steps = self._handler.parts = None
        if self._interruption is Interruption.SUSPEND and self._handler.error is not None:
            self._handler.error.__traceback__ = None

    async def _run(self, queued: DurableMessage) -> DurableMessage | None:
        if queued.dead:
            return await self._write(queued)
        try:
            body = decode_body(queued.body or b"")
        except msgspec.DecodeError as error:
            return await self._write(self._unreadable(queued, error))
        if self._services.announcements.is_unhandled(queued.agent, queued.type_name) and await self._must_block(queued):
            return await self._write(self._block(queued, None))
        if self.is_interrupted():
            return self._message
        delivery = self._delivery_of(queued, body)
        self.interruptible = True
        outcome = await self._dispatch(self._handler, delivery)
        self.interruptible, self._has_raised = False, outcome.error is not None
        if not self.has_started:
            return await self._not_started(queued, body, outcome)
        was_interrupted = self.is_interrupted()
        with self._services.states.turn_extended(delivery.activation if self._handler.is_exclusive else None):
            if self.steps is not None and self._has_raised and not was_interrupted:
                await self.steps.drain()
            self._has_handler_ended = True
            if self._timer is not None:
                self._timer.cancel()
            if self._tokens and self._has_raised:  # a retry will publish these events again
                self._create_steps()
            if self.steps is not None:
                self.steps.close()
                await self.steps.journal.settle()
                self._message = self.steps.journal.job
                if self._interruption is Interruption.SUSPEND:
                    return await self._suspend(self.steps, delivery.activation)
            if outcome.error is None and queued.kind is Kind.JOB and was_interrupted:
                # The handler has suppressed the cancellation, so its work may be partial.
                outcome = Outcome(Status.INTERRUPTED, None, asyncio.CancelledError())
            after, succeeded = await self._next_state(body, outcome)
        return await self._commit(after, delivery.activation if succeeded else self._roll_back(delivery.activation))

    async def _must_block(self, queued: DurableMessage) -> bool:
        """Whether to wait for a host with a handler for it. A reminder in a row of release 0.1.0 can't."""
        if self._storage.is_legacy:
            return False
        return self._blocked is not None or await self._services.announcements.is_expected(self.agent, queued.type_name)

    def _block(self, message: DurableMessage, error: StateVersionError | None) -> DurableMessage:
        announcements, now_ms = self._services.announcements, self._now_ms()
        until_ms = now_ms + announcements.retention_ms if self._blocked is None else self._blocked.until_ms
        return announcements.block(message, error, now_ms, until_ms)

    async def _suspend(self, steps: StepRunner, activation: Activation | None) -> DurableMessage | None:
        """Apart from the agent's commit, because a signal can fail this write, which would end the activation."""
        if (shared := self._roll_back(activation)) is not None:
            self._services.states.touch(shared)
        return await steps.journal.suspend(steps.suspended_on)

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
            is_incoming=body.submitter != self._services.node.node_id,
            deduplication_id=None if is_job else queued.attempt_id,
            refusable=False,
            resumed=queued.was_interrupted,
            defers_commit=is_job,
            start=lambda: self._start(queued),
        )

    async def _start(self, queued: DurableMessage) -> None:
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
        self._message, self.has_started = latest, True
        if self._interruption is not None:
            raise asyncio.CancelledError
        self.interruptible = True
        if latest.kind is Kind.JOB:
            self._handler.parts = self._parts = self._services.parts.open(self.key, latest.starts)
        if latest.attempt_timeout_ms:
            timeout_s = latest.attempt_timeout_ms / 1_000
            self._timer = asyncio.get_running_loop().call_later(timeout_s, self.interrupt, Interruption.TIMEOUT)

    async def _record_start(self, queued: DurableMessage) -> Swap:
        """An attempt that has its agent's turn waits out an outage of the store, so that the next can't overtake it."""
        while True:
            try:
                own = self._services.node.record
                started = queued.started(own.node_id, own.instance_id, self._now_ms())
                return await self._storage.swap(self._message, started)
            except StoreError:
                if not self._handler.is_exclusive:
                    raise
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
        message = self._message
        status, error = outcome.status, outcome.error
        if error is None and message.kind is Kind.JOB:
            try:
                result = self._services.codec.encode(outcome.response)
                message = replace(message, body=encode(replace(body, result=result, exception=None)))
            except Exception as unserializable:  # noqa: BLE001 - a custom serializer may raise anything
                status = Status.RAISED
                error = self._handler.error = unserializable
        if error is None:
            return message.succeeded(self._now_ms()), True
        if self._interruption is Interruption.CANCEL:
            return message.cancelled(self._now_ms()), False
        if self._interruption is Interruption.TIMEOUT:
            text = f"the attempt was cancelled after attempt_timeout_s={message.attempt_timeout_ms / 1_000:g}"
            self._handler.error = timeout = TimeoutError(text)
            timeout.__cause__ = error  # its traceback shows where the handler was
            return self._failed(message, body, Cause.RAISED, timeout), False
        if self._is_due_to_stop(error) or isinstance(error, RedirectedError):
            return message.released(self._now_ms()), False
        return await self._after_error(body, status, error), False

    async def _after_error(self, body: Body, status: Status, error: BaseException) -> DurableMessage:
        message = self._message
        outage = await outage_in(error, self._services.announcements)
        # A reminder in a row of release 0.1.0 has no queue in which it could be blocked.
        cause = cause_of(status, error, outage, can_block=not self._storage.is_legacy)
        if cause is Cause.NO_CAPABLE_HOST:
            return self._block(message, error if isinstance(error, StateVersionError) else None)
        if cause is outage:
            raised_outages = message.raised_outages + (status is Status.RAISED)
            return self._postponed(replace(message, raised_outages=raised_outages), cause, error)
        if cause is Cause.NOT_ACTIVATED:
            return self._not_activated(message, error)
        if message.is_own_failure(cause):
            return self._failed(message, body, cause, error)
        return message.failed(cause, str(error), self._now_ms())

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
        return isinstance(error, UNREACHABLE) and self._services.node.record.phase is not Phase.ACTIVE

    def _roll_back(self, activation: Activation | None) -> Activation | None:
        """Drop what the handler has changed, unless other handlers' changes may be mixed in. Returns what is left."""
        if activation is None or not self._handler.is_exclusive:
            return activation
        self._services.states.discard(activation, "a job has ended early, and its changes were rolled back")
        return None

    def _failed(self, message: DurableMessage, body: Body, cause: Cause, error: BaseException) -> DurableMessage:
        """Apply the message's retry policy. If that ends it, its body retains the exception."""
        classes = ancestry_of(error, message.retry.on)
        after = message.failed(cause, self._summary_of(error), self._now_ms(), _jitter(), classes)
        if after.is_pending and after.failures:
            self._log_retry(after)
            return after
        when = f"in attempt {message.attempts}" if self.has_started else "before its handler started"
        logger.error("%s failed %s, and is not retried", message.label, when, exc_info=error)
        exception = self._services.codec.encode_error(error)
        return after if after.is_pending else replace(after, body=encode(replace(body, exception=exception)))

    def _summary_of(self, error: BaseException) -> str:
        name, text, _ = self._services.codec.encode_error(error)
        return text if isinstance(error, RemoteCallError) else f"{name}: {text}"  # that text names the class

    def _log_retry(self, after: DurableMessage) -> None:
        wait_s = max(after.due_ms - self._now_ms(), 0) / 1_000
        logger.warning("%s failed, and is retried in %.1f s: %r", after.label, wait_s, after.error)

    async def _commit(self, after: DurableMessage | None, activation: Activation | None) -> DurableMessage | None:
        """Write the outcome, in one transaction with the agent's state if that is persisted."""
        # An interleaved handler's changes are committed by the turn that is in progress, which may be waiting for it.
        if activation is None or activation.in_turn:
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
        while not self.is_withdrawn:
            try:
                if self.steps is not None and after is not None:
                    applied, latest = await self.steps.journal.write(after)
                else:
                    applied, latest = await self._storage.swap(self._message, after)
            except StoreError:
                await asyncio.sleep(STORE_RETRY_S)
                continue
            if applied:
                self._report(after)
            return latest
        raise StoreError(f"this process has lost the store, and leaves {self._message.label} to another host")

    def _report(self, after: DurableMessage | None) -> None:
        if after is not None and after.dead:
            payload: tuple[str, bytes | None] = "", None
            with suppress(msgspec.DecodeError):
                payload = decode_body(after.body or b"").message[1:]
            self._services.dead_letters.add_stored(
                after.agent, after.kind.value, after.id, after.type_name, after.error, payload
            )


def current_steps() -> StepRunner | None:
    """The steps of the job whose handler makes this call; None elsewhere, also in the handler of a nested call."""
    attempt = current_attempt.get()
    return None if attempt is None else attempt.step_runner()
