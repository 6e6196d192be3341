"""Stores an attempt's start and outcome in the record of its job or reminder."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from msgspec import Struct

from zmqagents._logging import Log
from zmqagents.errors import StoreError
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.activations.activation import Activation
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.cluster.presence import has_withdrawn
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.dispatch.dispatcher import Dispatcher
from zmqagents.runtime.dispatch.ordering import Quarantine
from zmqagents.runtime.durable.attempt.warning_log import WarningLog
from zmqagents.runtime.durable.core.life_cycle import allows, apply
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.core.transitions import AttemptStarted, CleanupMissed, GivenUp, Transition
from zmqagents.runtime.durable.hosts.absent_types import Announcements
from zmqagents.runtime.durable.introspection import Timers
from zmqagents.runtime.durable.parts import PartBuffers
from zmqagents.runtime.durable.replay.journal import Journal
from zmqagents.runtime.durable.store.occurrences import dead_letter_of, end_detached, give_up
from zmqagents.runtime.durable.store.retries import retrying
from zmqagents.runtime.durable.store.storage import Codec, MessageStore, Swap, body_of, replacement
from zmqagents.runtime.events.dead_letters import DeadLetters
from zmqagents.runtime.tasks import Tasks
from zmqagents.runtime.telemetry.tracing import Telemetry

logger = Log()


class AttemptServices(Struct, frozen=True):
    """The runtime services and settings that all attempts of one process share."""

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
    """A callback that tells a message's scheduler to reread that message from the store."""
    class_of: Callable[[AgentKey], type[Any] | None]
    warnings: WarningLog
    timers: Timers
    replays_always: bool
    failed_retention_ms: int


class AttemptRecord:
    """Writes an attempt's start and outcome by compare-and-set, so it can't overwrite a job that was taken over."""

    def __init__(self, services: AttemptServices, storage: MessageStore, message: DurableMessage) -> None:
        self._services = services
        self.storage = storage
        self.message = message
        """The message's stored record. While the handler runs, ``journal.job`` may hold a newer version."""
        self.journal: Journal | None = None
        """The job's journal, or None. Unwritten journal changes are stored together with the attempt's outcome."""
        self._has_failed_start = False
        self.may_need_cleanup = False
        """Whether the job has begun a step and is no conversation turn, so a cancellation may leave work to undo."""

    @property
    def is_withdrawn(self) -> bool:
        """Whether this process has stopped serving the message's agent because the store is unreachable."""
        return has_withdrawn(self._services.view.node.record, self.message.agent)

    def new_journal(self, tokens: list[str]) -> Journal:
        """Create the job's unloaded ``Journal``. The handler appends its events' deduplication tokens to ``tokens``."""
        return Journal(
            self.storage,
            self.message,
            is_abandoned=lambda: self.is_withdrawn,
            tokens=tokens,
            commit_events=partial(self._services.states.commit_attached, self.message.agent),
        )

    def write_start(
        self, queued: DurableMessage, group_size: int, *, is_exclusive: bool, is_interrupted: Callable[[], bool]
    ) -> Awaitable[Swap]:
        """Mark the message as running in the store. ``group_size`` is 0 unless it is a poison candidate.

        An attempt that holds its agent's lock retries during an outage, or the next message would run first.
        """
        if not is_exclusive:
            return self._try_start(queued, group_size)
        start = partial(self._try_start, queued, group_size)
        return retrying(start, self._note_failed_start, is_still_needed=lambda: not is_interrupted())

    def _note_failed_start(self, _error: Exception) -> bool:
        self._has_failed_start = True
        return True

    async def _try_start(self, queued: DurableMessage, group_size: int) -> Swap:
        own = self._services.view.node.record
        start = AttemptStarted(own.node_id, own.instance_id, group_size)
        swap = await self.storage.swap(self.message, apply(queued, start, now_ms=self.storage.clock.now_ms()).message)
        # The write that seemed to fail may have been applied, and then refuses its repetition.
        if self._has_failed_start and (latest := swap.latest) and latest.is_running and latest.runner == own.node_id:
            return Swap(applied=True, latest=latest)
        return swap

    async def commit(self, transition: Transition, activation: Activation) -> DurableMessage | None:
        """Store the outcome with the agent's state, and return the new record (None if deleted). Raises StateError."""
        after = transition.message if transition.is_retained else None
        if self.journal is not None and after is not None:
            writes, after = self.journal.writes_for(after)
        else:
            write, after = replacement(self.message, after)
            writes = [write]
        await self._services.states.commit(activation, at_once=True, writes=writes)
        self._report(after)
        return after

    def write(self, transition: Transition, *, is_last_resort: bool = False) -> Awaitable[DurableMessage | None]:
        """Store the outcome without the agent's state, and return the message's latest record.

        An outage is waited out, which is cheaper than running the handler again. A permanent rejection raises
        StoreError, but is retried with ``is_last_resort``, and for a reminder, whose schedule would otherwise end.
        """
        message = self.message
        if self.is_withdrawn:
            raise StoreError(f"this process has lost the store, and leaves {message.label} to another host")
        return retrying(
            partial(self._try_write, transition),
            is_still_needed=lambda: not self.is_withdrawn,
            essential_for=message.label if is_last_resort or message.kind is not Kind.JOB else "",
        )

    async def give_up(self, rejection: StoreError) -> DurableMessage | None:
        """Dead-letter a job whose request the store permanently rejects, and return its latest record.

        Another attempt would repeat the handler's effects, only to get the same error.
        """
        if self.journal is not None and self.journal.job.version != self.message.version:  # as after a suspension
            self.message = self.journal.job
        logger.error(
            "store-rejected-attempt",
            "giving up on %s, because the store has rejected one of its requests: %s",
            self.message.label,
            rejection,
        )
        reason = f"the store rejects a request of its attempt, whose last steps may not be stored: {rejection}"
        transition = apply(
            self.message,
            GivenUp(reason),
            now_ms=self.storage.clock.now_ms(),
            failed_retention_ms=self._services.failed_retention_ms,
        )
        try:
            return await self.write(transition)
        except StoreError as error:
            if not error.is_permanent:
                raise
        self.journal = None  # its changes may be what the store rejects
        return await self.write(transition, is_last_resort=True)

    async def _try_write(self, transition: Transition) -> DurableMessage | None:
        after = transition.message if transition.is_retained else None
        given_up = None if self.storage.uses_rows else transition.dead_occurrence  # rows retain no dead letters
        dead_letter = None if given_up is None else dead_letter_of(given_up)
        if self.journal is not None and after is not None:
            applied, latest = await self.journal.write(after, *await self.storage.report_writes(self.message, after))
        elif dead_letter is not None and after is not None:
            applied, latest = await give_up(self.storage, self.message, after, dead_letter)
        else:
            applied, latest = await self.storage.swap(self.message, after)
        if applied:
            self._report(dead_letter or after)
        # The write lost a race: the reminder may have been set again while this occurrence ran.
        elif self.message.kind is Kind.REMINDER:
            self._report(await end_detached(self.storage, self.message, given_up or after))
        # The job was cancelled before its first step was stored, so the canceller saw nothing to clean up.
        elif latest is not None and self._has_missed_cleanup(latest):
            _, latest = await self.storage.apply(latest, CleanupMissed())
        return latest

    def _has_missed_cleanup(self, stored: DurableMessage) -> bool:
        has_unstored_step = self.may_need_cleanup and not stored.has_steps
        return has_unstored_step and allows(stored, CleanupMissed) and stored.reference == self.message.reference

    def _report(self, after: DurableMessage | None) -> None:
        """Add the message to this process's list of dead letters if the message was given up."""
        if after is not None and after.dead:
            payload: tuple[str, bytes | None] = "", None
            body = body_of(after)
            if body is not None:
                payload = body.message[1:]
            self._services.dead_letters.add_stored(
                after.agent, after.kind.value, after.id, after.type_name, after.error, payload
            )
